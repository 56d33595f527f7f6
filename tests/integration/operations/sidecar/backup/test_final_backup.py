"""Tests for the upload of a member's last changes when it stops."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import async_test, run_member_with_config, wait_for_stream_end
from harness.grpc_client import LEASE_GRANT, LEASE_REVOKE, ROLE_ADD
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from harness.inprocess_socket_cluster import ThreeMemberCluster, run_three_member_cluster
from kvorum._hosting.assembly import member as member_module
from kvorum._member.config import ServerConfig
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.object_names import BackupObjectKind, format_time
from kvorum._operations.backup.scheduler import BackupScheduler
from kvorum._operations.backup.writer import BackupWriter
from kvorum._operations.sidecar.backup import member_source, service
from kvorum.embed import Member
from tests.integration.operations.backup.archive_fixture import ArchiveFixture
from tests.integration.operations.backup.random_writer import (
    RandomWriter,
    assert_revisions_restorable,
)
from tests.integration.operations.sidecar.backup.test_scheduler import make_backup_config

pytestmark = pytest.mark.realtime


@pytest.fixture(autouse=True)
def only_final_backups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep regular backups from saving what the stop must save, and let a slow machine finish."""
    monkeypatch.setattr(BackupScheduler, "_collect_changes_loop", AsyncMock())
    monkeypatch.setattr(BackupScheduler, "_run_when_due", AsyncMock())
    monkeypatch.setattr(member_module, "can_spawn_python", lambda: False)
    monkeypatch.setattr(member_module, "FINAL_BACKUP_SECONDS", 60)
    monkeypatch.setattr(service, "FINAL_POLL_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(service, "POLL_INTERVAL_SECONDS", 60)


async def get_service(member: Member) -> Any:
    backups: Any = (await get_sidecar_insight(member)).backups
    await poll_until(lambda: backups._writer._known_keys)
    return backups


async def roll_back_to_empty(config: ServerConfig) -> None:
    shutil.rmtree(config.member_dir, ignore_errors=True)
    async with run_member_with_config(replace(config, backup_to="")):
        pass


async def take_over_backups(member: Member) -> None:
    backups = (await get_service(member))._writer
    await backups.resume_or_start_timeline()
    await backups.spool_pending_changes()
    await backups.store_full_backup("full")
    await poll_until(lambda: not backups.spool.size)


@asynccontextmanager
async def run_cluster(directory: Path) -> AsyncIterator[ThreeMemberCluster]:
    """Run three members, of which a takes the backups."""
    settings = {"backup_to": f"file://{directory}/archive", "election_timeout": 1000}
    async with run_three_member_cluster(directory, **settings) as cluster:
        await take_over_backups(cluster.members["a"])
        for backups in [await get_service(member) for member in cluster.members.values()]:
            await backups._poll_members()
        yield cluster


@async_test
async def test_member_that_takes_the_backups_saves_keys_leases_and_roles(tmp_path: Path) -> None:
    storage, writer = ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        await client.call(LEASE_GRANT, ID=1, TTL=500)
        await take_over_backups(member)
        await writer.write(client, 9)
        await client.call(LEASE_REVOKE, ID=1)
        await client.call(LEASE_GRANT, ID=2, TTL=500)
        await client.call(ROLE_ADD, name="reader")
    await assert_revisions_restorable(storage, writer, *writer.states)
    assert (await storage.restore())[2:] == ([(2).to_bytes(8)], [b"reader"])


@async_test
async def test_stops_before_any_regular_backup_share_one_full_backup(tmp_path: Path) -> None:
    storage, writer = ArchiveFixture(tmp_path), RandomWriter()
    for _ in range(3):
        async with run_member_with_config(make_backup_config(tmp_path)) as (_, client):
            await writer.write(client, 5)
        await assert_revisions_restorable(storage, writer, writer.last_revision)
    assert len(storage.list_files(BackupObjectKind.FULL)) == 1


@async_test
async def test_time_before_stop_of_idle_member_can_be_restored(tmp_path: Path) -> None:
    storage = ArchiveFixture(tmp_path)
    for _ in range(3):
        async with run_member_with_config(make_backup_config(tmp_path)):
            pass
    first = min(backup.time for backup in await storage.list_backups())
    assert (await storage.restore(format_time(first)))[0] == 1


@async_test
async def test_earlier_history_with_higher_revisions_does_not_count_as_saved(
    tmp_path: Path,
) -> None:
    config, storage = make_backup_config(tmp_path), ArchiveFixture(tmp_path)
    async with run_member_with_config(config) as (_, client):
        await RandomWriter().write(client, 9)
    await roll_back_to_empty(config)
    writer = RandomWriter()
    async with run_member_with_config(config) as (member, client):
        (await get_sidecar_insight(member)).context.started_at += 60
        await writer.write(client, 3)
    with pytest.raises(BackupError, match=r"several lines of history.*, revision 4\)"):
        await storage.restore()


@async_test
async def test_stop_refills_emptied_archive(tmp_path: Path) -> None:
    storage, writer = ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        await take_over_backups(member)
        await writer.write(client, 5)
        shutil.rmtree(next(storage.directory.iterdir()))
    await assert_revisions_restorable(storage, writer, writer.last_revision)


@pytest.mark.slow
@pytest.mark.parametrize("groups", [["abc"], ["a", "b", "c"], ["c", "b", "a"]], ids="-".join)
@async_test
async def test_stops_under_traffic_lose_nothing(
    tmp_path: Path, groups: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    acknowledged, messages = set[bytes](), list[str]()

    async def write(name: str) -> None:
        for number in count():
            with suppress(Exception):
                await cluster.clients[name].put(key := f"{name}{number}".encode())
                acknowledged.add(key)
            await asyncio.sleep(0.005)

    async with run_cluster(tmp_path) as cluster:
        # A large archive could not be listed in time.
        monkeypatch.setattr(BackupWriter, "list_timelines", AsyncMock(side_effect=OSError))
        for member in cluster.members.values():
            member.on_unsaved_changes = messages.append
        writers = [asyncio.create_task(write(name)) for name in "abc"]
        for names in groups:
            if len(cluster.members) > 1:
                goal = len(acknowledged) + 20
                await poll_until(lambda goal=goal: len(acknowledged) > goal)
            await asyncio.gather(*map(cluster.stop, names))
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
    assert not messages
    assert acknowledged <= (await ArchiveFixture(tmp_path).restore())[1].keys()


@pytest.mark.slow
@async_test
async def test_uncommitted_write_is_not_uploaded(tmp_path: Path) -> None:
    async with run_cluster(tmp_path) as cluster:
        leader = cluster.leader_name()
        inbox = cluster.members[leader].server.consensus.raft.inbox
        await cluster.clients[leader].put(b"committed")
        for name in cluster.members.keys() - {leader}:
            cluster.members[name].server.consensus.raft.stop()
        before = inbox.last_term_and_index
        put = asyncio.create_task(cluster.clients[leader].put(b"only in the log"))
        await poll_until(lambda: inbox.last_term_and_index > before)
        await cluster.stop(leader)
        await asyncio.gather(put, return_exceptions=True)
        assert list((await ArchiveFixture(tmp_path).restore())[1]) == [b"committed"]


@pytest.mark.slow
@async_test
async def test_member_that_is_behind_does_not_undo_leases_and_roles(tmp_path: Path) -> None:
    async with run_cluster(tmp_path) as cluster:
        leader = cluster.leader_name()
        behind = "b" if leader == "c" else "c"
        await cluster.clients[leader].put(b"key")
        await cluster.wait_for_same_applied_index()
        cluster.members[behind].server.consensus.raft.stop()
        await cluster.clients["a"].call(LEASE_GRANT, ID=1, TTL=500)
        await cluster.clients["a"].call(ROLE_ADD, name="reader")
        await cluster.stop(behind, "a")
        assert (await ArchiveFixture(tmp_path).restore())[2:] == ([(1).to_bytes(8)], [b"reader"])


@pytest.mark.slow
@async_test
async def test_clients_do_not_wait_for_the_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_hanging, may_continue = asyncio.Event(), asyncio.Event()
    upload = Archive.upload_and_verify

    async def hang(*arguments: Any) -> Any:
        is_hanging.set()
        await may_continue.wait()
        return await upload(*arguments)

    async with run_cluster(tmp_path) as cluster:
        leader, follower = cluster.leader_name(), cluster.follower_name()
        watch = await cluster.clients[leader].open_stream("/etcdserverpb.Watch/Watch")
        await cluster.clients[leader].put(b"before")
        monkeypatch.setattr(Archive, "upload_and_verify", hang)
        stop = asyncio.create_task(cluster.stop(leader))
        await is_hanging.wait()
        try:
            assert cluster.leader_name() != leader
            await cluster.clients[follower].put(b"during")
            await wait_for_stream_end(watch)
            assert not stop.done()
        finally:
            may_continue.set()
            await stop


@pytest.mark.slow
@async_test
async def test_hanging_archive_ends_with_the_unsaved_revisions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, messages = RandomWriter(), list[str]()
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        member.on_unsaved_changes = messages.append
        await writer.write(client, 4)
        await take_over_backups(member)
        await writer.write(client, 3)
        monkeypatch.setattr(member_module, "FINAL_BACKUP_SECONDS", 2)
        monkeypatch.setattr(Archive, "upload_and_verify", lambda *_: asyncio.Event().wait())
    assert "revisions 6 to 8: the upload did not finish in time" in messages[0]


@async_test
async def test_role_that_is_added_during_a_large_batch_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        await take_over_backups(member)
        backups = await get_service(member)
        await RandomWriter().write(client, 3)
        await client.call(ROLE_ADD, name="reader")
        monkeypatch.setattr(member_source, "READ_BATCH_BYTES", 1)
        await backups._writer.spool_pending_changes()
    assert (await ArchiveFixture(tmp_path).restore())[3] == [b"reader"]
