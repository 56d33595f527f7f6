"""Tests for the backups that a member takes automatically."""

from __future__ import annotations

import asyncio
import random
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pyrage
import pytest

from harness.async_runner import poll_until
from harness.embedded_member import async_test, make_member_config, run_member_with_config
from harness.grpc_client import COMPACT, LEASE_GRANT, LEASE_REVOKE, PUT, ROLE_ADD
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from kvorum._cli.ctl.command_definitions import ROOT_COMMAND
from kvorum._cli.framework.argparser import parse_command_line
from kvorum._cli.framework.runner import run_command
from kvorum._member.config import ConfigError, ServerConfig
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import OVER_QUOTA, NullCaller, Proposal
from kvorum._operations.backup import scheduler
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.config import BackupConfig
from kvorum._operations.backup.errors import ArchiveAccessError, BackupError, NoMatchingBackupError
from kvorum._operations.backup.increment_codec import ChangeBatch
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
)
from kvorum._operations.backup.protection import ProtectionFlags
from kvorum._operations.backup.restore_point import RestoreRequest, find_restore_point
from kvorum._operations.backup.scheduler import (
    BackupScheduler,
)
from kvorum._operations.backup.source import HistoryGapError, LastArchivedRevision
from kvorum._operations.backup.timelines import Timeline, group_into_timelines
from kvorum._operations.sidecar.backup import service
from kvorum._operations.sidecar.backup.member_source import MemberBackupSource
from kvorum._operations.sidecar.backup.service import MemberBackupService
from kvorum._operations.sidecar.insight.peer_client import PeerResult
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import insightpb
from kvorum.embed import Member
from tests.integration.operations.backup.archive_fixture import ArchiveFixture, generate_key
from tests.integration.operations.backup.random_writer import (
    RandomWriter,
    assert_revisions_restorable,
)

pytestmark = pytest.mark.realtime


@pytest.fixture(autouse=True)
def short_poll_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "POLL_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(scheduler, "CHECK_INTERVAL_SECONDS", 0.5)


async def get_backup_report(member: Member) -> insightpb.BackupReport:
    """Return the member's current backup report."""
    insight = await get_sidecar_insight(member)
    report: insightpb.BackupReport = insight.backups.build_report(
        await insight.context.fetch_status()
    )
    return report


async def wait_for_report(
    member: Member, condition: Callable[[insightpb.BackupReport], object]
) -> None:
    """Wait until the member's backup report satisfies `condition`."""
    while not condition(await get_backup_report(member)):  # noqa: ASYNC110 - no event to await
        await asyncio.sleep(0.005)


async def wait_for_backup(member: Member) -> None:
    """Wait until everything written before this call is in the archive."""
    revision, now = member.server.state.store.rev, time.time() * 1000
    # Only the time shows that changes of leases and users are included.
    await wait_for_report(
        member,
        lambda report: report.archived >= revision and report.full_name and report.newest > now,
    )


def make_backup_config(directory: Path) -> ServerConfig:
    return make_member_config(directory, backup_to=f"file://{directory}/archive")


