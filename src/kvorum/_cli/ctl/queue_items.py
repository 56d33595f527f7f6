"""``queues NAME --list``, ``--delete`` and ``--retry``: the tasks or jobs of one queue."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final, NamedTuple

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.insight_client import QUEUES, UNKNOWN_METHOD
from kvorum._cli.ctl.printer import check_output_format, print_json, print_stderr, write_stdout
from kvorum._cli.ctl.queues import ALL_QUEUES, MAX_SEARCH_REQUESTS, OUTPUT_FORMATS
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.table import format_table
from kvorum._common.stdio import escape_for_terminal
from kvorum._operations.sidecar.insight.rules.formatting import format_age
from kvorum._toolkit.listing.operations import HeldByWorker, JobOperations, TaskOperations
from kvorum._toolkit.listing.pages import QueueItem, QueuePage
from kvorum._toolkit.lowlevel import run
from kvorum._wire.pb import insightpb as pb
from kvorum.client import AccessDenied, Client, InvalidRequest
from kvorum.client.blocking.transport import Transport
from kvorum.client.format_marker import LaterFormat
from kvorum.client.internal import create_client, send
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.recipes import Queue

_ACTIONS: Final = ("list", "delete", "retry", "metrics")
_LIST_FLAGS: Final = frozenset(("start", "limit", "arguments"))
_CELERY_PREFIX: Final = "celery/"


class _Queue(NamedTuple):
    name: str
    prefix: str
    is_celery: bool

    @property
    def noun(self) -> str:
        return "task" if self.is_celery else "job"

    def open(self, db: Client) -> tuple[Client, TaskOperations | JobOperations]:
        if self.is_celery:
            return db.namespace(self.prefix), TaskOperations(self.name)
        return db, JobOperations(self.name)


def run_queue_items(invocation: Invocation) -> int:
    action = _check_flags(invocation)
    (name,) = require_args(invocation, 1, 1, f"--{action} requires the name of one queue")
    session = Connection(invocation).session
    with create_client(Client, SessionWithOptions(session), Transport(session)) as db:
        try:
            queue = _find_queue(db, name, invocation["prefix"])
            {"list": _list, "delete": _delete, "retry": _retry}[action](db, queue, invocation)
        except (HeldByWorker, LaterFormat) as error:
            raise CommandError(error.message) from None
        except ValueError as error:
            raise CommandError(str(error), EXIT_BAD_ARGS) from None
    return 0


def _check_flags(invocation: Invocation) -> str:
    """Return what to do. An empty ID, as from an unset variable, still counts as a choice."""
    check_output_format(invocation, OUTPUT_FORMATS)
    flags = {name for name, value in invocation.explicit_flags.items() if value is not False}
    actions = [name for name in _ACTIONS if name in flags]
    if len(actions) != 1 or actions == ["metrics"]:
        raise CommandError("specify one of --list, --delete and --retry", EXIT_BAD_ARGS)
    if actions != ["list"] and flags & _LIST_FLAGS:
        raise CommandError(f"--{min(flags & _LIST_FLAGS)} requires --list", EXIT_BAD_ARGS)
    return actions[0]


# Finding the queue


def _find_queue(db: Client, name: str, prefix: str) -> _Queue:
    if not name:
        raise CommandError("the name of the queue is empty", EXIT_BAD_ARGS)
    if prefix:
        prefix = f"{prefix.removesuffix('/')}/"
        queues = _probe(db, name, prefix) or [q for q in _ask(db, name) if q.prefix == prefix]
    else:
        queues = _ask(db, name) or _probe(db, name, "")
    if len(queues) > 1:
        choices = ", ".join(f"--prefix {_quote(one.prefix)}" for one in queues)
        raise CommandError(f"several queues are named {name!r}. Choose one: {choices}")
    if not queues:
        raise CommandError(
            f"found no tasks or jobs in a queue named {name!r}. Check the name with `kvorumctl"
            " queues`, or specify the prefix of a Celery application, as in --prefix shop/celery/"
        )
    return queues[0]


def _ask(db: Client, name: str) -> list[_Queue]:
    """Return the queues with this name that the member knows, and that the user may read."""
    request = pb.QueuesRequest(limit=ALL_QUEUES, search=os.fsencode(name))
    try:
        for _ in range(MAX_SEARCH_REQUESTS):
            if not (response := send(db, QUEUES, request)).searching:
                break
    except InvalidRequest as error:
        if error.code != UNKNOWN_METHOD:
            raise
        return []
    return [
        _Queue(name, os.fsdecode(one.prefix), one.kind == pb.Queue.CELERY)
        for one in response.queues
        if one.name == request.search
    ]


def _probe(db: Client, name: str, prefix: str) -> list[_Queue]:
    """Look for tasks and jobs where they would be, because etcd cannot search for queues."""
    guesses = [_Queue(name, prefix or _CELERY_PREFIX, is_celery=True)]
    if prefix in ("", f"{name}/"):
        guesses.append(_Queue(name, f"{name}/", is_celery=False))
    queues, refusals = [], []
    for queue in guesses:
        client, operations = queue.open(db)
        try:
            if run(client, operations.read_page, None, 1, False).items:
                queues.append(queue)
        except AccessDenied as error:
            refusals.append(error)
    if len(refusals) == len(guesses):
        raise refusals[0]
    return queues


def _quote(text: str) -> str:
    return escape_for_terminal(shlex.quote(text))


# The actions


def _list(db: Client, queue: _Queue, invocation: Invocation) -> None:
    client, operations = queue.open(db)
    options = invocation["start"], invocation["limit"], invocation["arguments"]
    page = run(client, operations.read_page, *options)
    if invocation["write-out"] == "json":
        # Unlike Go's JSON, this escapes all control codes, which a task's sender can choose.
        write_stdout(json.dumps(asdict(page), separators=(",", ":")) + "\n")
    elif page.items:
        _print_page(page, queue, with_arguments=invocation["arguments"])
    else:
        write_stdout(f"No {queue.noun}s were found.\n")


def _print_page(page: QueuePage, queue: _Queue, *, with_arguments: bool) -> None:
    headers = ["id", "name", "state", "age", "attempts", *["arguments"] * with_arguments]
    write_stdout(format_table(headers, map(_format_item, page.items)))
    if page.next:
        flags = f"--prefix {_quote(queue.prefix)} --start {_quote(page.next)}"
        print_stderr(f"For the next page, add: {flags}")


def _format_item(item: QueueItem) -> Sequence[str]:
    age = "unknown" if item.age is None else format_age(item.age)
    attempts = "unknown" if item.attempts is None else f"{item.attempts:,}"
    cells = item.id, item.name or "-", item.state, age, attempts, item.arguments
    return [escape_for_terminal(cell) for cell in cells if cell is not None]


def _delete(db: Client, queue: _Queue, invocation: Invocation) -> None:
    client, operations = queue.open(db)
    id = invocation["delete"]
    if not run(client, operations.delete, id):
        raise CommandError(f"the queue {queue.name!r} has no {queue.noun} with the ID {id!r}")
    note = " Its result does not change, so a caller or a chord may keep waiting for it."
    _report(invocation, "deleted", id, f"Deleted the {queue.noun}.{note * queue.is_celery}")


def _retry(db: Client, queue: _Queue, invocation: Invocation) -> None:
    id = invocation["retry"]
    if queue.is_celery:
        is_found = run(db.namespace(queue.prefix), TaskOperations(queue.name).requeue, id)
    else:
        is_found = Queue(db, queue.name).requeue(id)
    if not is_found:
        raise CommandError(
            f"the queue {queue.name!r} has not set aside a {queue.noun} with the ID {id!r}"
        )
    _report(invocation, "retried", id, f"The {queue.noun} is back in its queue.")


def _report(invocation: Invocation, outcome: str, id: str, text: str) -> None:
    if invocation["write-out"] == "json":
        print_json({outcome: id})
    else:
        write_stdout(f"{text}\n")
