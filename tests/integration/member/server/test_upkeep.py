"""What a member does beside its requests: compactions of its own, purging, warnings, failpoints."""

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
from kvorum.common import errors, failpoint
from kvorum.common.config import server as config_module
from kvorum.common.pb import etcdserverpb as pb
from kvorum.embed import Member
from kvorum.member.backend.derived import DerivedFile
from kvorum.member.server import reactions
from kvorum.member.server import server as server_module
from kvorum.member.server.disk.kernelsync import KernelSync
from kvorum.member.server.upkeep import indexing
from kvorum.member.wal.errors import WriteFailed
from tests.harness.embedded import config_of, ending, member_on, serving, status, story
from tests.harness.loops import until
from tests.harness.rpc import COMPACT, DEFRAGMENT, DELETE_RANGE, LEASE_GRANT, LEASE_TTL, PUT, RANGE
from tests.harness.streams import server_stream


@pytest.fixture(autouse=True)
def no_failpoints() -> Iterator[None]:
    yield
    failpoint.disable_all()


async def compacted(member: Member, at_least: int) -> int:
    """The compaction revision, once it has come so far."""
    store = member.server.state.store
    compact, event = store.compact, asyncio.Event()

    def noticed(revision: int) -> Any:
        job = compact(revision)
        if revision >= at_least:
            event.set()
        return job

    store.compact = noticed  # type: ignore[method-assign]
    if store.compact_rev < at_least:
        async with asyncio.timeout(10):
            await event.wait()
    return store.compact_rev


@story
@pytest.mark.interpreted_only
async def test_compaction_by_time(tmp_path: Path) -> None:
    settings = {"auto_compaction_mode": "periodic", "auto_compaction_retention": "200ms"}
    async with serving(tmp_path, **settings) as (member, client):
        for _ in range(50):
            await client.put(b"k")
        assert await compacted(member, 51) == 51


@story
async def test_snapshots_and_logs_are_purged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "PURGE_INTERVAL", 0.05)
    config = config_of(tmp_path, snapshot_count=10, backend_batch_interval=0.001, max_snapshots=2)
    async with member_on(config) as (member, client):
        files = member.server.upkeep.snapshots.files
        purged, purge = asyncio.Event(), files.purge

        def noticed(*args: Any) -> list[Path]:
            removed = purge(*args)
            if removed:
                loop.call_soon_threadsafe(purged.set)
            return removed

        loop = asyncio.get_running_loop()
        monkeypatch.setattr(files, "purge", noticed)
        async with asyncio.timeout(10):
            while not purged.is_set():
                await client.put(b"k")
        await until(lambda: len(files.files()) == 2)


@story
async def test_a_purge_continues_until_all_old_segments_are_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "PURGE_INTERVAL", 3600.0)
    async with serving(tmp_path, max_wals=1) as (member, _):
        directory = member.server.upkeep.snapshots.wal.directory
        needed = set(directory.glob("*.wal"))
        for name in "abc":
            (directory / f"0-{name}.wal").touch()  # sorted before the first real segment
        member.server._purge()
        await until(lambda: set(directory.glob("*.wal")) == needed)


@story
async def test_a_slow_apply_is_counted(tmp_path: Path) -> None:
    async with serving(tmp_path, warning_apply_duration=0.0) as (member, client):
        await client.put(b"k")
        assert member.telemetry.server.slow_applies.read() >= 1


def points() -> set[str]:
    """Every failpoint that there is in the code of a member."""
    source = Path(kvorum.__file__).parent
    found = set()
    for path in source.rglob("*.py"):
        if path.name != "failpoint.py":
            found |= failpoint.NAMES.intersection(re.findall(r'"(\w+)"', path.read_text()))
    return found


ELSEWHERE = {
    "beforeCheckpointInLeaseRenew": "the tests of leases",
    "defragOpenFileError": "the tests of maintenance",
    "defragdbFail": "the tests of the backend",
    "raftBeforeFollowerSend": "a cluster of several",
    "raftBeforeApplySnap": "a cluster of several",
    "raftAfterApplySnap": "a cluster of several",
    "applyBeforeOpenSnapshot": "a cluster of several",
    "applyAfterOpenSnapshot": "a cluster of several",
    "beforeLookupWhenForwardLeaseTimeToLive": "a cluster of several",
    "beforeServeHTTPLeaseRenew": "a cluster of several",
}