@async_test
async def test_any_revision_since_first_full_backup_can_be_restored(tmp_path: Path) -> None:
    config, storage, writer = make_backup_config(tmp_path), ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 5)
        await wait_for_backup(member)
        first = writer.last_revision
        revoked_lease, live_lease = [(await client.call(LEASE_GRANT, TTL=500)).ID for _ in range(2)]
        await writer.write(client, 20, lease=revoked_lease)
        before_revoke = writer.last_revision
        await writer.revoke_lease(client, revoked_lease)
        await client.call(ROLE_ADD, name="reader")
        await writer.write(client, 1)
        await writer.write(client, 20, lease=live_lease)
        await wait_for_backup(member)
    # After a restart, backups continue in the same timeline.
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 20)
        await wait_for_backup(member)
        insight = await get_sidecar_insight(member)
        source = MemberBackupSource(insight.context, insight.authors)
        with pytest.raises(HistoryGapError, match="in the cluster differs"):
            await source.start_collecting(LastArchivedRevision(writer.last_revision, 5))
        with pytest.raises(HistoryGapError, match="was restored from a backup"):
            await source.start_collecting(LastArchivedRevision(writer.last_revision + 1, 5))
    revisions = [revision for revision in writer.states if revision >= first]
    await assert_revisions_restorable(
        storage, writer, *random.sample(revisions, 12), writer.last_revision
    )
    assert len({backup.timeline for backup in await storage.list_backups()}) == 1
    leases = [lease.to_bytes(8, "big") for lease in sorted((revoked_lease, live_lease))]
    assert (await storage.restore(str(before_revoke)))[2] == leases
    assert [(await storage.restore(at))[3] for at in (str(before_revoke), "")] == [[], [b"reader"]]
    assert (await storage.restore())[2] == [live_lease.to_bytes(8, "big")]


@async_test
async def test_revisions_compacted_during_archive_outage_are_backed_up(tmp_path: Path) -> None:
    config, storage, writer = make_backup_config(tmp_path), ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 5)
        await wait_for_backup(member)
        archived = writer.last_revision
        moved = tmp_path / "moved"
        storage.directory.rename(moved)
        storage.directory.write_text("not a directory")
        await writer.write(client, 20)
        await wait_for_report(member, lambda report: report.waiting > 0 and report.errors)
        # The autopilot must not rely on files that only this machine has.
        assert (await get_backup_report(member)).archived == archived
        await client.call(COMPACT, revision=writer.last_revision, physical=True)
        storage.directory.unlink()
        moved.rename(storage.directory)
        await wait_for_backup(member)
        assert (await get_backup_report(member)).archived == writer.last_revision
        # These operations are not retried until later, so their errors may remain.
        retried_later = ("test", "old backups", "listing", "check")
        errors = (await get_backup_report(member)).errors
        assert not [error for error in errors if not error.startswith(retried_later)]
    await assert_revisions_restorable(storage, writer, *list(writer.states)[5:])


@async_test
async def test_full_backup_after_compaction_of_an_idle_cluster_passes_its_test(
    tmp_path: Path,
) -> None:
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        await client.call(PUT, key=b"overwritten")
        revision = (await client.call(PUT, key=b"overwritten")).header.revision
        await wait_for_backup(member)
        await wait_for_report(member, lambda report: report.tested)
        before = await get_backup_report(member)
        await client.call(COMPACT, revision=revision, physical=True)
        backups = (await get_sidecar_insight(member)).backups
        backups.trigger(insightpb.BackupsRequest.FULL)
        await wait_for_report(member, lambda report: report.full_name != before.full_name)
        backups.trigger(insightpb.BackupsRequest.TEST)
        await wait_for_report(member, lambda report: report.errors or report.tested > before.tested)
        report = await get_backup_report(member)
        assert not report.errors
        assert not report.damage


@async_test
async def test_missing_directory_is_an_outage_and_not_a_loss(tmp_path: Path) -> None:
    storage = ArchiveFixture(tmp_path)
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, _):
        await wait_for_backup(member)
    archive, [backup, *_] = Archive(f"file://{storage.directory}"), await storage.list_backups()
    storage.directory.rename(tmp_path / "unmounted")
    for call in (
        archive.has_object(backup.name),
        archive.download(backup, tmp_path / "download"),
        anext(archive.list_object_pages(f"{backup.cluster:016x}")),
    ):
        with pytest.raises(ArchiveAccessError, match="does not exist"):
            await call


def has_error_metric(member: Member, value: int) -> bool:
    families = {family.name: family for family in member.server.telemetry.registry}
    errors = families.get("kvorum_backup_errors")
    return errors is not None and errors.with_labels().value == value


