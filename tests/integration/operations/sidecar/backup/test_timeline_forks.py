"""Members record a rollback, but none of the other reasons for a new timeline."""

from __future__ import annotations

import asyncio
import re
import shutil
from pathlib import Path

import pytest

from harness.embedded_member import async_test, run_member_with_config
from harness.grpc_client import COMPACT, TXN
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from kvorum._hosting.provisioning.archive_restore import RestoreSource, plan_restore
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.object_names import BackupObjectKind
from tests.integration.operations.backup.archive_fixture import ArchiveFixture, choose
from tests.integration.operations.sidecar.backup.test_final_backup import (
    get_service,
    only_final_backups,  # noqa: F401
    roll_back_to_empty,
    run_cluster,
    take_over_backups,
)
from tests.integration.operations.sidecar.backup.test_scheduler import make_backup_config

pytestmark = pytest.mark.realtime


def count_timelines(directory: Path) -> int:
    return len(list(directory.glob("archive/*/*/full")))


async def plan_revision(directory: Path) -> int:
    source = RestoreSource(Caller.UP, ArchiveFixture(directory).archive.url, "", ())
    plan = await asyncio.to_thread(plan_restore, source, str(directory))
    assert plan is not None
    return plan.revision


@pytest.mark.parametrize("takes_over", [True, False], ids=["running", "stopping"])
@pytest.mark.parametrize(("writes", "keeps_copy"), [(2, True), (9, True), (0, False)])
@async_test
async def test_rollback_needs_one_choice(
    tmp_path: Path, takes_over: bool, writes: int, keeps_copy: bool
) -> None:
    config = make_backup_config(tmp_path)
    data = Path(config.data_dir, "member")

    async def run(key: bytes, count: int) -> int:
        async with run_member_with_config(config) as (member, client):
            for _ in range(count):
                await client.put(key)
            if takes_over:
                await take_over_backups(member)
            return int(member.server.state.store.rev)

    await run(b"shared", 1)
    shutil.copytree(data, tmp_path / "copy")
    original = await run(b"original", 5)
    shutil.move(data, tmp_path / "original")
    (tmp_path / "copy").rename(data)
    copy = await run(b"copy", writes)
    with pytest.raises(SetupError, match="several lines of history") as raised:
        await plan_revision(tmp_path)
    pattern = rf"revision {copy if keeps_copy else original}\), run .*? choose (\w+)/(\S+)"
    [(cluster, timeline)] = re.findall(pattern, str(raised.value))
    await asyncio.to_thread(choose, [ArchiveFixture(tmp_path).archive], int(cluster, 16), timeline)
    if not keeps_copy:
        # The copy's timeline is newer, and also matches the original's data.
        shutil.rmtree(data)
        (tmp_path / "original").rename(data)
    assert await run(b"later", 1) == await plan_revision(tmp_path)


@async_test
async def test_rollback_that_overtakes_an_idle_timeline_is_a_fork(tmp_path: Path) -> None:
    """The timeline's changes have no revisions, because the write came before its first backup."""
    config = make_backup_config(tmp_path)
    for key, count in (b"original", 1), (b"other", 3):
        await roll_back_to_empty(config)
        async with run_member_with_config(config) as (member, client):
            for _ in range(count):
                await client.put(key)
            await take_over_backups(member)
    with pytest.raises(SetupError, match="several lines of history"):
        await plan_revision(tmp_path)


@async_test
async def test_gap_with_partly_compacted_revision_is_no_fork(tmp_path: Path) -> None:
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        await take_over_backups(member)
        puts = [{"request_put": {"key": key}} for key in (b"first", b"second")]
        await client.call(TXN, success=puts)
        await take_over_backups(member)
        (await get_service(member))._source.stop_collecting()
        for _ in range(3):
            await client.put(b"first")
        await client.call(COMPACT, revision=5, physical=True)
        await take_over_backups(member)
    assert count_timelines(tmp_path) == 2
    assert await plan_revision(tmp_path) == 5


@pytest.mark.slow
@pytest.mark.parametrize(("start_delay", "is_fork"), [(30, False), (3600, True)])
@async_test
async def test_stopping_follower_tells_lag_from_rollback(
    tmp_path: Path, start_delay: int, is_fork: bool
) -> None:
    async with run_cluster(tmp_path) as cluster:
        name = "b" if cluster.leader_name() == "c" else "c"
        behind = cluster.members[name]
        behind.server.consensus.raft.stop()
        (await get_sidecar_insight(behind)).context.started_at += start_delay
        await cluster.clients["a"].put(b"key")
        await take_over_backups(cluster.members["a"])
        # Without a usable full backup, the follower starts a timeline.
        for path in ArchiveFixture(tmp_path).list_files(BackupObjectKind.FULL):
            path.unlink()
        await cluster.stop(name)
        await (await get_service(cluster.members["a"]))._writer.store_full_backup("full")
    assert count_timelines(tmp_path) == 2
    if is_fork:
        with pytest.raises(SetupError, match="several lines of history"):
            await plan_revision(tmp_path)
    else:
        assert await plan_revision(tmp_path) == 2