@story
@pytest.mark.interpreted_only
@pytest.mark.slow
async def test_every_failpoint_is_passed_and_none_stops_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A point that is never reached would make a test that uses it pass for nothing; one that
    sleeps on the loop would hold up everybody."""
    sleepers = set()
    sleep = time.sleep

    def watched(seconds: float) -> None:
        sleepers.add(threading.current_thread())
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", watched)
    expected = points() - ELSEWHERE.keys()
    assert len(expected) > 25
    assert expected <= failpoint.NAMES
    for name in expected:
        failpoint.enable(name, "sleep(1)")
    config = config_of(
        tmp_path, snapshot_count=10, backend_batch_interval=0.001, compaction_batch_limit=5
    )
    async with member_on(config) as (member, client):
        sleepers.clear()  # nobody was served yet
        watch = await client.stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"k")
        await watch.send(pb.WatchRequest(create_request=create).SerializeToString())
        await watch.recv()
        for _ in range(50):
            await client.put(b"k")
        await client.call(LEASE_GRANT, ID=5, TTL=60)
        await client.call(LEASE_TTL, ID=5)
        request = pb.RangeRequest(key=b"k").SerializeToString()
        await ending(await server_stream(client, "/etcdserverpb.KV/RangeStream", request))
        await client.call(COMPACT, revision=20, physical=True)
        await client.call(DEFRAGMENT)
        await member.server.state.backend.commit()
        watch.cancel()
        missed = {name for name in expected if not failpoint.status(name)[1]}
        slept = set(sleepers)  # what comes now is the end, which may block
    assert missed == set()
    assert slept
    assert threading.current_thread() not in slept


@story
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
async def test_a_sleep_delays_what_it_names_and_nobody_else(tmp_path: Path, name: str) -> None:
    async with serving(tmp_path) as (_, client):
        await client.put(b"k", b"old")
        failpoint.enable(name, "1*sleep(500)")
        put = asyncio.create_task(client.put(b"k", b"new"))
        while not failpoint.status(name)[1]:  # noqa: ASYNC110 - nobody is told
            await asyncio.sleep(0.001)
        found = await client.call(RANGE, key=b"k", serializable=True)
        assert not put.done()
        assert found.kvs[0].value == b"old"
        await put


# A log's disk that hangs


class LogDisk:
    """From when ``works`` is cleared until it is set again, no write of the log ends. The first
    that meets it sets ``hangs``."""

    def __init__(self) -> None:
        self.works, self.hangs = threading.Event(), threading.Event()
        self.works.set()

    def hit(self, name: str) -> None:
        if name == "raftBeforeSave" and not self.works.is_set():
            self.hangs.set()
            self.works.wait()


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[LogDisk]:
    disk = LogDisk()
    monkeypatch.setattr(failpoint, "hit", disk.hit)
    failpoint.enable("raftBeforeSave", "off")
    yield disk
    disk.works.set()


@story
async def test_a_member_whose_log_hangs_says_so(
    tmp_path: Path, disk: LogDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config_module, "REQUEST_BASE", 0.5)
    quick = {"heartbeat_interval": 10, "election_timeout": 50}
    async with serving(tmp_path, **quick) as (member, client):
        await client.put(b"k")
        disk.works.clear()
        put = asyncio.create_task(client.error(PUT, key=b"k"))
        await asyncio.to_thread(disk.hangs.wait)
        # The first checks begin before anybody could call the disk slow.
        for path in ("/health", "/readyz"):
            assert await asyncio.to_thread(http_status, member, path) == 503
        assert await put == status(errors.Timeout)
        assert await client.error(RANGE, key=b"k") == status(errors.Timeout)
        # What needs nobody's consent is served, and nobody should end this process.
        assert (await client.call(RANGE, key=b"k", serializable=True)).count == 1
        assert await asyncio.to_thread(http_status, member, "/livez") == 200
        disk.works.set()
        await client.put(b"k")
        # What had run out of time may have been in the log, or still before it.
        assert (await client.call(RANGE, key=b"k")).kvs[0].version in (2, 3)
        assert await asyncio.to_thread(http_status, member, "/readyz") == 200


def http_status(member: Member, path: str) -> int:
    try:
        with urlopen(member.client_url + path, timeout=20) as answer:
            return int(answer.status)
    except HTTPError as error:
        error.close()
        return error.code


@story
async def test_a_stop_does_not_wait_for_ever(
    tmp_path: Path, disk: LogDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "LAST_WRITES_SECONDS", 0.1)
    async with AsyncExitStack() as stack:
        _, client = await stack.enter_async_context(serving(tmp_path))
        disk.works.clear()
        put = asyncio.create_task(client.error(PUT, key=b"k"))
        await asyncio.to_thread(disk.hangs.wait)
        with pytest.raises(WriteFailed, match="not responding"):
            await stack.aclose()
        await put  # which failed, by this connection's end if not before


# Starts that meet a bad disk


@story
async def test_a_disk_that_fails_before_the_member_is_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = config_of(tmp_path, unsafe_no_fsync=False)
    async with member_on(config) as (_, client):
        await client.put(b"k")

    def broken(fd: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("kvorum.member.wal.log.sync_data", broken)
        patch.setattr(KernelSync, "open", lambda loop: None)  # the log's thread syncs
        for _ in range(2):
            with pytest.raises(WriteFailed, match="Input/output error"):
                await Member(config).start()
    async with member_on(config) as (_, client):
        assert (await client.call(RANGE, key=b"k")).count == 1


@story
async def test_a_start_defragments_if_it_is_worth_it(tmp_path: Path) -> None:
    config = config_of(tmp_path, bootstrap_defrag_threshold_megabytes=1)
    async with member_on(config) as (_, client):
        for number in range(30):
            await client.put(b"%d" % number, b"v" * 100_000)
        last = await client.put(b"last")
        await client.call(DELETE_RANGE, key=b"0", range_end=b"a")
        await client.call(COMPACT, revision=last + 1, physical=True)
    async with member_on(config) as (member, client):
        assert member.server.state.backend.size() < 1_000_000
        assert (await client.call(RANGE, key=b"last")).count == 1
        assert member.server.state.quota.ample


@pytest.mark.interpreted_only
@story
async def test_an_index_that_is_late_holds_nobody_up_for_good(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While too much waits for it, no entry is applied, and nothing is committed that would have it
    written."""
    monkeypatch.setattr(indexing, "WRITE_AT", 20)
    monkeypatch.setattr(reactions, "MAX_WAITING", 40)
    in_thread, is_first = DerivedFile.in_thread, [True]
    async with serving(tmp_path) as (member, client):
        raft, backend = member.server.consensus.raft, member.server.state.backend

        async def late(self: DerivedFile, work: Any) -> Any:
            while is_first and not (raft.crowded and not backend.uncommitted):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            is_first.clear()
            return await in_thread(self, work)

        monkeypatch.setattr(DerivedFile, "in_thread", late)
        await asyncio.gather(*(client.call(PUT, key=b"%d" % number) for number in range(500)))