@async_test
async def test_failed_start_is_reported_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "POLL_INTERVAL_SECONDS", 0.05)
    create = Mock(wraps=MemberBackupService, side_effect=ConfigError("no directory"))
    monkeypatch.setattr(service, "MemberBackupService", create)
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, _):
        await poll_until(lambda: has_error_metric(member, 1))
        assert (await get_backup_report(member)).errors == ["start: no directory"]
        create.side_effect = None
        await wait_for_backup(member)
        await poll_until(lambda: has_error_metric(member, 0))


@async_test
async def test_error_is_reported_until_another_member_takes_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "POLL_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(Archive, "list_object_pages", Mock(side_effect=ArchiveAccessError("down")))
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, _):
        await poll_until(lambda: has_error_metric(member, 1))
        response = insightpb.BackupsResponse(reports=[insightpb.BackupReport(member=1)])
        query = AsyncMock(return_value=[PeerResult(Any, response)])
        monkeypatch.setattr((await get_sidecar_insight(member)).peers, "query_all_peers", query)
        # It is the other member's turn, but that member has not succeeded either.
        await poll_until(lambda: query.call_count > 3)
        assert (await get_backup_report(member)).errors == ["changes: down"]
        response.reports[0].taking = True
        await poll_until(lambda: has_error_metric(member, 0))


@async_test
async def test_gap_is_reported_and_triggers_full_backup(tmp_path: Path) -> None:
    config, storage, writer = make_backup_config(tmp_path), ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 5)
        await wait_for_backup(member)
    before = writer.last_revision
    async with run_member_with_config(make_member_config(tmp_path)) as (_, client):
        await writer.write(client, 9)
        await client.call(COMPACT, revision=writer.last_revision)
    lost = writer.last_revision - 1
    async with run_member_with_config(config) as (member, client):
        await wait_for_backup(member)
        await writer.write(client, 5)
        await wait_for_backup(member)
        events = [event.text for event in (await get_sidecar_insight(member)).events.events]
        assert any(text.startswith("Some changes were not backed up: revisions") for text in events)
    await assert_revisions_restorable(
        storage, writer, before, writer.last_revision - 1, writer.last_revision
    )
    with pytest.raises(NoMatchingBackupError):
        await storage.restore(str(lost))


@async_test
async def test_many_roles_do_not_date_backups_ahead(tmp_path: Path) -> None:
    """Each change of roles is uploaded at once, and none of them has a new revision."""
    storage, names = ArchiveFixture(tmp_path), [f"role-{number:02}" for number in range(20)]
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        await client.put(b"a")
        for name in names:
            await client.call(ROLE_ADD, name=name)
            await wait_for_backup(member)
    backups = await storage.list_backups()
    assert len(backups) > len(names)
    assert max(backup.time for backup in backups) <= time.time() + 1
    assert (await storage.restore())[3] == [name.encode() for name in names]


@async_test
async def test_lease_changes_keep_their_order_if_clock_is_set_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, storage, real_time = make_backup_config(tmp_path), ArchiveFixture(tmp_path), time.time
    async with run_member_with_config(config) as (member, client):
        await client.put(b"a")
        await wait_for_backup(member)
        lease = (await client.call(LEASE_GRANT, TTL=500)).ID
        await wait_for_backup(member)
    assert (await storage.restore())[2]
    monkeypatch.setattr(time, "time", lambda: real_time() - 600)

    def create_scheduler(*arguments: Any, **options: Any) -> BackupScheduler:
        return BackupScheduler(*arguments, **options | {"unix_time": time.time})

    monkeypatch.setattr(service, "BackupScheduler", create_scheduler)
    async with run_member_with_config(config) as (member, client):
        await client.call(LEASE_REVOKE, ID=lease)
        await wait_for_backup(member)
    assert not (await storage.restore())[2]


