"""Backs up a changing cluster to a hostile store, with the real scheduler, and restores it.

- Whatever ``backup list`` offers can be restored exactly. A restore of the newest state never
  returns less than the surviving objects show, and both kinds of restore agree.
- Soon after the faults stop, the newest state can be restored again. A loss is reported meanwhile.
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import secrets
from collections import Counter
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from kvorum.backup import scheduler, upload, verify
from kvorum.backup.archive import Archive
from kvorum.backup.archive_summary import summarize_timelines
from kvorum.backup.errors import BackupError
from kvorum.backup.lineage import Lineage
from kvorum.backup.lineage_records import choose_cluster, sign_lineages_again
from kvorum.backup.listing import list_backups
from kvorum.backup.object_names import BackupObject, BackupObjectKind, parse_object_name
from kvorum.backup.record_renewal import RecordRenewal
from kvorum.backup.restore_point import RestorePointFinder
from kvorum.backup.scheduler import BackupScheduler
from kvorum.backup.signing import SigningKey
from kvorum.cli.framework import backup_archives
from kvorum.member.backend import Bucket
from kvorum.member.mvcc.offline_reader import read_live_records
from kvorum.provisioning.archive_restore import plan_restore
from kvorum.provisioning.errors import SetupError
from kvorum.sidecar.backup import member_source
from tests.integration.backup.archive_fixture import open_reader
from tests.integration.backup.hostile_store import FAULTS, HostileStore, VirtualTimeLoop
from tests.integration.backup.model_cluster import (
    CLUSTER,
    URL,
    ModelCluster,
    ModelMember,
    write_full_backup,
)

STEPS: Final = 25
NOTICE_SECONDS: Final = 150
"""How long a member may take to report a lost object."""
RECOVERY_SECONDS: Final = 1500
"""After many failures, a member waits for ten minutes before it tries a full backup again."""
SPECIFIC_ERROR: Final = re.compile(
    r"[0-9a-f]{16}/\w+[-/]|they end at revision|the full backup is missing|several lines of history"
    r"|there are no backups|no backup in this archive is signed"
)
T = TypeVar("T")


def run_in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Run code that has its own event loop. The virtual clock stands still meanwhile."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


class InlineWorker:
    def __init__(self, **_: object) -> None:
        pass

    async def call_and_close(self, job: Callable[..., T], *arguments: Any) -> T:
        return run_in_thread(job, *arguments)


class Restored(NamedTuple):
    timeline: str
    revision: int
    records: dict[bytes, bytes]
    auth_revision: int


class Run:
    def __init__(self, loop: VirtualTimeLoop, rng: random.Random, directory: Path) -> None:
        self.loop, self.rng, self.directory = loop, rng, directory
        self.store = HostileStore(loop, rng)
        self.cluster = ModelCluster(loop, directory, rng.choice((1, 3, 3)), rng.choice(("", "1h")))
        self.lines = [self.cluster.database]
        self.volumes = self.cluster.database.copy()
        self.secrets: list[SigningKey] = []
        self.abandoned = set[str]()
        """The timelines that the operator has decided against."""
        self.has_lost_users = self.has_lost_records = self.has_lost_key = False
        """Whether an object that nothing else shows has vanished."""
        if rng.random() < 0.4:
            self._create_secret()

    async def run(self) -> None:
        for member in self.cluster.members:
            member.start()
        steps = {
            self.write: 10,
            self.change_users: 3,
            self.compact: 2,
            self.change_leader: 2,
            self.restart: 3,
            self.replace_member: 2,
            self.change_secret: 1,
            self.roll_back: 1,
            self.choose_running_line: 1,
            self.change_faults: 4,
            self.lose_object: 3,
            self.lose_object_without_repair: 1,
            self.lose_newest_key: 1,
            self.expire_by_age: 1,
            self.expire_all_but_newest: 1,
        }
        try:
            for step in self.rng.choices(list(steps), list(steps.values()), k=STEPS):
                print(f"{self.loop.time():7.1f} {step.__name__}")
                await step()
                await asyncio.sleep(self.rng.choice((0, 1, 6, 6, 20, 70)))
                if self.rng.random() < 0.4:
                    self.check_restores()
            await self.recover()
            await self.check_idle_requests()
        finally:
            for member in self.cluster.members:
                await member.stop(is_planned=False)

    # The cluster

    async def write(self) -> None:
        for _ in range(self.rng.randrange(1, 8)):
            value = self.rng.randbytes(9) if self.rng.random() < 0.8 else None
            self.cluster.database.write(b"k%d" % self.rng.randrange(6), value)
            await asyncio.sleep(self.rng.choice((0, 0, 3)))
        if self.rng.random() < 0.2:
            self.volumes = self.cluster.database.copy()

    async def change_users(self) -> None:
        self.cluster.database.auth_revision += 1
        for member in self.cluster.members:
            member.observe_auth_change()

    async def compact(self) -> None:
        await self.write()
        database = self.cluster.database
        database.compact(max(1, database.rev - self.rng.choice((0, 0, 5))))

    async def change_leader(self) -> None:
        self.rng.shuffle(self.cluster.members)

    async def restart(self) -> None:
        member = self.rng.choice(self.cluster.members)
        await member.stop(is_planned=self.rng.random() < 0.5)
        if len(self.cluster.members) > 1:
            await self.write()
        member.start()

    async def replace_member(self) -> None:
        if len(self.cluster.members) > 1:
            member = self.rng.choice(self.cluster.members)
            await member.stop(is_planned=self.rng.random() < 0.5)
            self.cluster.replace(member).start()

    def _create_secret(self) -> None:
        self.secrets.append(
            SigningKey(Ed25519PrivateKey.from_private_bytes(self.rng.randbytes(32)))
        )
        self.cluster.secret_file = self.directory / f"secret{len(self.secrets)}"
        self.cluster.secret_file.write_bytes(self.secrets[-1].encode())

    async def change_secret(self) -> None:
        if not self.secrets:
            return
        self._create_secret()
        self._operate(lambda: sign_lineages_again(Archive(URL), self.secrets))
        for member in self.cluster.members:
            await member.stop(is_planned=True)
            member.start()
            await self.write()

    async def roll_back(self) -> None:
        # A rollback that overtakes its original, or meets a lost record, is not always detected.
        if self.has_lost_key:
            return
        await self.recover()
        for member in self.cluster.members:
            await member.stop(is_planned=False)
        self.cluster.database = self.volumes.copy()
        self.lines.append(self.cluster.database)
        for member in self.cluster.members:
            member.start()
        await asyncio.sleep(20)

    # The store

    async def change_faults(self) -> None:
        self.store.faults = set(self.rng.sample(FAULTS, self.rng.choice((0, 1, 1, 2))))
        print("       ", self.store.faults)

    async def lose_object(self) -> None:
        objects = self.store.objects
        for name in self.rng.sample(list(objects)[-12:], min(1, len(objects))):
            data, time = objects[name]
            if self.rng.random() < 0.5:
                self._delete([name])
            else:
                objects[name] = objects[name]._replace(data=data[: self.rng.choice((0, -1))])
            print(f"        {name[:150]}, from {time:.1f}, exists: {name in objects}")

    def _delete(self, names: list[str]) -> None:
        for name in names:
            del self.store.objects[name]
            backup = parse_object_name(name)
            self.has_lost_records |= backup is None
            self.has_lost_users |= backup is not None and backup.after == backup.last

    async def lose_object_without_repair(self) -> None:
        await self.recover()
        self.store.refused_directory = "full"
        full = self._find_newest_full()
        chain = [
            one
            for one in self._list_data_backups()
            if one.timeline == full.timeline and one.sequence >= full.sequence
            if one.signer == full.signer or not self.secrets  # members ignore a former secret
            # Another member's object must have been listed once, to be missed.
            if one == full or self.store.objects[one.name].time < self.loop.unix_time() - 65
        ]
        # After a lost response, there are two copies, and a restore needs only one.
        sequences = Counter(one.sequence for one in self._list_data_backups())
        name = self.rng.choice(
            [one for one in chain if sequences[one.sequence] == 1] or [full]
        ).name
        if self.rng.random() < 0.5:
            self._delete([name])
        else:
            self.store.objects[name] = self.store.objects[name]._replace(data=b"")
        await asyncio.sleep(NOTICE_SECONDS)
        assert any(report.damage for report in self._list_reports()), f"{name} is not missed"
        self.store.refused_directory = "none"

    async def lose_newest_key(self) -> None:
        if len(self.lines) > 1:
            return  # see `roll_back`
        for newest in sorted(self._list_data_backups(), key=lambda one: one.sequence)[-1:]:
            self._delete([name for name in self.store.objects if f"/keys/{newest.signer}" in name])
            self.has_lost_key = True
            self.check_restores()

    async def expire_by_age(self) -> None:
        self._expire(self.loop.unix_time() - self.rng.uniform(0, 600))

    def _expire(self, time: float) -> None:
        self._delete([name for name, one in self.store.objects.items() if one.time < time])

    async def expire_all_but_newest(self) -> None:
        """A rule that keeps the newest full backup loses nothing that a restore needs."""
        await self.recover()
        await asyncio.sleep(NOTICE_SECONDS)  # a fault may have interrupted the renewal of records
        all_keys = [self._get_keys()] + [[one.signing_key] for one in self._list_reports()]
        before = [self._restore(keys) for keys in all_keys]
        lost = self.has_lost_records
        self._expire(self._find_newest_full().sequence / 1000 - 0.001)
        self.has_lost_records = lost
        for keys, expected in zip(all_keys, before, strict=True):
            assert isinstance(expected, str) or self._restore(keys) == expected, keys

    # The operator

    def _operate(self, command: Callable[[], Any]) -> None:
        """Run a command. If it names a damaged record, delete that as it says."""
        while True:
            try:
                return run_in_thread(lambda: asyncio.run(command()))
            except BackupError as error:
                print("       ", error)
                if " is damaged. Delete it" not in str(error):
                    return None
                self._delete([str(error).partition(" ")[0]])

    async def choose_running_line(self) -> None:
        for member in self.cluster.list_running():
            if member.build_report().full_name and member.service is not None:
                signers = self.secrets or [member.service._archive.signer]
                self._choose(member.service._scheduler.timeline, signers)

    def _choose(self, timeline: str, signers: list[Any]) -> None:
        async def choose() -> None:
            archive = Archive(URL, signed_by=[signer.public_key for signer in signers])
            for description in await choose_cluster([archive], CLUSTER, signers, timeline):
                print("        abandoned", description)
                self.abandoned.add(description.split()[1])

        self._operate(choose)

    # The invariants

    def _list_reports(self) -> list[Any]:
        return [member.build_report() for member in self.cluster.list_running()]

    def _list_data_backups(self) -> list[BackupObject]:
        backups = filter(None, map(parse_object_name, self.store.objects))
        kinds = BackupObjectKind.FULL, BackupObjectKind.CHANGES
        return [backup for backup in backups if backup.kind in kinds]

    def _find_newest_full(self) -> BackupObject:
        [name] = [report.full_name for report in self._list_reports() if report.taking]
        return next(one for one in self._list_data_backups() if one.name == name)

    def _get_keys(self) -> list[str]:
        return [secret.public_key for secret in self.secrets]

    def _restore(self, keys: list[str], timeline: str = "", revision: int = 0) -> Restored | str:
        """Return what kvorumutl restores, or its error."""

        def restore() -> Restored:
            directory = self.directory / "downloads"
            directory.mkdir(exist_ok=True)
            for path in directory.iterdir():
                path.unlink()
            reader = open_reader(Archive(URL, signed_by=keys), directory, timeline=timeline)
            point = reader.find_restore_point(str(revision or ""))
            with reader.open_view(point, b"") as view:
                auth_revision = int.from_bytes(view.get(Bucket.AUTH_USERS, b"user") or b"")
                return Restored(
                    point.timeline.name, point.revision, read_live_records(view), auth_revision
                )

        try:
            restored = run_in_thread(restore)
        except BackupError as error:
            assert SPECIFIC_ERROR.search(str(error)), error  # noqa: PT017 - it may succeed
            return str(error)
        auth_revisions = [
            line.auth_revisions[restored.revision]
            for line in self.lines
            if line.states[restored.revision : restored.revision + 1] == [restored.records]
        ]
        assert auth_revisions, f"no line of history had this state: {restored}"
        assert self.has_lost_users or restored.auth_revision >= min(auth_revisions), restored
        return restored

    def check_restores(self) -> None:
        archive = Archive(URL, signed_by=self._get_keys())
        restored = self._restore(self._get_keys())
        try:
            plan = run_in_thread(plan_restore, [archive], "")
        except SetupError:
            plan = None
        if isinstance(restored, str):
            assert plan is None, (plan, restored)
        else:
            assert plan is not None, restored
            assert (plan.timeline, plan.revision) == restored[:2]
            for backup in self._list_data_backups():
                assert backup.last <= restored.revision or backup.timeline in self.abandoned, backup
        listing = run_in_thread(lambda: asyncio.run(list_backups(archive)))
        offered = [
            summary
            for summary in summarize_timelines(listing, self.loop.unix_time())
            if summary.begun and not summary.unsigned
        ]
        for summary in self.rng.sample(offered, min(1, len(offered))):
            first = max(full.revision for full in summary.fulls if full.time == summary.begun)
            revision = self.rng.randint(first, summary.last)
            restored = self._restore(self._get_keys(), summary.name, revision)
            assert not isinstance(restored, str), restored

    async def recover(self) -> None:
        """End all faults, and wait until the newest state can be restored, and doctor agrees."""
        self.store.faults = set()
        await self.write()
        database, deadline = self.cluster.database, self.loop.time() + RECOVERY_SECONDS
        expected = database.rev, database.states[-1], database.auth_revision
        while True:
            await asyncio.sleep(NOTICE_SECONDS / 2)
            reports = self._list_reports()
            errors = " ".join(error for report in reports for error in report.errors)
            keys = self._get_keys()[-1:]
            if "pass a key of this cluster as --signed-by" in errors:
                assert self.has_lost_records or len(self.cluster.members) > 1
                keys = [report.signing_key for report in reports if report.taking]
            restored = self._restore(keys)
            is_healthy = [bool(one.full_name) for one in reports if one.taking] == [True]
            if is_healthy and not isinstance(restored, str) and restored[1:] == expected:
                database.saved_auth_revision = database.auth_revision
                return
            print("       ", str(restored)[:300], errors[:300])
            assert self.loop.time() < deadline, (restored, reports)
            if "backup choose" in errors or "is damaged. Delete it" in errors:
                await self.choose_running_line()

    async def check_idle_requests(self) -> None:
        await asyncio.sleep(NOTICE_SECONDS)
        for member in self.cluster.list_running():
            assert member.service is not None
            backups = member.service._scheduler
            backups._schedule = backups._schedule._replace(full_interval=86400)
        await asyncio.sleep(NOTICE_SECONDS)
        self.store.requests.clear()
        await asyncio.sleep(120)
        records = sum("/lineage/" in name for name in self.store.objects)  # read once a minute
        assert self.store.requests.total() <= 30 + 2 * records, self.store.requests


def run_seed(
    seed: int,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    scenario: Callable[[Run], Coroutine[Any, Any, None]] = Run.run,
) -> None:
    rng, loop, nonces = random.Random(seed), VirtualTimeLoop(), random.Random(seed)
    directory.mkdir()
    with asyncio.Runner(loop_factory=lambda: loop) as runner, monkeypatch.context() as patch:
        patch.setattr(member_source, "write_full_backup", write_full_backup)
        patch.setattr(verify, "Worker", InlineWorker)
        patch.setattr(upload, "_read_send_queues", dict)
        patch.setattr(scheduler, "log_failure", lambda error, **_: pytest.fail(repr(error)))
        patch.setattr(os, "fsync", lambda fd: None)
        patch.setattr(secrets, "token_hex", lambda size: nonces.randbytes(size).hex())
        patch.setattr(
            Ed25519PrivateKey,
            "generate",
            lambda: Ed25519PrivateKey.from_private_bytes(nonces.randbytes(32)),
        )
        run = Run(loop, rng, directory)
        run.store.install(patch)
        runner.run(scenario(run))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "count",
    [1, pytest.param(6, marks=pytest.mark.slow), pytest.param(500, marks=pytest.mark.long)],
)
def test_archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, count: int) -> None:
    for number in range(count):
        print(f"seed {1000 * seed + number}")
        run_seed(1000 * seed + number, tmp_path / str(number), monkeypatch)


def test_rollback_with_lost_key_starts_new_timeline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member that continued the old timeline would mix two histories in it."""

    async def run_members(run: Run, members: list[ModelMember]) -> str:
        """Return the timeline of the last member, which takes the backups."""
        run.cluster.members = members
        for member in members:
            member.start()
        await asyncio.sleep(NOTICE_SECONDS)
        await run.write()
        await asyncio.sleep(NOTICE_SECONDS)
        timeline = members[-1].service._scheduler.timeline
        for member in members:
            await member.stop(is_planned=False)
        return timeline

    async def scenario(run: Run) -> None:
        run.cluster = ModelCluster(run.loop, run.directory / "members", 2, "")
        first, second = run.cluster.members
        original = await run_members(run, [first, second])
        volumes = run.cluster.database.copy()
        assert await run_members(run, [second, first]) == original
        signer = max(run._list_data_backups(), key=lambda one: one.sequence).signer
        run._delete([name for name in run.store.objects if "/keys/" in name and signer in name])
        run.cluster.database = volumes
        assert await run_members(run, [second]) != original

    run_seed(1, tmp_path / "run", monkeypatch, scenario)


