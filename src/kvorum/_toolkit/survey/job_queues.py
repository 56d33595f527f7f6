"""Surveys a `Queue`. `kvorum.recipes.aio.queues` lists its keys."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from kvorum._toolkit.descriptions import Kind
from kvorum._toolkit.survey.keys import StoreKeys, iter_directories, iter_keys, read_description
from kvorum._toolkit.survey.queue_reports import Moment, QueueReport, Survey
from kvorum.pb import insightpb as pb
from kvorum.pb.mvccpb import KeyValue


def survey(store: StoreKeys, prefix: bytes) -> Survey:
    jobs, taken = prefix + b"jobs/", prefix + b"taken/"
    markers = {jobs + one.key.removeprefix(taken): one for one in store.list_leased(taken)}
    # An operator may have deleted a job that a worker has.
    markers = {job: marker for job, marker in markers.items() if store.get_create_revision(job)}
    retries = store.count(prefix + b"jobs-delayed/")
    delayed = min(store.count(prefix + b"timers/"), retries)
    queue = pb.Queue(
        kind=pb.Queue.QUEUE,
        name=prefix.removesuffix(b"/"),
        prefix=prefix,
        # A job that is due stays where it is until a worker looks.
        waiting=store.count(jobs) - len(markers) + retries - delayed,
        taken=len(markers),
        delayed=delayed,
        failed=store.count(prefix + b"failed/"),
    )
    free = (job for job in iter_keys(store, jobs) if job not in markers)
    since = [Moment(store.get_create_revision(job)) for job in islice(free, 1)]
    if retries > delayed:
        since += _iter_due_times(store, prefix)
    idle = store.list_leased(prefix + b"waiting/")
    workers = _list_workers(queue, [*markers.values()], idle)
    return Survey([prefix], [QueueReport(queue, since)], workers)


def has_receipts(store: StoreKeys, name: bytes) -> bool:
    """Whether the keys below a name are those that a queue's workers leave for finished jobs. They
    are named after their leases, like the keys of a lock."""
    queue, _, directory = name.rpartition(b"/")
    return directory == b"done" and bool(read_description(store.get(queue + b"/fence"), Kind.QUEUE))


def _iter_due_times(store: StoreKeys, prefix: bytes) -> Iterator[Moment]:
    """Yield when the first job with each delay became due, if it has."""
    delayed = prefix + b"jobs-delayed/"
    for seconds in iter_directories(store, delayed):
        job = next(iter_keys(store, delayed + seconds + b"/"))
        if not store.get_create_revision(prefix + b"timers/" + job.removeprefix(delayed)):
            yield Moment(store.get_create_revision(job), float(int(seconds)))


def _list_workers(queue: pb.Queue, busy: list[KeyValue], idle: list[KeyValue]) -> list[pb.Worker]:
    """Return one for each process, because each of its threads or tasks has its own lease."""
    workers: dict[str | int, pb.Worker] = {}
    for entries, jobs in (busy, 1), (idle, 0):
        for entry in entries:
            description = read_description(entry, Kind.QUEUE)
            name = description.by if description else ""
            worker = workers.setdefault(name or entry.lease, _make_worker(queue, name, entry.lease))
            worker.holds[0].taken += jobs
    return list(workers.values())


def _make_worker(queue: pb.Queue, name: str, lease: int) -> pb.Worker:
    holds = [pb.Holding(queue=queue.name)]
    return pb.Worker(kind=queue.kind, prefix=queue.prefix, name=name, lease=lease, holds=holds)