@async_test
async def test_newest_backup_is_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config, writer = make_backup_config(tmp_path), RandomWriter()
    threads = set()

    def group_and_record_thread(backups: list[BackupObject]) -> list[Timeline]:
        threads.add(threading.current_thread())
        return group_into_timelines(backups)

    monkeypatch.setattr(
        "kvorum._operations.backup.writer.group_into_timelines", group_and_record_thread
    )
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 30)
        await client.call(COMPACT, revision=writer.last_revision - 9)
        # Verification is repeated if the compaction happens after the backup but before the check.
        await wait_for_report(member, lambda report: report.HasField("tested") or report.damage)
        assert not (await get_backup_report(member)).damage
    # This work must run in another thread: grouping two days' worth of incremental backups would
    # block the event loop for 50 ms.
    assert threading.main_thread() not in threads


@pytest.mark.slow
@async_test
async def test_corrupt_backup_is_reported_and_replaced(tmp_path: Path) -> None:
    config, storage, writer = make_backup_config(tmp_path), ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 9)
        await wait_for_backup(member)
        insight = await get_sidecar_insight(member)
        [full] = storage.list_files(BackupObjectKind.FULL)
        full.write_bytes(b"")
        insight.backups.trigger(insightpb.BackupsRequest.TEST)
        # Check the events, because the report shows corruption only until the next verification.
        events = insight.events
        name = full.name[:40]
        await poll_until(lambda: any(name in event.text for event in events.events))
        await wait_for_report(
            member, lambda report: report.HasField("tested") and not report.damage
        )
        [summary] = (await insight.backups.list_archive()).timelines
        new, old = summary.fulls
        assert (summary.begun, new.damaged, old.damaged, old.tested) == (new.time, False, True, 0)
    await assert_revisions_restorable(storage, writer, writer.last_revision)


@pytest.mark.slow
@async_test
async def test_manual_backup_command_ignores_earlier_failure(tmp_path: Path) -> None:
    async with run_member_with_config(make_backup_config(tmp_path)) as (member, client):
        service = (await get_sidecar_insight(member)).backups
        assert isinstance(service, MemberBackupService)
        await client.put(b"a")
        await wait_for_report(member, lambda report: report.HasField("tested"))
        state = service._scheduler.state
        for command in (["backup", "test"], ["backup", "now"]):
            state.corruption = "it is damaged"
            state.errors = {"test": "it is damaged", "full backup": "the archive is full"}
            call = parse_command_line(ROOT_COMMAND, ["--endpoints", member.client_url, *command])
            assert await asyncio.to_thread(run_command, call) == 0


@pytest.mark.slow
@async_test
async def test_emptied_archive_is_reported_and_refilled(tmp_path: Path) -> None:
    """The loss is reported without waiting for the daily verification."""
    config, storage, writer = make_backup_config(tmp_path), ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 5)
        await wait_for_backup(member)
        shutil.rmtree(storage.directory)
        await writer.write(client, 5)
        await wait_for_report(
            member, lambda report: any(error.startswith("upload") for error in report.errors)
        )
        # The member must not recreate the directory, because it could be on a network share that is
        # not mounted.
        assert not storage.directory.exists()
        storage.directory.mkdir()
        # Check the events, because the report shows the problem only until the next backup.
        events = (await get_sidecar_insight(member)).events
        await poll_until(lambda: any("cannot be restored" in event.text for event in events.events))
        await wait_for_report(member, lambda report: not report.damage)
        await writer.write(client, 5)
        await wait_for_backup(member)
    await assert_revisions_restorable(storage, writer, writer.last_revision)
    assert [directory.stat().st_mode & 0o777 for directory in storage.directory.iterdir()] == [
        0o700
    ]


