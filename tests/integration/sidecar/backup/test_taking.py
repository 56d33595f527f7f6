"""A member takes its own backups."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.commands.tools.ctl.commands import TOOL
from kvorum.commands.tools.options import parse
from kvorum.commands.tools.program import run_command
from kvorum.common.config import ConfigError, ServerConfig
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import insightpb
from kvorum.embed import Member
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.proposer import OVER_QUOTA, Ignored, Proposal
from kvorum.sidecar.backup import running, taking
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.errors import ArchiveError, BackupError, NotCovered
from kvorum.sidecar.backup.increment import Taken
from kvorum.sidecar.backup.listing import look
from kvorum.sidecar.backup.member import MemberSource
from kvorum.sidecar.backup.names import Backup, BackupKind, new_timeline
from kvorum.sidecar.backup.running import BackupSetup, MemberBackups
from kvorum.sidecar.backup.signing import SigningKey
from kvorum.sidecar.backup.taking import BackupPlan, Backups, Missed, TimelineEnd
from kvorum.sidecar.backup.timelines import Timeline, timelines
from kvorum.sidecar.insight.others import Heard
from tests.harness.embedded import config_of, member_on, story
from tests.harness.loops import until
from tests.harness.observing import insight_of
from tests.harness.rpc import COMPACT, LEASE_GRANT, ROLE_ADD
from tests.integration.sidecar.backup.kept import Kept
from tests.integration.sidecar.backup.writing import Writer, check


@pytest.fixture(autouse=True)
def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(taking, "EVERY", 0.05)


async def report_of(member: Member) -> insightpb.BackupReport:
    """How the backups are now."""
    insight = await insight_of(member)
    report: insightpb.BackupReport = insight.backups.report(await insight.known.status())
    return report


async def when(member: Member, true: Callable[[insightpb.BackupReport], object]) -> None:
    """Wait until the report says something."""
    while not true(await report_of(member)):  # noqa: ASYNC110 - nobody tells when it changes
        await asyncio.sleep(0.005)


async def backed_up(member: Member) -> None:
    """Wait until all that was written before this call is in the archive."""
    now = time.time() * 1000
    await when(member, lambda report: report.newest > now and report.HasField("full"))


def settings(folder: Path) -> ServerConfig:
    return config_of(folder, backup_to=f"file://{folder}/archive")


@story
async def test_every_revision_from_the_first_full_backup_on(tmp_path: Path) -> None:
    config, kept, writer = settings(tmp_path), Kept(tmp_path), Writer()
    async with member_on(config) as (member, client):
        await writer.write(client, 5)
        await backed_up(member)
        first = writer.last
        ended, held = [(await client.call(LEASE_GRANT, TTL=500)).ID for _ in range(2)]
        await writer.write(client, 20, lease=ended)
        between = writer.last
        await writer.revoke(client, ended)
        await client.call(ROLE_ADD, name="reader")
        await writer.write(client, 1)
        await writer.write(client, 20, lease=held)
        await backed_up(member)
    # The next run goes on in the same timeline.
    async with member_on(config) as (member, client):
        await writer.write(client, 20)
        await backed_up(member)
        insight = await insight_of(member)
        source = MemberSource(insight.known, insight.writers)
        with pytest.raises(Missed, match="in the cluster differs"):
            await source.follow(TimelineEnd(writer.last, 5))
        with pytest.raises(Missed, match="was restored from a backup"):
            await source.follow(TimelineEnd(writer.last + 1, 5))
    later = [revision for revision in writer.seen if revision >= first]
    await check(kept, writer, *random.sample(later, 12), writer.last)
    assert len({backup.timeline for backup in await kept.listed()}) == 1
    leases = [lease.to_bytes(8, "big") for lease in sorted((ended, held))]
    assert (await kept.found(str(between)))[2] == leases
    assert [(await kept.found(at))[3] for at in (str(between), "")] == [[], [b"reader"]]
    assert (await kept.found())[2] == [held.to_bytes(8, "big")]


@story
async def test_what_is_compacted_while_the_archive_is_down(tmp_path: Path) -> None:
    config, kept, writer = settings(tmp_path), Kept(tmp_path), Writer()
    async with member_on(config) as (member, client):
        await writer.write(client, 5)
        await backed_up(member)
        aside = tmp_path / "aside"
        kept.folder.rename(aside)
        kept.folder.write_text("no folder")
        await writer.write(client, 20)
        await when(member, lambda report: report.waiting > 0 and report.errors)
        await client.call(COMPACT, revision=writer.last, physical=True)
        kept.folder.unlink()
        aside.rename(kept.folder)
        await backed_up(member)
        # Tests and tidying up are only tried again later.
        later = ("test", "old backups")
        errors = (await report_of(member)).errors
        assert not [error for error in errors if not error.startswith(later)]
    await check(kept, writer, *list(writer.seen)[5:])


@story
async def test_a_gap_is_announced_and_a_full_backup_follows(tmp_path: Path) -> None:
    config, kept, writer = settings(tmp_path), Kept(tmp_path), Writer()
    async with member_on(config) as (member, client):
        await writer.write(client, 5)
        await backed_up(member)
    before = writer.last
    async with member_on(config_of(tmp_path)) as (_, client):
        await writer.write(client, 9)
        await client.call(COMPACT, revision=writer.last)
    lost = writer.last - 1
    async with member_on(config) as (member, client):
        await backed_up(member)
        await writer.write(client, 5)
        await backed_up(member)
        events = [event.text for event in (await insight_of(member)).events.events]
        assert any(text.startswith("Some changes were not backed up: revisions") for text in events)
    await check(kept, writer, before, writer.last - 1, writer.last)
    with pytest.raises(NotCovered):
        await kept.found(str(lost))


@story
async def test_the_newest_backup_is_read_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, writer = settings(tmp_path), Writer()
    threads = set()

    def sorted_out(backups: list[Backup]) -> list[Timeline]:
        threads.add(threading.current_thread())
        return timelines(backups)

    monkeypatch.setattr(taking, "timelines", sorted_out)
    async with member_on(config) as (member, client):
        await writer.write(client, 30)
        await client.call(COMPACT, revision=writer.last - 9)
        # If the compaction came between the archive and the test, the test is made again.
        await when(member, lambda report: report.HasField("tested") or report.damage)
        assert not (await report_of(member)).damage
    # Two days of changes would hold up the event loop for 50 ms.
    assert threading.main_thread() not in threads


@pytest.mark.slow
@story
async def test_a_damaged_backup_is_named_and_another_one_follows(tmp_path: Path) -> None:
    config, kept, writer = settings(tmp_path), Kept(tmp_path), Writer()
    async with member_on(config) as (member, client):
        await writer.write(client, 9)
        await backed_up(member)
        insight = await insight_of(member)
        [full] = kept.objects(BackupKind.FULL)
        full.write_bytes(b"")
        insight.backups.want(insightpb.BackupsRequest.TEST)
        # The report has the damage only until the next backup is tested, which may be soon.
        events = insight.events
        name = full.name[:40]
        await until(lambda: any(name in event.text for event in events.events))
        await when(member, lambda report: report.HasField("tested") and not report.damage)
        # If both had the same time, nobody could say which one is newer.
        times = {path.name.split("-")[1] for path in kept.objects(BackupKind.FULL)}
        assert len(times) == len(kept.objects(BackupKind.FULL)) == 2
        [listed] = (await insight.backups.contents()).timelines
        new, old = listed.fulls
        assert (listed.begun, new.damaged, old.damaged, old.tested) == (new.time, False, True, 0)
    await check(kept, writer, writer.last)


@pytest.mark.slow
@story
async def test_a_wish_is_not_answered_by_an_earlier_failure(tmp_path: Path) -> None:
    async with member_on(settings(tmp_path)) as (member, client):
        work = (await insight_of(member)).backups
        assert isinstance(work, MemberBackups)
        await client.put(b"a")
        await when(member, lambda report: report.HasField("tested"))
        state = work._backups.state
        for command in (["backup", "test"], ["backup", "now"]):
            state.damage = "it is damaged"
            state.errors = {"test": "it is damaged", "full backup": "the archive is full"}
            call = parse(TOOL, ["--endpoints", member.client_url, *command])
            assert await asyncio.to_thread(run_command, call) == 0


@pytest.mark.slow
@story
async def test_an_archive_that_somebody_has_emptied(tmp_path: Path) -> None:
    """It is told at once, and not by the next daily test; and soon there is a backup again."""
    config, kept, writer = settings(tmp_path), Kept(tmp_path), Writer()
    async with member_on(config) as (member, client):
        await writer.write(client, 5)
        await backed_up(member)
        shutil.rmtree(kept.folder)
        await writer.write(client, 5)
        await when(member, lambda report: any("cannot be written" in one for one in report.errors))
        assert not kept.folder.exists()  # a share that is not mounted
        kept.folder.mkdir()
        # The report has it only until there is another backup, which may be soon.
        events = (await insight_of(member)).events
        await until(lambda: any("cannot be restored" in event.text for event in events.events))
        await when(member, lambda report: not report.damage)
        await writer.write(client, 5)
        await backed_up(member)
    await check(kept, writer, writer.last)
    assert [folder.stat().st_mode & 0o777 for folder in kept.folder.iterdir()] == [0o700]


@story
async def test_who_takes_backups_goes_on_until_another_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other one may not find the archive."""
    monkeypatch.setattr(running, "EVERY", 0.05)
    other = insightpb.BackupReport(member=1, rank=running.FOLLOWER)
    asked = []

    async def ask(*_: object) -> list[Heard]:
        asked.append(other.taking)
        return [Heard(Any, insightpb.BackupsResponse(reports=[other]))]

    async with member_on(settings(tmp_path)) as (member, _):
        await backed_up(member)
        monkeypatch.setattr((await insight_of(member)).others, "ask", ask)
        await until(lambda: len(asked) > 2)
        assert (await report_of(member)).taking
        other.taking = True
        await when(member, lambda report: not report.taking)


