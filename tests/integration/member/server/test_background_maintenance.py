"""Tests for a member's background work: auto-compaction, purging, warnings and failpoints."""

from __future__ import annotations

import asyncio
import re
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import kvorum
from harness.async_runner import poll_until
from harness.embedded_member import (
    async_test,
    make_member_config,
    run_embedded_member,
    run_member_with_config,
    to_grpc_status,
    wait_for_stream_end,
)
from harness.grpc_client import (
    COMPACT,
    DEFRAGMENT,
    DELETE_RANGE,
    LEASE_GRANT,
    LEASE_TTL,
    PUT,
    RANGE,
)
from harness.grpc_streams import open_server_stream
from harness.polling import HANG_SECONDS
from kvorum._common import errors, failpoint
from kvorum._member.backend import committer
from kvorum._member.backend.derived_index_file import KeyIndexFile
from kvorum._member.config import server_config as config_module
from kvorum._member.server import event_dispatcher
from kvorum._member.server import server as server_module
from kvorum._member.server.disk.aio_fsync import AioFileSyncer
from kvorum._member.server.maintenance import index_flush
from kvorum._member.wal.errors import WALWriteError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime


@pytest.fixture(autouse=True)
def failpoint_cleanup() -> Iterator[None]:
    yield
    failpoint.disable_all()


async def wait_for_compaction(member: Member, min_revision: int) -> int:
    """Wait until the compact revision reaches `min_revision`, and return it."""
    store = member.server.state.store
    compact, event = store.compact, asyncio.Event()

    def compact_and_notify(revision: int) -> Any:
        job = compact(revision)
        if revision >= min_revision:
            event.set()
        return job

    store.compact = compact_and_notify
    if store.compact_rev < min_revision:
        async with asyncio.timeout(HANG_SECONDS):
            await event.wait()
    return store.compact_rev


@async_test
@pytest.mark.interpreted_only
async def test_periodic_auto_compaction_reaches_latest_revision(tmp_path: Path) -> None:
    settings = {"auto_compaction_mode": "periodic", "auto_compaction_retention": "200ms"}
    async with run_embedded_member(tmp_path, **settings) as (member, client):
        for _ in range(50):
            await client.put(b"k")
        assert await wait_for_compaction(member, 51) == 51


@async_test
async def test_old_snapshots_are_purged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "PURGE_INTERVAL_SECONDS", 0.05)
    config = make_member_config(
        tmp_path, snapshot_count=10, backend_batch_interval=0.001, max_snapshots=2
    )
    async with run_member_with_config(config) as (member, client):
        files = member.server.maintenance.snapshots.files
        purged, purge = asyncio.Event(), files.purge

        def purge_and_notify(*args: Any) -> list[Path]:
            removed = purge(*args)
            if removed:
                loop.call_soon_threadsafe(purged.set)
            return removed

        loop = asyncio.get_running_loop()
        monkeypatch.setattr(files, "purge", purge_and_notify)
        async with asyncio.timeout(HANG_SECONDS):
            while not purged.is_set():
                await client.put(b"k")
        await poll_until(lambda: len(files.list_files()) == 2)


@async_test
async def test_purge_continues_until_all_old_segments_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "PURGE_INTERVAL_SECONDS", 3600.0)
    async with run_embedded_member(tmp_path, max_wals=1) as (member, _):
        directory = member.server.maintenance.snapshots.wal.directory
        needed = set(directory.glob("*.wal"))
        for name in "abc":
            (directory / f"0-{name}.wal").touch()  # these names sort before all real segments
        member.server.purge_old_files()
        await poll_until(lambda: set(directory.glob("*.wal")) == needed)


@async_test
async def test_slow_apply_is_counted(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, warning_apply_duration=0.0) as (member, client):
        await client.put(b"k")
        assert member.telemetry.server.slow_applies.read() >= 1


def find_failpoint_names() -> set[str]:
    """Return the names of all failpoints that appear in the source code."""
    source = Path(kvorum.__file__).parent
    names = set()
    for path in source.rglob("*.py"):
        if path.name != "failpoint.py":
            names |= failpoint.NAMES.intersection(re.findall(r'"(\w+)"', path.read_text()))
    return names


FAILPOINTS_TESTED_ELSEWHERE = {
    "beforeCheckpointInLeaseRenew": "lease tests",
    "defragOpenFileError": "maintenance tests",
    "defragdbFail": "backend tests",
    "raftBeforeFollowerSend": "multi-member tests",
    "raftBeforeSaveSnap": "multi-member tests",
    "raftAfterSaveSnap": "multi-member tests",
    "raftAfterWALRelease": "multi-member tests",
    "raftBeforeApplySnap": "multi-member tests",
    "raftAfterApplySnap": "multi-member tests",
    "snapDBRenameBeforeDirSync": "snapshot installation tests",
    "snapDBDirSyncError": "snapshot installation tests",
    "applyBeforeOpenSnapshot": "multi-member tests",
    "applyAfterOpenSnapshot": "multi-member tests",
    "beforeLookupWhenForwardLeaseTimeToLive": "multi-member tests",
    "beforeServeHTTPLeaseRenew": "multi-member tests",
}