async def _do_nothing(*_: object) -> None:
    pass


async def _read_no_lineage(*_: object) -> Lineage:
    return Lineage()


PLANTED_BUGS: Final = {
    "names are trusted": (BackupScheduler, "_check_archive", _do_nothing),
    "records are written once": (RecordRenewal, "renew", _do_nothing),
    "newer backups are ignored": (RestorePointFinder, "_check_nothing_is_newer", lambda *_: None),
    "kvorumutl ignores choices": (backup_archives, "read_lineage", _read_no_lineage),
}


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_planted_bug_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    def run_seeds() -> None:
        for seed in range(300):
            run_seed(seed, tmp_path / str(seed), monkeypatch)

    monkeypatch.setattr(*PLANTED_BUGS[bug])
    with pytest.raises(AssertionError):
        run_seeds()


@pytest.mark.parametrize(("fault", "max_fulls"), [("late", 3), ("wrong size", 12)])
def test_wrong_listings_cause_few_full_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, max_fulls: int
) -> None:
    list_truthfully = HostileStore._list

    async def list_wrongly(store: HostileStore, *arguments: Any, **options: Any) -> Any:
        async for page in list_truthfully(store, *arguments, **options):
            if fault == "late":
                now = store._loop.unix_time()
                yield [one for one in page if one["last_modified"].timestamp() < now - 6]
            else:
                yield [one | {"size": one["size"] + ("/full/" in one["path"])} for one in page]

    async def write_and_count(run: Run) -> None:
        fulls = set[str]()
        run.cluster.members[0].start()
        for _ in range(600):
            run.cluster.database.write(b"key", b"value")
            await asyncio.sleep(1)
            fulls.update(name for name in run.store.objects if "/full/" in name)
            assert len(fulls) <= max_fulls
        await run.cluster.members[0].stop(is_planned=False)
        assert fulls

    monkeypatch.setattr(HostileStore, "_list", list_wrongly)
    run_seed(1, tmp_path / "run", monkeypatch, write_and_count)