@story
async def test_who_takes_over_replaces_a_damaged_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member that has found the damage is lost before it took another full backup."""
    monkeypatch.setattr(running, "EVERY", 0.05)
    config, kept = settings(tmp_path), Kept(tmp_path)
    async with member_on(config) as (member, _):
        await backed_up(member)
    other = insightpb.BackupReport(member=1, rank=running.FOLLOWER, taking=True, damage="torn")

    async def ask(*_: object) -> list[Heard]:
        return [Heard(Any, insightpb.BackupsResponse(reports=[other]))]

    async with member_on(config) as (member, _):
        monkeypatch.setattr((await insight_of(member)).others, "ask", ask)
        await when(member, lambda report: report.damage and not report.taking)
        assert len(kept.objects(BackupKind.FULL)) == 1
        other.taking, other.rank = False, running.UNABLE
        await until(lambda: len(kept.objects(BackupKind.FULL)) == 2)


@story
async def test_backups_are_fresh_when_all_is_caught_up(tmp_path: Path) -> None:
    """And not with the first part of what was written long ago."""
    parts = asyncio.Queue[Taken]()
    source: Any = SimpleNamespace(
        cluster=1,
        pressing=asyncio.Event(),
        follow=AsyncMock(),
        take=parts.get,
        rest=Mock(),
        save=AsyncMock(side_effect=BackupError),
    )
    kept = Kept(tmp_path)
    backups = Backups(source, kept.archive, BackupPlan(), folder=kept.work, unix_time=time.time)
    running = asyncio.create_task(backups.run())
    parts.put_nowait(Taken(1, 5, 0, [], more=True))
    await until(lambda: kept.objects(BackupKind.CHANGES) and not backups.state.waiting)
    assert not backups.state.newest
    parts.put_nowait(Taken(5, 9, 0, []))
    await until(lambda: backups.state.newest)
    running.cancel()
    await asyncio.wait((running,))


def test_changes_are_on_disk_before_they_get_their_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A power cut would leave an empty file, which no archive takes."""
    order: list[str] = []
    fsync, replace = os.fsync, os.replace

    def noted_fsync(fd: int) -> None:
        order.append("fsync " + Path(os.readlink(f"/proc/self/fd/{fd}")).name)
        fsync(fd)

    def noted_replace(source: Path, target: Path) -> None:
        order.append(f"rename {source.name}")
        replace(source, target)

    monkeypatch.setattr(os, "fsync", noted_fsync)
    monkeypatch.setattr(os, "replace", noted_replace)
    archive = Archive(f"file://{tmp_path}/archive", make=True)
    source: Any = SimpleNamespace(cluster=1)
    backups = Backups(source, archive, BackupPlan(), folder=tmp_path, unix_time=time.time)
    backup = Backup(1, new_timeline(5), BackupKind.CHANGES, 7, 5, 6).named()
    backups._write_file(backup, Taken(6, 7, 0, []))
    assert order == ["fsync changes", "rename changes", f"fsync {tmp_path.name}"]