@async_test
@pytest.mark.interpreted_only
@pytest.mark.slow
async def test_every_failpoint_is_hit_without_blocking_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every failpoint must be reachable, or the tests that use it would pass without testing
    anything. Failpoints must also not sleep on the event loop, because that would block all
    clients."""
    sleeping_threads = set()
    sleep = time.sleep

    def record_and_sleep(seconds: float) -> None:
        sleeping_threads.add(threading.current_thread())
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", record_and_sleep)
    expected = find_failpoint_names() - FAILPOINTS_TESTED_ELSEWHERE.keys()
    assert len(expected) > 25
    assert expected <= failpoint.NAMES
    for name in expected:
        failpoint.enable(name, "sleep(1)")
    config = make_member_config(
        tmp_path, snapshot_count=10, backend_batch_interval=0.001, compaction_batch_limit=5
    )
    async with run_member_with_config(config) as (member, client):
        # Ignore sleeps during startup, when there are no clients to block.
        sleeping_threads.clear()
        watch = await client.open_stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"k")
        await watch.send(pb.WatchRequest(create_request=create).SerializeToString())
        await watch.recv()
        for _ in range(50):
            await client.put(b"k")
        await client.call(LEASE_GRANT, ID=5, TTL=60)
        await client.call(LEASE_TTL, ID=5)
        request = pb.RangeRequest(key=b"k").SerializeToString()
        await wait_for_stream_end(
            await open_server_stream(client, "/etcdserverpb.KV/RangeStream", request)
        )
        await client.call(COMPACT, revision=20, physical=True)
        await client.call(DEFRAGMENT)
        await member.server.state.backend.commit()
        watch.cancel()
        missed = {name for name in expected if not failpoint.get_failpoint_status(name)[1]}
        # Copy the set now, because failpoints are allowed to block the event loop during shutdown.
        slept = set(sleeping_threads)
    assert missed == set()
    assert slept
    assert threading.current_thread() not in slept


@async_test
@pytest.mark.parametrize(
    "name",
    [
        "raftBeforeLeaderSend",
        "raftBeforeSave",
        "walAfterSync",
        "raftBeforeAdvance",
        "beforeApplyOneEntryNormal",
    ],
)
@pytest.mark.slow
async def test_sleep_failpoint_delays_write_but_not_serializable_read(
    tmp_path: Path, name: str
) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await client.put(b"k", b"old")
        failpoint.enable(name, "1*sleep(500)")
        put = asyncio.create_task(client.put(b"k", b"new"))
        while not failpoint.get_failpoint_status(name)[1]:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.001)
        response = await client.call(RANGE, key=b"k", serializable=True)
        assert not put.done()
        assert response.kvs[0].value == b"old"
        await put


# Stalled WAL disk


class StallingWalDisk:
    """Blocks WAL writes while `healthy` is cleared. The first blocked write sets `stalled`."""

    def __init__(self) -> None:
        self.healthy, self.stalled = threading.Event(), threading.Event()
        self.healthy.set()

    def hit(self, name: str) -> None:
        if name == "raftBeforeSave" and not self.healthy.is_set():
            self.stalled.set()
            self.healthy.wait()


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[StallingWalDisk]:
    disk = StallingWalDisk()
    monkeypatch.setattr(failpoint, "hit", disk.hit)
    failpoint.enable("raftBeforeSave", "sleep(0)")  # moves the writes to the thread
    yield disk
    disk.healthy.set()


@async_test
async def test_member_with_stalled_wal_reports_unhealthy(
    tmp_path: Path, disk: StallingWalDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config_module, "BASE_REQUEST_TIMEOUT_SECONDS", 0.5)
    settings = {"heartbeat_interval": 10, "election_timeout": 50}
    async with run_embedded_member(tmp_path, **settings) as (member, client):
        await client.put(b"k")
        disk.healthy.clear()
        put = asyncio.create_task(client.expect_error(PUT, key=b"k"))
        await asyncio.to_thread(disk.stalled.wait)
        # The first health checks start before the member has had time to detect the slow disk.
        for path in ("/health", "/readyz"):
            assert await asyncio.to_thread(get_http_status, member, path) == 503
        assert await put == to_grpc_status(errors.Timeout)
        assert await client.expect_error(RANGE, key=b"k") == to_grpc_status(errors.Timeout)
        # Reads that need no consensus still work, and the liveness probe must not cause a restart.
        assert (await client.call(RANGE, key=b"k", serializable=True)).count == 1
        assert await asyncio.to_thread(get_http_status, member, "/livez") == 200
        disk.healthy.set()
        await client.put(b"k")
        # The put that timed out may or may not have reached the log.
        assert (await client.call(RANGE, key=b"k")).kvs[0].version in (2, 3)
        assert await asyncio.to_thread(get_http_status, member, "/readyz") == 200


def get_http_status(member: Member, path: str) -> int:
    try:
        with urlopen(member.client_url + path, timeout=HANG_SECONDS) as response:
            return int(response.status)
    except HTTPError as error:
        error.close()
        return error.code


@async_test
async def test_stop_times_out_on_stalled_wal(
    tmp_path: Path, disk: StallingWalDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "WAL_DRAIN_TIMEOUT_SECONDS", 0.1)
    async with AsyncExitStack() as stack:
        _, client = await stack.enter_async_context(run_embedded_member(tmp_path))
        disk.healthy.clear()
        put = asyncio.create_task(client.expect_error(PUT, key=b"k"))
        await asyncio.to_thread(disk.stalled.wait)
        with pytest.raises(WALWriteError, match="not responding"):
            await stack.aclose()
        await put  # If the put has not failed already, it fails when the connection closes.


# Disk problems at startup


@async_test
async def test_disk_error_during_startup_fails_start_without_data_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_member_config(tmp_path, unsafe_no_fsync=False)
    async with run_member_with_config(config) as (_, client):
        await client.put(b"k")

    def fail_sync(fd: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("kvorum._member.wal.log.sync_data", fail_sync)
        # Disable kernel AIO, so that the sync runs in the WAL thread.
        patch.setattr(AioFileSyncer, "open_if_supported", lambda loop: None)
        for _ in range(2):
            with pytest.raises(WALWriteError, match="Input/output error"):
                await Member(config).start()
    async with run_member_with_config(config) as (_, client):
        assert (await client.call(RANGE, key=b"k")).count == 1


@async_test
async def test_startup_defragments_above_threshold(tmp_path: Path) -> None:
    config = make_member_config(tmp_path, bootstrap_defrag_threshold_megabytes=1)
    async with run_member_with_config(config) as (_, client):
        for number in range(30):
            await client.put(b"%d" % number, b"v" * 100_000)
        last = await client.put(b"last")
        await client.call(DELETE_RANGE, key=b"0", range_end=b"a")
        await client.call(COMPACT, revision=last + 1, physical=True)
    async with run_member_with_config(config) as (member, client):
        assert member.server.state.backend.size() < 1_000_000
        assert (await client.call(RANGE, key=b"last")).count == 1
        assert member.server.state.quota.has_headroom


@pytest.mark.interpreted_only
@async_test
async def test_slow_index_flush_does_not_deadlock_apply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member stops applying entries while too many index changes are waiting to be flushed. No
    database commits happen during that pause, so the next flush must start without a commit to
    trigger it."""
    monkeypatch.setattr(index_flush, "FLUSH_THRESHOLD_CHANGES", 20)
    monkeypatch.setattr(event_dispatcher, "MAX_UNFLUSHED_CHANGES", 40)
    in_thread, is_first = KeyIndexFile.run_in_thread, [True]
    async with run_embedded_member(tmp_path) as (member, client):
        raft, backend = member.server.consensus.raft, member.server.state.backend

        async def run_after_apply_pauses(self: KeyIndexFile, work: Any) -> Any:
            while is_first and (not raft.applying.is_paused or backend.uncommitted_bytes):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            is_first.clear()
            return await in_thread(self, work)

        monkeypatch.setattr(KeyIndexFile, "run_in_thread", run_after_apply_pauses)
        await asyncio.gather(*(client.call(PUT, key=b"%d" % number) for number in range(500)))


