"""Surveys the queues of Celery's broker."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import Final
from urllib.parse import unquote_to_bytes

from kvorum._toolkit.descriptions import Kind
from kvorum._toolkit.layouts import task_queues as layout
from kvorum._toolkit.survey.keys import (
    MAX_KEY_BYTES,
    StoreKeys,
    iter_directories,
    iter_keys,
    read_description,
)
from kvorum._toolkit.survey.queue_reports import Moment, QueueReport, Survey
from kvorum._toolkit.task_queue.tickets import FRESH_SUFFIX, SENT_DIGITS, Ticket, get_due_time
from kvorum.client.namespace import key_to_bytes, key_to_str
from kvorum.pb import insightpb as pb

_SOURCES: Final = (layout.BINDINGS, layout.CLAIMS, layout.FAILURES, layout.QUEUES, layout.STATE)
"""The messages and the results are not among them."""
_FRESH: Final = FRESH_SUFFIX.encode()


@dataclass
class _Tally:
    waiting: int = 0
    taken: int = 0
    delayed: int = 0
    failed: int = 0
    waiting_since: float = inf


def survey(store: StoreKeys, prefix: bytes) -> Survey:
    census = _Census(store, prefix)
    census.add_declared_queues()
    census.add_queued_tickets()
    census.add_delayed_tickets()
    census.add_failures()
    workers = census.add_workers()
    return Survey([*map(census.locate, _SOURCES)], list(census.iter_reports()), workers)


class _Census:
    """A ticket counts by what happens to it next. One that only needs a worker is waiting, even if
    it is still among the delayed ones or the claims of a dead worker."""

    def __init__(self, store: StoreKeys, prefix: bytes) -> None:
        self._store, self._prefix = store, prefix
        self._now = time.time()
        self._tallies = defaultdict[str, _Tally](_Tally)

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

    def add_failures(self) -> None:
        prefix = self.locate(layout.FAILURES)
        for entry in self._store.list_leased(prefix):
            queue = key_to_str(entry.key.removeprefix(prefix).partition(b"/")[0])
            self._tallies[queue].failed += int(entry.value)

    def add_workers(self) -> list[pb.Worker]:
        """Count the claims. A worker that has lost a lease has several sessions on its new one."""
        alive, claims = self.locate(layout.ALIVE.prefix), self.locate(layout.CLAIMS)
        workers: dict[int, pb.Worker] = {}
        sessions: dict[bytes, pb.Worker] = {}
        for entry in self._store.list_leased(alive):
            worker = workers.setdefault(entry.lease, self._make_worker(entry.lease))
            if description := read_description(entry, Kind.TASK_QUEUES):
                worker.name = description.by
                if description.capacity:
                    worker.slots = description.capacity
            sessions[entry.key.removeprefix(alive)] = worker
        gone = []
        for session in iter_directories(self._store, claims):
            if session not in sessions:
                sessions[session] = self._make_worker(int(session, 16), gone=True)
                gone.append(sessions[session])
            self._add_claims(session, sessions[session])
        return [*workers.values(), *gone]

    def _make_worker(self, lease: int, *, gone: bool = False) -> pb.Worker:
        return pb.Worker(kind=pb.Queue.CELERY, prefix=self._prefix, lease=lease, gone=gone)

    def _add_claims(self, session: bytes, worker: pb.Worker) -> None:
        holdings = {holding.queue: holding for holding in worker.holds}
        for ticket in map(
            Ticket.parse, self._iter_names(layout.get_claims_prefix(session.decode()))
        ):
            if (name := _unescape(ticket.base_queue)) not in holdings:
                holdings[name] = worker.holds.add(queue=name)
            is_delayed = ticket.eta > self._now
            holdings[name].delayed += is_delayed
            holdings[name].taken += not is_delayed
            if worker.gone or is_delayed:
                self._add_unclaimed(ticket, 0)
            else:
                self._tallies[ticket.base_queue].taken += 1

    def iter_reports(self) -> Iterator[QueueReport]:
        for name, tally in self._tallies.items():
            queue = pb.Queue(
                kind=pb.Queue.CELERY,
                name=_unescape(name),
                prefix=self._prefix,
                waiting=tally.waiting,
                taken=tally.taken,
                delayed=tally.delayed,
                failed=tally.failed,
            )
            yield QueueReport(queue, [Moment(0, tally.waiting_since)] if tally.waiting else [])


def _unescape(queue: str) -> bytes:
    return unquote_to_bytes(key_to_bytes(queue))[:MAX_KEY_BYTES]
