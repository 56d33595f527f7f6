"""Implements the Queues RPC: how much work waits in each queue, and which workers have the rest."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum._common.request_error_log import log_request_error
from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.cached_result import BudgetedResult
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel
from kvorum._operations.sidecar.insight.handlers.base import (
    MAX_ROWS,
    CooperativeTask,
    InsightHandler,
    run_in_time_slices,
)
from kvorum._operations.sidecar.insight.handlers.revision_authors import fill_in_revision_authors
from kvorum._operations.sidecar.insight.readable_keys import ReadableKeys
from kvorum._operations.sidecar.insight.state import InsightState
from kvorum._operations.sidecar.insight.store_keys import MemberStoreKeys
from kvorum._operations.sidecar.insight.unserved_queues import UnservedQueues
from kvorum._wire.pb import insightpb as pb

if TYPE_CHECKING:
    from kvorum._operations.sidecar.insight.queue_finder import QueueFinder
    from kvorum._toolkit.survey.queue_reports import QueueReport, Survey

MAX_QUEUE_ROWS: Final = 10_000
"""More than for other responses, because the metrics need all queues at once."""
RECENT_COUNT_SECONDS: Final = 30.0
"""How long a diagnosis can use a count while the next one is late."""
COUNT_WAIT_SECONDS: Final = 1.5
"""For how long after its start diagnoses wait for a count."""
SEARCH_PAUSE_SECONDS: Final = 0.5
"""Between two parts of a search for which no request is waiting."""


class _Count(NamedTuple):
    surveys: list[Survey]
    time: float

    def select(self, readable: ReadableKeys) -> list[Survey]:
        return [one for one in self.surveys if all(map(readable.has_prefix, one.sources))]


class QueuesHandler(InsightHandler):
    """Any member can count, because it only needs its own copy of the keys."""

    method = "Queues"
    request_type = pb.QueuesRequest
    access_level = AccessLevel.READERS

    def __init__(self, insight: InsightState) -> None:
        super().__init__(insight)
        self._count = BudgetedResult(self.context.loop, self._take_count)
        self._unserved = UnservedQueues(insight.authors)
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._check_task: asyncio.Task[None] | None = None
        self._check_deadline = 0.0
        self._checked = _Count([], 0)
        """The last count for a diagnosis."""
        self._checked_at = -inf

    @cached_property
    def _finder(self) -> QueueFinder:
        # The recipes import the whole client, which most sidecars never need.
        from kvorum._operations.sidecar.insight.queue_finder import QueueFinder

        return QueueFinder()

    async def handle_local(self, request: pb.QueuesRequest) -> pb.QueuesResponse:
        count, readable = await self._count.get(), ReadableKeys(request)
        if self._finder.is_searching:
            self._count.invalidate()
        surveys = count.select(readable)
        queues = [report.queue for one in surveys for report in one.queues]
        queues = [queue for queue in queues if request.search in queue.name]
        workers = [w for one in surveys for w in one.workers if _is_match(w, request.search)]
        queues.sort(key=lambda queue: (not queue.waiting, queue.name, queue.prefix))
        workers.sort(key=lambda worker: (not worker.gone, worker.name, worker.prefix))
        start = max(request.offset, 0)
        end = start + (min(request.limit, MAX_QUEUE_ROWS) if request.limit > 0 else MAX_ROWS)
        return pb.QueuesResponse(
            queues=queues[start:end],
            all_queues=len(queues),
            all_waiting=sum(queue.waiting for queue in queues),
            workers=workers[start:end],
            all_workers=sum(not worker.gone for worker in workers),
            gone_workers=sum(worker.gone for worker in workers),
            counted=round(count.time * 1000),
            limited=readable.is_limited,
            searching=self._finder.is_searching,
            too_many=self._finder.has_too_many,
            leaderless=not (await self.context.fetch_status()).leader,
        )

    async def check(self, readable: ReadableKeys) -> pb.QueuesResponse:
        """Return the queues that need attention and the workers that are gone, for a diagnosis."""
        now = self.context.loop.time()
        if self._check_task is None or self._check_task.done():
            self._check_task = self._tasks.spawn(self._count_for_diagnosis())
            self._check_deadline = now + COUNT_WAIT_SECONDS
        await asyncio.wait((self._check_task,), timeout=max(self._check_deadline - now, 0))
        surveys = self._checked.select(readable)
        if now - self._checked_at > RECENT_COUNT_SECONDS:
            return pb.QueuesResponse(searching=bool(surveys) or self._finder.is_searching)
        queues = (report.queue for one in surveys for report in one.queues)
        return pb.QueuesResponse(
            queues=[queue for queue in queues if queue.set_aside or queue.unserved_age][:MAX_ROWS],
            workers=[worker for one in surveys for worker in one.workers if worker.gone][:MAX_ROWS],
        )

    async def _count_for_diagnosis(self) -> None:
        """Only the first search may exceed the CPU budget, because most stores have no queues."""
        try:
            while not self._finder.has_finished:
                await run_in_time_slices(self._finder.update(await self.context.files.refresh()))
                if self._finder.is_searching:
                    await asyncio.sleep(SEARCH_PAUSE_SECONDS)
            self._checked = await self._count.get()
            self._checked_at = self.context.loop.time()
        except Exception as error:
            log_request_error("diagnosis: Queues", error)

    async def _take_count(self) -> _Count:
        store = await self.context.files.refresh()
        now = self.context.unix_time()
        surveys = await run_in_time_slices(self._survey(store))
        reports = [report for one in surveys for report in one.queues]
        self._unserved.add_ages(reports, store.compact_rev, now)
        await self._add_ages(reports, now)
        return _Count(surveys, now)

    def _survey(self, store: StoreReader) -> CooperativeTask[list[Survey]]:
        from kvorum._toolkit.survey.queues import survey

        yield from self._finder.update(store)
        surveys = []
        for root in self._finder.list_roots():
            surveys.append(survey(MemberStoreKeys(store), root))
            yield
        return surveys

    async def _add_ages(self, reports: Sequence[QueueReport], now: float) -> None:
        """An age stays unknown if no member remembers when a job was added."""
        revisions = {since.revision for report in reports for since in report.waiting_since}
        writers = [pb.Writer(revision=revision) for revision in revisions - {0}]
        await fill_in_revision_authors(self.insight, writers)
        times = {0: 0.0} | {one.revision: one.time / 1000 for one in writers if one.time}
        for queue, moments, _ in reports:
            if not queue.problem and all(revision in times for revision, _ in moments):
                since = [times[revision] + seconds for revision, seconds in moments]
                queue.oldest_age = round(now - min([now, *since]), 3)


def _is_match(worker: pb.Worker, search: bytes) -> bool:
    return search in worker.name.encode() or any(search in one.queue for one in worker.holds)