@async_test
async def test_member_continues_backups_until_another_takes_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member keeps taking backups until its successor has actually taken over, because the
    successor might be unable to reach the archive."""
    monkeypatch.setattr(service, "POLL_INTERVAL_SECONDS", 0.05)
    other = insightpb.BackupReport(member=1, rank=service.RANK_FOLLOWER)
    polls = []

    async def fake_query_peers(*_: object) -> list[PeerResult]:
        polls.append(other.taking)
        return [PeerResult(Any, insightpb.BackupsResponse(reports=[other]))]

    async with run_member_with_config(make_backup_config(tmp_path)) as (member, _):
        await wait_for_backup(member)
        monkeypatch.setattr(
            (await get_sidecar_insight(member)).peers, "query_all_peers", fake_query_peers
        )
        await poll_until(lambda: len(polls) > 2)
        assert (await get_backup_report(member)).taking
        other.taking = True
        await wait_for_report(member, lambda report: not report.taking)


@async_test
async def test_member_that_takes_over_replaces_corrupt_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One member detects a corrupt backup, but fails before it can replace it. The member that
    takes over must take a new full backup."""
    monkeypatch.setattr(service, "POLL_INTERVAL_SECONDS", 0.05)
    config, storage = make_backup_config(tmp_path), ArchiveFixture(tmp_path)
    async with run_member_with_config(config) as (member, _):
        await wait_for_backup(member)
    other = insightpb.BackupReport(member=1, rank=service.RANK_FOLLOWER, taking=True, damage="torn")

    async def fake_query_peers(*_: object) -> list[PeerResult]:
        return [PeerResult(Any, insightpb.BackupsResponse(reports=[other]))]

    async with run_member_with_config(config) as (member, _):
        monkeypatch.setattr(
            (await get_sidecar_insight(member)).peers, "query_all_peers", fake_query_peers
        )
        await wait_for_report(member, lambda report: report.damage and not report.taking)
        assert len(storage.list_files(BackupObjectKind.FULL)) == 1
        other.taking, other.rank = False, service.RANK_INELIGIBLE
        await poll_until(lambda: len(storage.list_files(BackupObjectKind.FULL)) == 2)


@async_test
async def test_backups_count_as_current_only_after_catching_up(tmp_path: Path) -> None:
    """Uploading only the first batch of a backlog must not mark the backups as current."""
    batches = asyncio.Queue[ChangeBatch]()
    source: Any = SimpleNamespace(
        cluster=1,
        flush_needed=asyncio.Event(),
        start_collecting=AsyncMock(),
        find_diverged=AsyncMock(return_value=set()),
        take_changes=batches.get,
        stop_collecting=Mock(),
        save_full_backup=AsyncMock(side_effect=lambda path: path.write_bytes(b"1")),
    )
    storage = ArchiveFixture(tmp_path)
    scheduler = BackupScheduler(
        source,
        storage.archive,
        ProtectionFlags(recipient=str(pyrage.x25519.Identity.generate().to_public())),
        directory=storage.work_dir,
        unix_time=time.time,
    )
    task = asyncio.create_task(scheduler.run())
    batches.put_nowait(ChangeBatch(1, 5, 0, [], has_more=True))
    await poll_until(
        lambda: storage.list_files(BackupObjectKind.CHANGES) and not scheduler.writer.spool.size
    )
    assert not scheduler.state.complete_until
    batches.put_nowait(ChangeBatch(5, 9, 0, []))
    await poll_until(lambda: scheduler.state.complete_until)
    task.cancel()
    await asyncio.wait((task,))


@async_test
async def test_leases_from_period_without_backups_are_restored(tmp_path: Path) -> None:
    config, storage, writer = make_backup_config(tmp_path), ArchiveFixture(tmp_path), RandomWriter()
    async with run_member_with_config(config) as (member, client):
        await writer.write(client, 5)
        await wait_for_backup(member)
    async with run_member_with_config(make_member_config(tmp_path)) as (_, client):
        lease = (await client.call(LEASE_GRANT, TTL=500)).ID
        await writer.write(client, 9, lease=lease)
        before_revoke = writer.last_revision
        await writer.revoke_lease(client, lease)
    async with run_member_with_config(config) as (member, _):
        await wait_for_backup(member)
    assert lease.to_bytes(8, "big") in (await storage.restore(str(before_revoke)))[2]


