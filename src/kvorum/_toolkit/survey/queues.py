"""Finds the queues of both kinds, and surveys them."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.layouts.job_queue import QueueKeys
from kvorum._toolkit.survey import job_queues, task_queues
from kvorum._toolkit.survey.keys import MAX_KEY_BYTES, StoreKeys
from kvorum._toolkit.survey.queue_reports import QueueReport, Survey
from kvorum._wire.pb import insightpb as pb

_DESCRIPTION: Final = re.compile(
    rb"/(?:fence|(?:taken|waiting)/[0-9a-f]{16}[^/]*|state/alive/[0-9a-f]+)\Z"
)
"""Finds the keys whose values are worth reading."""
_JOB: Final = re.compile(
    "|".join(rf"{one.prefix}{one.shape}\Z" for one in QueueKeys("").job_folders).encode()
)

_ROOT_PATTERNS: Final = {
    Kind.QUEUE: re.compile(rb"(.+/)(?:fence|(?:taken|waiting)/[^/]+)", re.DOTALL),
    Kind.TASK_QUEUES: re.compile(rb"(.*/)(?:queues/fence|state/alive/[^/]+)", re.DOTALL),
}


class Root(NamedTuple):
    """The prefix of a `Queue`, or that of all queues of a Celery application."""

    prefix: bytes
    kind: Kind


def get_clue(key: bytes) -> bytes | None:
    """Return the key to pass to `find_root`, if this one may belong to a queue. All jobs of a
    `Queue` have its fence as their clue, even if that has expired."""
    if job := _JOB.search(key):
        return key[: job.start()] + b"/fence"
    return key if _DESCRIPTION.search(key) else None


def find_root(store: StoreKeys, clue: bytes) -> Root | None:
    if len(clue) > MAX_KEY_BYTES:
        return None
    if (entry := store.get(clue)) is not None and (root := _read_root(clue, entry.value)):
        return root
    prefix = clue.removesuffix(b"fence")
    return (
        Root(prefix, Kind.QUEUE) if prefix != clue and job_queues.has_jobs(store, prefix) else None
    )


def _read_root(key: bytes, value: bytes) -> Root | None:
    description = Description.decode(value)
    if description is None or description.kind not in _ROOT_PATTERNS:
        return None
    match = _ROOT_PATTERNS[description.kind].fullmatch(key)
    return match and Root(match[1], description.kind)


def survey(store: StoreKeys, root: Root) -> Survey:
    if store.get_create_revision(root.prefix + b"format"):
        return _report_problem(root, "it is from a later release of Kvorum")
    read = job_queues.survey if root.kind is Kind.QUEUE else task_queues.survey
    try:
        return read(store, root.prefix)
    except (ValueError, TypeError, IndexError, OverflowError):
        return _report_problem(root, "it has keys that Kvorum has not written")


def _report_problem(root: Root, problem: str) -> Survey:
    kind = pb.Queue.QUEUE if root.kind is Kind.QUEUE else pb.Queue.CELERY
    name = root.prefix.removesuffix(b"/")
    queue = pb.Queue(kind=kind, name=name, prefix=root.prefix, problem=problem)
    return Survey([root.prefix], [QueueReport(queue, [])], [])
