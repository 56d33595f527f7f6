"""Keeps a consumer's `WorkerReport` up to date."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NoReturn

from kvorum._toolkit.layouts.task_queues import REPORTS
from kvorum._toolkit.layouts.worker_report import REPORT_SECONDS, WorkerReport
from kvorum._toolkit.task_queue.session import Session
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client import Get, Key, Put

_MAX_RUNNING: Final = 10_000
"""So that the report of a large gevent pool still fits into a request."""


class Reporter:
    """It runs in a task of its own, so the consumer never waits for a report."""

    def __init__(self) -> None:
        self.running: set[Ticket] = set()
        """Any thread may change it."""
        self._queues: list[str] = []
        self._has_new_queues = asyncio.Event()

    def set_queues(self, queues: set[str]) -> None:
        if sorted(queues) != self._queues:
            self._queues = sorted(queues)
            self._has_new_queues.set()

    async def run(self, session: Session, name: str) -> NoReturn:
        key, saved, saved_at = Key(REPORTS.make_key(session.name)), None, 0
        while True:
            self._has_new_queues.clear()
            if (report := self._make_report(name)) != saved:
                result = await session.commit(
                    Put(key, report.encode()),
                    # A late request must neither bring it back nor replace a newer one.
                    when=[session.is_alive, key.mod_revision < saved_at + 1],
                    otherwise=[Get(session.alive_key)],
                )
                saved_at = result.revision
                if not result:
                    session.check_alive(result)
                    continue
                saved = report
            with suppress(TimeoutError):
                async with asyncio.timeout(REPORT_SECONDS):
                    await self._has_new_queues.wait()

    def _make_report(self, name: str) -> WorkerReport:
        running: dict[str, list[str]] = {}
        for ticket in sorted(self.running.copy())[:_MAX_RUNNING]:
            running.setdefault(ticket.base_queue, []).append(ticket.id)
        return WorkerReport(name, self._queues, running)
