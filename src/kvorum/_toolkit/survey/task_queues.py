"""Surveys the queues of Celery's broker."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from math import inf
from typing import Final
from urllib.parse import unquote_to_bytes

from kvorum._toolkit.descriptions import Kind
from kvorum._toolkit.layouts import task_queues as layout
from kvorum._toolkit.layouts.worker_report import WorkerReport
from kvorum._toolkit.survey.keys import (
    MAX_KEY_BYTES,
    StoreKeys,
    iter_directories,
    iter_keys,
    read_description,
)
from kvorum._toolkit.survey.queue_reports import Moment, QueueReport, Survey
from kvorum._toolkit.task_queue.tickets import FRESH_SUFFIX, SENT_DIGITS, Ticket, get_due_time
from kvorum._wire.pb import insightpb as pb
from kvorum._wire.pb.mvccpb import KeyValue
from kvorum.client.namespace import key_to_bytes, key_to_str

_SOURCES: Final = (layout.BINDINGS, layout.CLAIMS, layout.FAILURES, layout.QUEUES, layout.STATE)
"""The messages and the results are not among them. The tickets that are set aside and the reports
only add figures about the same queues and workers, so they require no further permission."""
_FRESH: Final = FRESH_SUFFIX.encode()


@dataclass
class _Tally:
    waiting: int = 0
    delayed: int = 0
    failed: int = 0
    set_aside: int = 0
    waiting_since: float = inf
    holdings: list[pb.Holding] = field(default_factory=list[pb.Holding])
    """One for each live worker that serves the queue, or still holds some of its tasks."""
    workers: int = 0
    """The live workers that take new tasks from the queue."""


def survey(store: StoreKeys, prefix: bytes) -> Survey:
    census = _Census(store, prefix)
    census.add_declared_queues()
    census.add_queued_tickets()
    census.add_delayed_tickets()
    census.add_tickets_set_aside()
    census.add_failures()
    workers = [*census.add_live_workers(), *census.add_gone_workers()]
    return Survey([*map(census.locate, _SOURCES)], list(census.iter_reports()), workers)


class _Census:
    """A ticket counts by what happens to it next. One that only needs a worker is waiting, even if
    it is still among the delayed ones or the claims of a dead worker."""

    def __init__(self, store: StoreKeys, prefix: bytes) -> None:
        self._store, self._prefix = store, prefix
        self._now = time.time()
        self._tallies = defaultdict[str, _Tally](_Tally)
        self._live_sessions: set[str] = set()
        self._acknowledged: set[str] = set()
        """The IDs of the running tasks that have no ticket any more."""
        self._has_unknown_workers = False
        """Whether a live worker has no report, so that it may serve any queue."""
        self._last_departure = store.find_last_deletion(self.locate(layout.ALIVE.prefix))
        """The last revision at which a worker stopped, or was about to start or stop."""

    def locate(self, prefix: str) -> bytes:
        return self._prefix + prefix.encode()

    def _iter_names(self, prefix: str) -> Iterator[str]:
        """Yield keys as the recipe knows them, without the application's prefix."""
        for key in iter_keys(self._store, self.locate(prefix)):
            yield key_to_str(key.removeprefix(self._prefix))

    def add_declared_queues(self) -> None:
        """The bindings also name those that are empty."""
        for key in self._iter_names(layout.BINDINGS):
            self._tallies.setdefault(layout.get_bound_queue(key), _Tally())

    def add_queued_tickets(self) -> None:
        queues = self.locate(layout.QUEUES)
        for name in iter_directories(self._store, queues):
            prefix = queues + name + b"/"
            for page in self._store.iter_pages(prefix):
                self._add_page(page, len(prefix))

    def _add_page(self, keys: list[bytes], start: int) -> None:
        """Of the fresh tickets, which fill a backlog, only the oldest is parsed."""
        sent = slice(start + SENT_DIGITS.start, start + SENT_DIGITS.stop)
        others = [key for key in keys if not key.endswith(_FRESH)]
        if fresh := [key for key in keys if key.endswith(_FRESH)]:
            times = [key[sent] for key in fresh]
            oldest = Ticket.parse(key_to_str(fresh[times.index(min(times))]))
            self._add_unclaimed(oldest, 0, count=len(fresh))
        for key in others:
            self._add_unclaimed(Ticket.parse(key_to_str(key)), 0)

    def add_delayed_tickets(self) -> None:
        for key in self._iter_names(layout.DELAYED):
            self._add_unclaimed(Ticket.parse(key), get_due_time(key))

    def _add_unclaimed(self, ticket: Ticket, due: float, *, count: int = 1) -> None:
        tally, due = self._tallies[ticket.base_queue], max(due, ticket.eta)
        if due > self._now:
            tally.delayed += count
        else:
            tally.waiting += count
            tally.waiting_since = min(tally.waiting_since, max(due, ticket.sent))

    def add_tickets_set_aside(self) -> None:
        aside = self.locate(layout.ASIDE)
        for name in iter_directories(self._store, aside):
            queue = key_to_str(name).removesuffix(layout.SPLIT_SUFFIX)
            self._tallies[queue].set_aside += self._store.count(aside + name + b"/")

    def add_failures(self) -> None:
        prefix = self.locate(layout.FAILURES)
        for entry in self._store.list_leased(prefix):
            queue = key_to_str(entry.key.removeprefix(prefix).partition(b"/")[0])
            self._tallies[queue].failed += int(entry.value)

    def add_live_workers(self) -> Iterator[pb.Worker]:
        """A worker that has lost a lease has several sessions on its new one."""
        alive = self.locate(layout.ALIVE.prefix)
        leases = defaultdict[int, list[KeyValue]](list)
        for entry in self._store.list_leased(alive):
            leases[entry.lease].append(entry)
        for lease, entries in leases.items():
            worker = self._make_worker(lease)
            if description := read_description(entries[-1], Kind.TASK_QUEUES):
                worker.name = description.by
                if description.capacity:
                    worker.slots = description.capacity
            sessions = [key_to_str(entry.key.removeprefix(alive)) for entry in entries]
            self._live_sessions.update(sessions)
            self._add_holdings(worker, sessions)
            yield worker

    def add_gone_workers(self) -> Iterator[pb.Worker]:
        """A report alone proves nothing, because the workers of earlier releases leave it behind
        when they take over."""
        sessions = {*map(key_to_str, iter_directories(self._store, self.locate(layout.CLAIMS)))}
        sessions.update(map(layout.CONSUMERS.get_leaf, self._iter_names(layout.CONSUMERS.prefix)))
        for session in sorted(sessions - self._live_sessions):
            worker, queues = self._make_worker(int(session, 16), gone=True), set[str]()
            if report := self._read_report(session):
                worker.name = report.name[:MAX_KEY_BYTES] if report.name.isprintable() else ""
                queues.update(report.queues)
            for ticket in self._iter_claims(session):
                self._add_unclaimed(ticket, 0)
                queues.add(ticket.base_queue)
            worker.holds.extend(pb.Holding(queue=_unescape(queue)) for queue in sorted(queues))
            yield worker

    def _make_worker(self, lease: int, *, gone: bool = False) -> pb.Worker:
        return pb.Worker(kind=pb.Queue.CELERY, prefix=self._prefix, lease=lease, gone=gone)

    def _read_report(self, session: str) -> WorkerReport | None:
        key = self.locate(layout.REPORTS.prefix + session)
        if (entry := self._store.get(key)) is None:
            return None
        report = WorkerReport.decode(entry.value)
        if report is not None and not report.queues:  # the worker is starting or stopping
            self._last_departure = max(self._last_departure, entry.mod_revision)
        return report

    def _iter_claims(self, session: str) -> Iterator[Ticket]:
        return map(Ticket.parse, self._iter_names(layout.get_claims_prefix(session)))

    def _add_holdings(self, worker: pb.Worker, sessions: list[str]) -> None:
        report = next(filter(None, map(self._read_report, reversed(sessions))), None)
        worker.queues_unknown = report is None
        self._has_unknown_workers |= report is None
        queues, ids = (report.queues, report.running) if report else ([], {})
        running = {id: queue for queue in ids for id in ids[queue]}
        make_holding = partial(pb.Holding, running=0)
        holdings = defaultdict(make_holding, {queue: make_holding() for queue in queues})
        for ticket in chain.from_iterable(map(self._iter_claims, sessions)):
            holding, is_running = holdings[ticket.base_queue], ticket.id in running
            if ticket.eta > self._now and not is_running:
                holding.delayed += 1
            else:
                holding.taken += 1
                holding.running += is_running
            running.pop(ticket.id, None)
        for id, queue in running.items():
            # The report can be a few seconds old. A task that has its message is counted elsewhere.
            if id not in self._acknowledged and not any(self._iter_names(f"{layout.BODIES}{id}.")):
                self._acknowledged.add(id)
                holdings[queue].taken += 1
                holdings[queue].running += 1
        for queue, holding in sorted(holdings.items()):
            holding.queue = _unescape(queue)
            if report is None:
                holding.ClearField("running")
            worker.holds.append(holding)
            self._tallies[queue].holdings.append(holding)
            self._tallies[queue].workers += queue in queues

    def iter_reports(self) -> Iterator[QueueReport]:
        for name, tally in self._tallies.items():
            holdings, is_known = tally.holdings, not self._has_unknown_workers
            queue = pb.Queue(
                kind=pb.Queue.CELERY,
                name=_unescape(name),
                prefix=self._prefix,
                waiting=tally.waiting,
                taken=sum(holding.taken for holding in holdings),
                running=sum(holding.running for holding in holdings) if is_known else None,
                delayed=tally.delayed + sum(holding.delayed for holding in holdings),
                failed=tally.failed,
                set_aside=tally.set_aside,
                workers=tally.workers if is_known else None,
            )
            since = [Moment(0, tally.waiting_since)] if tally.waiting else []
            may_be_served = tally.workers or not is_known
            yield QueueReport(queue, since, None if may_be_served else self._last_departure)


def _unescape(queue: str) -> bytes:
    return unquote_to_bytes(key_to_bytes(queue))[:MAX_KEY_BYTES]
