"""Tests for backing up a real etcd through its Snapshot and Watch APIs."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import MemberClient, async_test
from harness.grpc_client import COMPACT, LEASE_GRANT
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory, MemberProcess
from kvorum._cli.ctl.async_helpers import ClusterConnections
from kvorum._member.mvcc.revision import main_revision
from kvorum._operations.backup import client_source, scheduler
from kvorum._operations.backup.client_source import ClientBackupSource
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.protection import ProtectionFlags
from kvorum._operations.backup.scheduler import BackupScheduler
from kvorum._operations.backup.source import LastArchivedRevision
from kvorum._wire.net.urls import parse_url
from kvorum.client.rpc_methods import TIME_TO_LIVE
from kvorum.client.settings import ClientSettings
from tests.integration.operations.backup.archive_fixture import ArchiveFixture
from tests.integration.operations.backup.random_writer import (
    RandomWriter,
    assert_revisions_restorable,
)


@pytest.fixture
def etcd(etcd37_binary: Path, members: MemberFactory) -> MemberProcess:
    return members(etcd37_binary, flags=FAST_ELECTION_FLAGS).start()


def create_client(etcd: MemberProcess) -> MemberClient:
    config: Any = SimpleNamespace(listen_client_urls=[SimpleNamespace(port=etcd.client_port)])
    return MemberClient(config)


@asynccontextmanager
async def open_backup_source(etcd: MemberProcess) -> AsyncIterator[ClientBackupSource]:
    connections = ClusterConnections(ClientSettings((parse_url(f"http://{etcd.endpoint}"),)))
    source = await ClientBackupSource.connect(connections.transport, connections.view, time.time)
    try:
        yield source
    finally:
        source.stop_collecting()
        await connections.transport.close()


@asynccontextmanager
async def run_backups(
    etcd: MemberProcess, storage: ArchiveFixture
) -> AsyncIterator[BackupScheduler]:
    """Take backups in the background, like `kvorumctl backup run`."""
    async with open_backup_source(etcd) as source:
        directory = storage.work_dir / "waiting"
        backups = BackupScheduler(
            source,
            storage.archive,
            ProtectionFlags(retention=""),
            directory=directory,
            unix_time=time.time,
        )
        task = asyncio.create_task(backups.run())
        try:
            yield backups
        finally:
            task.cancel()
            await asyncio.wait((task,))


async def wait_for_backup(backups: BackupScheduler) -> None:
    now = time.time()
    await poll_until(lambda: backups.state.complete_until > now and backups.writer.chain.full)


@async_test
async def test_any_etcd_revision_can_be_restored(
    etcd: MemberProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "POLL_INTERVAL_SECONDS", 0.05)
    storage, writer = ArchiveFixture(tmp_path), RandomWriter()
    client = create_client(etcd)
    await writer.write(client, 5)
    async with run_backups(etcd, storage) as backups:
        await wait_for_backup(backups)
        first = writer.last_revision
        lease_id = (await client.call(LEASE_GRANT, TTL=500)).ID
        await writer.write(client, 30, lease=lease_id)
        await wait_for_backup(backups)
        await poll_until(lambda: backups.state.last_verified_at or backups.state.corruption)
        assert not backups.state.corruption
    # The next run resumes at the end of the archive, because etcd still has the later revisions.
    await writer.write(client, 10)
    async with run_backups(etcd, storage) as backups:
        await wait_for_backup(backups)
    assert len({backup.timeline for backup in await storage.list_backups()}) == 1
    revisions = [revision for revision in writer.states if revision >= first]
    await assert_revisions_restorable(
        storage, writer, *random.sample(revisions, 9), writer.last_revision
    )
    assert (await storage.restore())[2] == [lease_id.to_bytes(8, "big")]
    # A compaction removes revisions that have not been backed up, so the next run starts a new
    # timeline.
    await writer.write(client, 5)
    await client.call(COMPACT, revision=writer.last_revision)
    await writer.write(client, 5)
    async with run_backups(etcd, storage) as backups:
        await wait_for_backup(backups)
    assert len({backup.timeline for backup in await storage.list_backups()}) == 2
    await assert_revisions_restorable(storage, writer, writer.last_revision)
    await client.close()


@pytest.mark.parametrize(
    ("limits", "delay_seconds"),
    [
        ({"FLUSH_THRESHOLD_BYTES": 300_000, "MAX_PENDING_BYTES": 400_000}, 0),
        ({"PROGRESS_TIMEOUT_SECONDS": 5.0}, 0.5),
    ],
)
@async_test
async def test_source_catches_up_on_large_backlog(
    etcd: MemberProcess,
    monkeypatch: pytest.MonkeyPatch,
    limits: dict[str, Any],
    delay_seconds: float,
) -> None:
    """The source catches up even if the backlog of changes exceeds the memory limit, or takes
    longer than the timeout to arrive.

    etcd sends 1,000 revisions per response. In the timeout case, the test delays each response, so
    that the total time exceeds the timeout no matter how fast etcd is.
    """
    read = client_source.WatchStream.read

    async def read_with_delay(changes: Any) -> Any:
        await asyncio.sleep(delay_seconds)
        return await read(changes)

    monkeypatch.setattr(client_source.WatchStream, "read", read_with_delay)
    for name, value in limits.items():
        monkeypatch.setattr(client_source, name, value)
    client = create_client(etcd)
    async with open_backup_source(etcd) as source:
        await source.start_collecting(None)
        batch = await source.take_changes()
        source.stop_collecting()
        count = 15_000
        for _ in range(count // 500):
            await asyncio.gather(*(client.put(b"k", bytes(50)) for _ in range(500)))
        await source.start_collecting(LastArchivedRevision(batch.last, batch.revision_crc))
        batches = [await source.take_changes()]
        while batches[-1].has_more:
            batches.append(await source.take_changes())
    revisions = [
        main_revision(item[0])
        for later_batch in batches
        for items in later_batch.records
        for item in items
    ]
    assert revisions == list(range(batch.last + 1, batch.last + 1 + count))
    await client.close()


@async_test
async def test_retried_batch_includes_its_leases(
    etcd: MemberProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key that is restored without its lease would never expire."""
    client = create_client(etcd)
    async with open_backup_source(etcd) as source:
        await source.start_collecting(None)
        before = await source.take_changes()
        lease_id = (await client.call(LEASE_GRANT, TTL=500)).ID
        await client.put(b"a", b"b", lease=lease_id)

        real_call = source._send_request

        async def fail_ttl_requests(method: Any, request: Any) -> Any:
            if method is TIME_TO_LIVE:
                raise BackupError("no response")
            return await real_call(method, request)

        with monkeypatch.context() as patched:
            patched.setattr(source, "_send_request", fail_ttl_requests)
            with pytest.raises(BackupError, match="no response"):
                await source.take_changes()
        # The second pass simulates a batch that was collected but never saved to disk.
        for _ in range(2):
            await source.start_collecting(LastArchivedRevision(before.last, before.revision_crc))
            assert [lease.id for lease in (await source.take_changes()).leases] == [lease_id]
    await client.close()
