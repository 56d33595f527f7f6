"""Surveys a `Queue`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvorum._toolkit.descriptions import Kind
from kvorum._toolkit.keys import Folder
from kvorum._toolkit.layouts.job_queue import QueueKeys, get_run
from kvorum._toolkit.survey.keys import StoreKeys, iter_keys, read_description
from kvorum._toolkit.survey.queue_reports import Moment, QueueReport, Survey
from kvorum._wire.pb import insightpb as pb
from kvorum._wire.pb.mvccpb import KeyValue
from kvorum.client.namespace import key_to_bytes, key_to_str

_MAX_LISTED_KEYS: Final = 1000
"""A longer backlog is counted without looking at each key."""


def survey(store: StoreKeys, prefix: bytes) -> Survey:
    keys = _get_keys(prefix)
    markers = {
        keys.jobs.prefix + keys.taken.get_leaf(key_to_str(marker.key)): marker
        for marker in _list_leased(store, keys.taken)
    }
    # An operator may have deleted a job that a worker has.
    markers = {job: marker for job, marker in markers.items() if _get_revision(store, job)}
    retries = _count(store, keys.delayed)
    delayed = min(_count(store, keys.timers), retries)
    failed = _count(store, keys.failed)
    queue = pb.Queue(
        kind=pb.Queue.QUEUE,
        name=prefix.removesuffix(b"/"),
        prefix=prefix,
        # A job that is due stays where it is until a worker looks.
        waiting=_count(store, keys.jobs) - len(markers) + retries - delayed,
        taken=len(markers),
        running=len(markers),
        delayed=delayed,
        failed=failed,
        set_aside=failed,
    )
    free = (job for job in _iter_keys(store, keys.jobs) if job not in markers)
    since = [Moment(_get_revision(store, job)) for job in islice(free, 1)]
    if retries > delayed:
        since += _iter_due_times(store, keys)
    workers = _list_workers(queue, [*markers.values()], _list_leased(store, keys.waiting))
    if workers:
        queue.workers = len(workers)
        return Survey([prefix], [QueueReport(queue, since)], workers)
    # A worker that polls has no key between its jobs, so only the last of those shows it.
    folders = keys.taken, keys.waiting
    served = max(store.find_last_deletion(key_to_bytes(folder.prefix)) for folder in folders)
    return Survey([prefix], [QueueReport(queue, since, served)], [])


def has_jobs(store: StoreKeys, prefix: bytes) -> bool:
    return any(any(_iter_keys(store, folder)) for folder in _get_keys(prefix).job_folders)


def _get_keys(prefix: bytes) -> QueueKeys:
    return QueueKeys(key_to_str(prefix.removesuffix(b"/")))


def _get_revision(store: StoreKeys, key: str) -> int:
    return store.get_create_revision(key_to_bytes(key))


def _iter_keys(store: StoreKeys, folder: Folder, start: str = "") -> Iterator[str]:
    keys = iter_keys(store, key_to_bytes(folder.prefix), key_to_bytes(start))
    return filter(folder.owns, map(key_to_str, keys))


def _list_leased(store: StoreKeys, folder: Folder) -> list[KeyValue]:
    entries = store.list_leased(key_to_bytes(folder.prefix))
    return [entry for entry in entries if folder.owns(key_to_str(entry.key))]


def _count(store: StoreKeys, folder: Folder) -> int:
    if store.count(key_to_bytes(folder.prefix)) <= _MAX_LISTED_KEYS:
        return len(list(_iter_keys(store, folder)))
    total, start = 0, ""
    while job := next(_iter_keys(store, folder, start), None):
        total, start = total + store.count(key_to_bytes(get_run(job))), get_run(job) + "~"
    return total


def _iter_due_times(store: StoreKeys, keys: QueueKeys) -> Iterator[Moment]:
    """Yield when the first job with each delay became due, if it has."""
    start = ""
    while job := next(_iter_keys(store, keys.delayed, start), None):
        seconds = keys.delayed.get_leaf(job).partition("/")[0]
        if not _get_revision(store, keys.get_timer(job)):
            yield Moment(_get_revision(store, job), float(seconds))
        start = f"{keys.delayed.prefix}{seconds}0"


def _list_workers(queue: pb.Queue, busy: list[KeyValue], idle: list[KeyValue]) -> list[pb.Worker]:
    """Return one for each process, because each of its threads or tasks has its own lease."""
    workers: dict[str | int, pb.Worker] = {}
    for entries, jobs in (busy, 1), (idle, 0):
        for entry in entries:
            description = read_description(entry, Kind.QUEUE)
            name = description.by if description else ""
            worker = workers.setdefault(name or entry.lease, _make_worker(queue, name, entry.lease))
            worker.holds[0].taken += jobs
            worker.holds[0].running += jobs
    return list(workers.values())


def _make_worker(queue: pb.Queue, name: str, lease: int) -> pb.Worker:
    holds = [pb.Holding(queue=queue.name)]
    return pb.Worker(kind=queue.kind, prefix=queue.prefix, name=name, lease=lease, holds=holds)