@story
async def test_leases_of_keys_from_a_time_without_backups(tmp_path: Path) -> None:
    config, kept, writer = settings(tmp_path), Kept(tmp_path), Writer()
    async with member_on(config) as (member, client):
        await writer.write(client, 5)
        await backed_up(member)
    async with member_on(config_of(tmp_path)) as (_, client):
        lease = (await client.call(LEASE_GRANT, TTL=500)).ID
        await writer.write(client, 9, lease=lease)
        between = writer.last
        await writer.revoke(client, lease)
    async with member_on(config) as (member, _):
        await backed_up(member)
    assert lease.to_bytes(8, "big") in (await kept.found(str(between)))[2]


@story
async def test_what_is_gathered_besides_keys(tmp_path: Path) -> None:
    async with member_on(config_of(tmp_path)) as (member, client):
        insight = await insight_of(member)
        source = MemberSource(insight.known, insight.writers)
        await source.follow(None)
        await source.take()
        # The sidecar has a source of its own only if there are backups.
        observe, told = insight.observe, source.observe
        insight.observe = lambda report: (observe(report), told(report))  # type: ignore[method-assign]
        await insight_of(member)
        await source.take()
        # As in etcd, such a lease is granted, and the answer an error.
        grant = Proposal(0, "lease_grant", pb.LeaseGrantRequest(ID=7), Ignored(), b"", 0.0)
        grant.outcome = OVER_QUOTA
        batch = Applied()
        batch.requests, batch.news, batch.revision = [grant], True, member.server.state.store.rev
        member.server.reporter.applied(batch)
        assert [lease.id for lease in (await source.take()).leases] == [7]
        # Users are saved as they are when changes are taken, so that has to be soon.
        await client.call(ROLE_ADD, name="reader")
        await insight_of(member)
        assert source.pressing.is_set()
        assert (await source.take()).users_at
        source.rest()


