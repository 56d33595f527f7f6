"""``queues``: show how much work waits in each queue, and what the workers hold.

With ``-w json``, unknown figures are absent. Some figures have exceptions:

- Celery's workers report their queues and running tasks within five seconds. While a worker of an
  earlier release is running, both are unknown.
- A worker that polls a ``Queue`` is only seen while it has a job.
- Celery's workers report failures within five seconds. Their number is unknown while a worker of an
  earlier release is running.
- The age of a Celery task comes from its sender's clock. That of a job in a ``Queue`` is unknown if
  no member remembers when it was added.

Queues are never guessed from the names of keys. So a queue without workers is missing if its
senders may not write ``NAME/fence``, or Celery's ``celery/queues/fence``.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

from kvorum._cli.ctl.connection import require_args
from kvorum._cli.ctl.insight_client import QUEUES, message_to_dict, query_any_member
from kvorum._cli.ctl.printer import check_output_format, print_json, print_stderr, write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.table import format_table
from kvorum._common.stdio import escape_for_terminal
from kvorum._operations.sidecar.insight.rules.formatting import format_age
from kvorum._wire.pb import insightpb as pb

OUTPUT_FORMATS: Final = frozenset({"json", "simple", "table"})
_ITEM_FLAGS: Final = ("list", "delete", "retry", "prefix", "start", "limit", "arguments")
ALL_QUEUES: Final = 2**31 - 1
MAX_SEARCH_REQUESTS: Final = 60
"""With each request, a member searches its keys for another second."""
_UNKNOWN: Final = "unknown"
_KINDS: Final = {pb.Queue.QUEUE: "Queue", pb.Queue.CELERY: "Celery"}
_FIGURES: Final = ("waiting", "taken", "running", "delayed", "failed", "set_aside", "workers")


def run_queues(invocation: Invocation) -> int:
    if invocation.explicit_flags.keys() & _ITEM_FLAGS:
        from kvorum._cli.ctl.queue_items import run_queue_items

        return run_queue_items(invocation)
    require_args(invocation, 0, 1, "queues command accepts at most one argument")
    output_format = check_output_format(invocation, OUTPUT_FORMATS)
    response = _fetch(invocation)
    if invocation["metrics"]:
        _print_metrics(response)
    elif output_format == "json":
        print_json(message_to_dict(response))
    else:
        _print_tables(response)
    for note in _list_notes(response):
        print_stderr(note)
    return 0


def _fetch(invocation: Invocation) -> pb.QueuesResponse:
    search = os.fsencode(invocation.args[0]) if invocation.args else b""
    request = pb.QueuesRequest(limit=ALL_QUEUES, search=search)
    unsupported = "this member cannot list queues: it runs etcd, or an earlier release of Kvorum"
    for _ in range(MAX_SEARCH_REQUESTS):
        response = query_any_member(invocation, QUEUES, request, unsupported)
        if not response.searching:
            break
    return response


def _print_metrics(response: pb.QueuesResponse) -> None:
    from kvorum._member.api.http.queue_metrics import render_queue_metrics

    write_stdout(render_queue_metrics(response).decode())


def _print_tables(response: pb.QueuesResponse) -> None:
    if not response.queues:
        write_stdout("No queues were found.\n")
    else:
        headers = "queue", "kind", *(one.replace("_", " ") for one in _FIGURES), "oldest"
        write_stdout(format_table(headers, map(_format_queue, response.queues)))
    if response.workers:
        rows = map(_format_worker, response.workers)
        write_stdout(format_table(("worker", "kind", "slots", "queues"), rows))


def _format_queue(queue: pb.Queue) -> Sequence[str]:
    figures = (f"{getattr(queue, one):,}" if queue.HasField(one) else _UNKNOWN for one in _FIGURES)
    if not queue.HasField("oldest_age"):
        oldest = _UNKNOWN
    else:
        oldest = format_age(queue.oldest_age) if queue.waiting else "-"
    return _format_name(queue.name), _format_kind(queue), *figures, oldest


def _format_worker(worker: pb.Worker) -> Sequence[str]:
    name = _format_name(worker.name.encode()) or f"{_UNKNOWN} (lease {worker.lease:x})"
    holds = [
        _format_name(one.queue) if worker.gone else _format_holding(one) for one in worker.holds
    ]
    if worker.queues_unknown:
        holds.append(f"others {_UNKNOWN}" if holds else _UNKNOWN)
    slots = f"{worker.slots:,}" if worker.HasField("slots") else _UNKNOWN
    name += ", dead" if worker.gone else ""
    return name, _format_kind(worker), slots, "\n".join(holds) or "-"


def _format_holding(holding: pb.Holding) -> str:
    others = "prefetched" if holding.HasField("running") else "taken"
    counts = {
        "running": holding.running,
        others: holding.taken - holding.running,
        "delayed": holding.delayed,
    }
    parts = ", ".join(f"{count:,} {state}" for state, count in counts.items() if count)
    return f"{_format_name(holding.queue)}: {parts or 'idle'}"


def _format_kind(row: pb.Queue | pb.Worker) -> str:
    """Several Celery applications can share a store, each with its own prefix."""
    kind = _KINDS.get(row.kind, _UNKNOWN)
    if row.kind == pb.Queue.CELERY and row.prefix != b"celery/":
        return f"{kind} in {_format_name(row.prefix)}"
    return kind


def _format_name(name: bytes) -> str:
    return escape_for_terminal(name.decode(errors="backslashreplace"))


def _list_notes(response: pb.QueuesResponse) -> list[str]:
    notes = [
        f"{_format_name(queue.name)} cannot be counted: {escape_for_terminal(queue.problem)}"
        for queue in response.queues
        if queue.problem
    ]
    all_workers = response.all_workers + response.gone_workers
    notes += [
        f"no worker serves the backlog of {_format_name(queue.name)}"
        for queue in response.queues
        if queue.waiting and queue.HasField("workers") and not queue.workers
    ]
    is_cut_off = len(response.queues) < response.all_queues or len(response.workers) < all_workers
    if response.too_many or is_cut_off:
        notes.append("there are too many queues and workers to list all")
    if response.searching:
        notes.append("some queues may be missing, because the member is still searching its keys")
    if response.leaderless:
        notes.append("the member has no leader, so these figures may be out of date")
    if response.limited:
        notes.append("only the queues that your roles can read are listed")
    return notes