@async_test
async def test_few_large_values_are_enough_to_write_the_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a start would have to read gigabytes of them."""
    monkeypatch.setattr(index_flush, "FLUSH_THRESHOLD_BYTES", 50_000)
    for _ in range(2):  # what a start has read counts, too
        async with run_embedded_member(tmp_path) as (member, client):
            store = member.server.state.store
            assert store.index.disk is None
            await client.call(PUT, key=b"key", value=bytes(30_000))
            await store.backend.commit()
            if store.rev == 3:
                await poll_until(lambda store=store: store.index.disk is not None)
                assert store.index_manager.unflushed_bytes == 0


@pytest.mark.interpreted_only
@async_test
async def test_write_after_large_delete_does_not_wait_for_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The delete alone exceeds the limit of the index. Starting a flush is enough to continue."""
    monkeypatch.setattr(index_flush, "FLUSH_THRESHOLD_CHANGES", 40)
    monkeypatch.setattr(event_dispatcher, "MAX_UNFLUSHED_CHANGES", 40)
    may_commit, write_commit = threading.Event(), committer._write_commit

    def write_when_allowed(*args: Any) -> Any:
        may_commit.wait()
        return write_commit(*args)

    async with run_embedded_member(tmp_path) as (member, client):
        await asyncio.gather(*(client.call(PUT, key=b"%d" % number) for number in range(30)))
        await member.server.state.backend.commit()
        monkeypatch.setattr(committer, "_write_commit", write_when_allowed)
        try:
            await client.call(DELETE_RANGE, key=b"0", range_end=b"a")
            await client.call(PUT, key=b"next")
            assert member.server.state.store.index.frozen_changes > 40
        finally:
            may_commit.set()