@story
async def test_a_full_backup_that_a_compaction_has_overtaken(tmp_path: Path) -> None:
    """It is the cluster that has changed: the archive has nothing to do with it."""
    writer = Writer()
    async with member_on(config_of(tmp_path)) as (member, client):
        await writer.write(client, 9)
        await client.call(COMPACT, revision=writer.last, physical=True)
        insight = await insight_of(member)
        source = MemberSource(insight.known, insight.writers)
        files: Any = insight.known.files
        old: Any = SimpleNamespace(rev=writer.last - 1)  # as it was before
        insight.known.files = SimpleNamespace(
            refresh=AsyncMock(), committed=old.rev, view=files.view
        )
        with pytest.raises(BackupError, match="a compaction started at the same time") as raised:
            await source.save(tmp_path / "full")
        assert not isinstance(raised.value, ArchiveError)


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
def test_wrong_settings_end_the_start(tmp_path: Path, flags: dict[str, str], error: str) -> None:
    config = config_of(tmp_path, **({"backup_to": f"file://{tmp_path}"} | flags))
    with pytest.raises(ConfigError, match=error):
        BackupSetup.read(config)


@story
async def test_a_key_outside_the_cluster_takes_over_from_the_members_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And each member vouches for the keys of the others, so that any key is enough for all."""
    monkeypatch.setattr(running, "EVERY", 0.05)
    config, kept, writer = settings(tmp_path), Kept(tmp_path), Writer()
    async with member_on(config) as (member, client):
        await writer.write(client, 5)
        await backed_up(member)
        first = (await report_of(member)).signing_key
    shared, other = (SigningKey.open(tmp_path / name) for name in ("shared.key", "other.key"))
    heard = insightpb.BackupReport(member=1, rank=running.UNABLE, signing_key=other.public)
    damaged = insightpb.BackupReport(member=2, rank=running.UNABLE, signing_key="../no key")

    async def ask(*_: object) -> list[Heard]:
        return [Heard(Any, insightpb.BackupsResponse(reports=[heard, damaged]))]

    config = config_of(
        tmp_path, backup_to=config.backup_to, backup_signing_key=str(tmp_path / "shared.key")
    )
    async with member_on(config) as (member, client):
        monkeypatch.setattr((await insight_of(member)).others, "ask", ask)
        await writer.write(client, 5)
        await backed_up(member)
        await until(lambda: list(kept.folder.glob(f"*/keys/{other.public}-*")))
    listing = await look(Archive(config.backup_to, signed_by=[first]))
    assert listing.keys == {first, shared.public, other.public}
    assert {one.signer for one in listing.signed} == {first[:16], shared.public[:16]}
    assert not listing.unsigned
    await check(kept, writer, writer.last)