@async_test
async def test_source_collects_lease_and_auth_changes(tmp_path: Path) -> None:
    async with run_member_with_config(make_member_config(tmp_path)) as (member, client):
        insight = await get_sidecar_insight(member)
        source = MemberBackupSource(insight.context, insight.authors)
        await source.start_collecting(None)
        await source.take_changes()
        # Connect the source manually, because the sidecar creates one only if backups are enabled.
        observe, notify_source = insight.observe, source.on_server_report
        insight.observe = lambda report: (observe(report), notify_source(report))
        await get_sidecar_insight(member)
        await source.take_changes()
        # As in etcd, a grant that exceeds the quota is applied, but returns an error.
        grant = Proposal(0, "lease_grant", pb.LeaseGrantRequest(ID=7), NullCaller(), b"", 0.0)
        grant.outcome = OVER_QUOTA
        batch = AppliedBatch()
        batch.requests, batch.has_non_kv_changes, batch.revision = (
            [grant],
            True,
            member.server.state.store.rev,
        )
        member.server.reporter.on_applied(batch)
        assert [lease.id for lease in (await source.take_changes()).leases] == [7]
        # A batch records only the auth state that is current when the batch is collected, so every
        # auth change must trigger a flush.
        await client.call(ROLE_ADD, name="reader")
        await get_sidecar_insight(member)
        assert source.flush_needed.is_set()
        assert (await source.take_changes()).users_at
        source.stop_collecting()


@async_test
async def test_full_backup_fails_on_concurrent_compaction(tmp_path: Path) -> None:
    """The failure is caused by the cluster, so it must not be reported as an archive error."""
    writer = RandomWriter()
    async with run_member_with_config(make_member_config(tmp_path)) as (member, client):
        await writer.write(client, 9)
        await client.call(COMPACT, revision=writer.last_revision, physical=True)
        insight = await get_sidecar_insight(member)
        source = MemberBackupSource(insight.context, insight.authors)
        files: Any = insight.context.files
        # A revision that has been compacted.
        old: Any = SimpleNamespace(rev=writer.last_revision - 1)
        insight.context.files = SimpleNamespace(
            refresh=AsyncMock(), committed_revision=old.rev, open_view=files.open_view
        )
        with pytest.raises(BackupError, match="a compaction started at the same time") as raised:
            await source.save_full_backup(tmp_path / "full")
        assert not isinstance(raised.value, ArchiveAccessError)


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ({"backup_to": "backups"}, '--backup-to: "backups" is not a valid archive URL'),
        ({"backup_to": "file://backups"}, "use an absolute path"),
        ({"backup_to": "file:///proc/backups"}, "cannot create"),
        ({"backup_keep": "30daily"}, "specify how long to keep everything"),
        ({"backup_keep": "2 years"}, 'invalid rule "2years"'),
        ({"backup_recipient": "me"}, "not a valid age public key"),
    ],
)
def test_invalid_backup_settings_prevent_startup(
    tmp_path: Path, flags: dict[str, str], error: str
) -> None:
    config = make_member_config(tmp_path, **({"backup_to": f"file://{tmp_path}"} | flags))
    with pytest.raises(ConfigError, match=error):
        BackupConfig.from_server_config(config)


@async_test
async def test_new_key_starts_with_a_full_backup_and_remembers_the_old_one(tmp_path: Path) -> None:
    storage, writer, keys = (
        ArchiveFixture(tmp_path),
        RandomWriter(),
        [generate_key(), generate_key()],
    )
    for key in keys:
        (path := tmp_path / "signing.key").write_bytes(key.encode())
        config = replace(make_backup_config(tmp_path), backup_signing_key=str(path))
        async with run_member_with_config(config) as (member, client):
            await writer.write(client, 5)
            await wait_for_backup(member)
    old, new = (key.public_key for key in keys)
    with pytest.raises(BackupError, match=f"several keys.*{new} .*{old} "):
        await storage.restore()
    request = RestoreRequest(Caller.TOOL, [new])
    point = await find_restore_point([storage.archive], request, storage.work_dir)
    assert (point.revision, point.line.lineage.keys) == (writer.last_revision, (old,))
