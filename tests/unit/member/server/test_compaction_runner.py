"""Tests for physical compactions, which run one at a time in the background."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from harness.polling import HANG_SECONDS
from harness.store_steps import delete_range
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend, CommitError
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.watch.hub import WatchHub
from kvorum._member.server.maintenance import compaction
from kvorum._member.server.maintenance.compaction import CompactionRunner
from kvorum._member.server.task_manager import TaskManager
from tests.unit.member.mvcc.watch_harness import FakeWatchClient, encode_response_header

FINISHED_COMPACT_KEY = b"finishedCompactRev"
MANY_KEYS = 3000


class CompactionHarness:
    def __init__(self, directory: Path) -> None:
        self.loop = asyncio.get_running_loop()
        self.backend = Backend(directory / "kvorum.mdb", loop=self.loop, batch_interval=60.0)
        self.store = Store(self.backend)
        self.failures: list[BaseException] = []
        self.failed = asyncio.Event()
        self.notified: list[str] = []
        self.metrics = MemberMetricGroups().mvcc
        self.tasks = TaskManager(self.loop)
        self.hub = WatchHub(self.store, encode_response_header)
        self.runner = CompactionRunner(
            self.store,
            self.hub,
            batch_limit=5,
            sleep_interval=0.0,
            loop=self.loop,
            spawn=self.tasks.create_group(on_failure=self._on_failure).spawn,
            spawn_optional=self.tasks.spawn,
            metrics=self.metrics,
            before_delete=lambda revision: asyncio.sleep(0),
        )

    def _on_failure(self, error: BaseException) -> None:
        self.failures.append(error)
        self.failed.set()

    def write_revisions(self, count: int) -> None:
        """Write to the same key ``count`` times. This creates revisions 2 through ``count + 1``."""
        for number in range(count):
            self.store.put(b"key", b"%d" % number, LeaseID(0))
        self.hub.notify(*self.store.take_changes())

    def delete_many_watched_keys(self, client: FakeWatchClient, watches: int) -> None:
        """Also schedule a compaction at a later revision, before the hub is notified."""
        for number in range(MANY_KEYS):
            self.store.put(b"a%d" % number, b"v", LeaseID(0))
        self.hub.notify(*self.store.take_changes())
        for _ in range(watches):
            client.open_watch(b"a", b"b")
        write = self.store.begin_write()
        delete_range(write, b"a", b"b")
        write.end()
        self.store.compact(self.store.put(b"key", b"v", LeaseID(0)))
        self.runner.batch_limit = 3 * MANY_KEYS
        self.runner.start()

    def sync_watchers(self) -> None:
        while self.hub.sync_step():
            pass

    def read_finished_revision(self) -> int:
        """Return the revision of the last finished compaction, as recorded on disk."""
        with self.backend.read_view() as view:
            value = view.get("meta", FINISHED_COMPACT_KEY) or bytes(8)
        return int.from_bytes(value[:8], "big")

    def count_revisions(self) -> int:
        return len(self.backend.range("key", b"", None))

    async def wait_for_compactions(self, name: str = "") -> None:
        event = asyncio.Event()
        self.runner.call_when_finished(event.set)
        async with asyncio.timeout(HANG_SECONDS):
            await event.wait()
        self.notified.append(name)


@asynccontextmanager
async def open_harness(directory: Path) -> AsyncIterator[CompactionHarness]:
    harness = CompactionHarness(directory)
    try:
        yield harness
    finally:
        await harness.tasks.stop()
        harness.backend.close()


CompactionScenario = Callable[[CompactionHarness], Awaitable[None]]


def run_scenario(directory: Path, scenario: CompactionScenario) -> None:
    async def main() -> None:
        async with open_harness(directory) as harness:
            await scenario(harness)
            assert harness.failures == []

    asyncio.run(main())


def test_waiter_is_notified_after_compaction_finishes(tmp_path: Path) -> None:
    async def scenario(harness: CompactionHarness) -> None:
        harness.write_revisions(40)
        harness.store.compact(31)
        await harness.wait_for_compactions()
        assert harness.read_finished_revision() == 31
        assert harness.count_revisions() == 11
        assert not harness.store.compactions
        assert not harness.runner.is_running

    run_scenario(tmp_path, scenario)


def test_queued_compactions_run_in_order_before_waiters_are_notified(tmp_path: Path) -> None:
    async def scenario(harness: CompactionHarness) -> None:
        harness.write_revisions(40)
        harness.store.compact(11)
        first = asyncio.ensure_future(harness.wait_for_compactions("first"))
        await asyncio.sleep(0)
        harness.store.compact(21)
        harness.store.compact(31)
        second = asyncio.ensure_future(harness.wait_for_compactions("second"))
        await asyncio.gather(first, second)
        assert harness.notified == ["first", "second"]
        assert harness.read_finished_revision() == 31
        assert harness.store.hashes[0].rev == 11

    run_scenario(tmp_path, scenario)


def test_interrupted_compaction_resumes_after_restart(tmp_path: Path) -> None:
    async def interrupt_compaction(harness: CompactionHarness) -> None:
        harness.write_revisions(40)
        harness.store.compact(31)
        harness.runner.start()
        assert harness.runner.is_running
        await harness.tasks.stop()
        assert not harness.runner.is_running
        await harness.backend.commit()
        assert harness.read_finished_revision() == 0

    async def resume_compaction(harness: CompactionHarness) -> None:
        harness.store.restore()
        harness.hub.restore()
        assert [job.rev for job in harness.store.compactions] == [31]
        await harness.wait_for_compactions()
        assert harness.read_finished_revision() == 31
        assert harness.count_revisions() == 11

    run_scenario(tmp_path, interrupt_compaction)
    run_scenario(tmp_path, resume_compaction)


@pytest.mark.interpreted_only
def test_failed_compaction_is_reported_and_waiters_are_not_notified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(harness: CompactionHarness) -> None:
        async def fail_commit() -> None:
            raise CommitError("disk")

        harness.write_revisions(40)
        harness.store.compact(31)
        notified: list[str] = []
        monkeypatch.setattr(harness.backend, "commit", fail_commit)
        harness.runner.call_when_finished(lambda: notified.append("done"))
        async with asyncio.timeout(HANG_SECONDS):
            await harness.failed.wait()
        assert [str(error) for error in harness.failures] == ["disk"]
        assert notified == []
        harness.failures.clear()

    run_scenario(tmp_path, scenario)


def test_compaction_waits_for_the_events_of_a_large_delete(tmp_path: Path) -> None:
    async def scenario(harness: CompactionHarness) -> None:
        client = FakeWatchClient(harness.hub, 1, None)
        harness.delete_many_watched_keys(client, watches=2)
        harness.runner.before_delete = before_delete = AsyncMock()
        await asyncio.sleep(0.1)
        harness.hub.notify(*harness.store.take_changes())
        for _ in range(2):  # it waits for the hub, and then for the client
            await asyncio.sleep(0.1)
            before_delete.assert_not_called()
            client.read()
            harness.sync_watchers()
        assert harness.hub.event_total == 2 * MANY_KEYS
        await harness.wait_for_compactions()

    run_scenario(tmp_path, scenario)


@pytest.mark.parametrize("is_trickling", [False, True])
def test_compaction_stops_waiting_for_a_slow_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_trickling: bool
) -> None:
    async def scenario(harness: CompactionHarness) -> None:
        client = FakeWatchClient(harness.hub, 1, None)
        harness.delete_many_watched_keys(client, watches=200)
        harness.hub.notify(*harness.store.take_changes())
        finished = asyncio.ensure_future(harness.wait_for_compactions())
        responses = []
        while not finished.done():
            if is_trickling:
                responses += client.read()
            harness.sync_watchers()
            await asyncio.sleep(0.1)
        await finished
        while unread := client.read():
            responses += unread
            harness.sync_watchers()
        assert len(responses) == 200
        outcomes = {(len(response.events), response.compact_revision) for response in responses}
        assert outcomes == {(MANY_KEYS, 0), (0, harness.store.rev)}

    monkeypatch.setattr(compaction, "WATCH_CLIENT_WAIT_SECONDS", 0.3)
    run_scenario(tmp_path, scenario)


def test_compaction_stops_waiting_for_a_hub_that_is_stuck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(harness: CompactionHarness) -> None:
        harness.delete_many_watched_keys(FakeWatchClient(harness.hub, None, None), watches=1)
        harness.hub.notify(*harness.store.take_changes())
        await harness.wait_for_compactions()

    monkeypatch.setattr(compaction, "COMPACTION_WAIT_SECONDS", 0.1)
    run_scenario(tmp_path, scenario)
