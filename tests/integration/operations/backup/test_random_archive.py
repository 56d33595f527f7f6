"""Runs the real backups and restores through the life of an archive: see `archive_life`."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import shutil
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, TypeVar

import pytest

from kvorum._cli.utl import restore_archive
from kvorum._hosting.provisioning import archive_restore
from kvorum._operations.backup import (
    first_revision,
    forks,
    lineage,
    origin,
    protection,
    restore_point,
    scheduler,
    status,
    survey,
    upload,
    verify,
)
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.chain import Chain
from kvorum._operations.backup.checker import BackupChecker
from kvorum._operations.backup.history import History
from kvorum._operations.backup.lineage import Setting
from kvorum._operations.backup.recorder import LineageRecorder
from kvorum._operations.backup.restore_point import RestorePoint
from kvorum._operations.backup.survey import ArchiveSurvey
from kvorum._operations.sidecar.backup import member_source
from tests.integration.operations.backup.archive_life import DAY_SECONDS, Life
from tests.integration.operations.backup.hostile_store import HostileStore, VirtualTimeLoop
from tests.integration.operations.backup.model_cluster import write_full_backup
from tests.integration.operations.backup.model_operator import Trust, run_in_thread
from tests.integration.operations.backup.protection_life import change_protection_often

T = TypeVar("T")


class InlineWorker:
    def __init__(self, **_: object) -> None:
        pass

    async def call_and_close(self, job: Callable[..., T], *arguments: Any) -> T:
        return run_in_thread(job, *arguments)


def write_first_backup(config: Any, path: Path) -> int:
    write_full_backup(database := config.model.database, database.rev, path)
    return int(database.rev)


def run_seed(
    seed: int,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    scenario: Callable[[Life], Coroutine[Any, Any, None]] = Life.run,
) -> None:
    rng, loop, nonces = random.Random(seed), VirtualTimeLoop(), random.Random(seed)
    failures: list[BaseException] = []
    directory.mkdir()
    with asyncio.Runner(loop_factory=lambda: loop) as runner, monkeypatch.context() as patch:
        patch.setattr(member_source, "write_full_backup", write_full_backup)
        patch.setattr(archive_restore, "_write_first_backup", write_first_backup)
        patch.setattr(archive_restore, "_read_cluster_id", lambda config: config.model.id)
        for module in (archive_restore, first_revision, origin):
            patch.setattr(module, "time", SimpleNamespace(time=loop.unix_time))
        patch.setattr(verify, "Worker", InlineWorker)
        patch.setattr(upload, "_read_send_queues", dict)
        for module in (scheduler, status):
            patch.setattr(module, "log_failure", lambda error, **_: failures.append(error))
        patch.setattr(os, "fsync", lambda fd: None)
        patch.setattr(secrets, "token_hex", lambda size: nonces.randbytes(size).hex())
        life = Life(loop, rng, directory, patch)
        life.store.install(patch)
        try:
            runner.run(scenario(life))
        finally:
            # The backups survive these errors, which may have caused any later one.
            for failure in (*failures, *life.store.violations)[:1]:
                raise failure
    shutil.rmtree(directory)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    "count",
    [1, pytest.param(4, marks=pytest.mark.slow), pytest.param(1000, marks=pytest.mark.long)],
)
def test_archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, count: int) -> None:
    for number in range(count):
        print(f"seed {1000 * seed + number}")
        run_seed(1000 * seed + number, tmp_path / str(number), monkeypatch)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    "count",
    [1, pytest.param(8, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.long)],
)
def test_only_off_ends_encryption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, count: int
) -> None:
    for number in range(count):
        print(f"seed {1000 * seed + number}")
        run_seed(1000 * seed + number, tmp_path / str(number), monkeypatch, change_protection_often)


async def _do_nothing(*_: object, **__: object) -> None:
    pass


async def _find_no_conflicts(*_: object) -> list[forks.Conflict]:
    return []


def _bump_without_origin(invocation: Any, point: Any, target: Any) -> Any:
    return _complete_target(invocation, point, target)._replace(origin=None)


def _adopt_all_records(self: LineageRecorder, *_: object) -> set[str]:
    return set(self.lineage.keys)


def _add_billion(highest: int, saved_at: float) -> int:
    return max(highest + lineage.REVISION_BUMP, first_revision.choose_first_revision(1, saved_at))


_complete_target = restore_archive._complete_target
_FLAG_OR_DEFAULT: Final = property(
    lambda self: protection.DEFAULT_RETENTION if (flag := self._flags.retention) is None else flag
)
_NEVER: Final = property(lambda _: False, lambda *_: None)

PLANTED_BUGS: Final = {
    "a newer cluster with another key is ignored": (lineage, "_may_be_related", lambda *_: False),
    "kvorumutl records no origin": (restore_archive, "_complete_target", _bump_without_origin),
    "the writes of a copy are mixed in": (forks, "find_conflicts", _find_no_conflicts),
    "ancestors are kept forever": (ArchiveSurvey, "_list_replaced", lambda _: []),
    "young ancestors are deleted": (survey, "CORRECTION_SECONDS", 0),
    "a late restore cannot be corrected": (survey, "MAX_CORRECTION_SECONDS", 0),
    "a restore drops encryption": (RestorePoint, "_inherit_recipient", lambda _: Setting(1, "off")),
    "restores overtake the clock": (restore_point, "choose_first_revision", _add_billion),
    "a lost flag drops encryption": (protection, "choose_recipient", lambda *_, **__: "off"),
    "an outdated recipient returns": (protection, "check_against_rival", lambda own, _: own),
    "a lost flag resets the retention": (LineageRecorder, "retention", _FLAG_OR_DEFAULT),
    "abandoned timelines are deleted": (ArchiveSurvey, "_is_abandoned", lambda *_: False),
    "an idle original stays silent": (Chain, "needs_changes", _NEVER),
    "a copy's timeline is continued": (Chain, "has_foreign_writes", _NEVER),
    "a leaked key can choose": (LineageRecorder, "_find_adopted_keys", _adopt_all_records),
    "lost objects are not missed": (BackupChecker, "check_archive", _do_nothing),
    "newer backups are ignored": (History, "_check_nothing_is_newer", lambda *_: None),
}


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_planted_bug_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    def run_seeds() -> None:
        for seed in range(300):
            run_seed(seed, tmp_path / str(seed), monkeypatch)
            run_seed(seed, tmp_path / str(seed), monkeypatch, change_protection_often)

    monkeypatch.setattr(*PLANTED_BUGS[bug], raising=False)
    with pytest.raises(AssertionError) as raised:
        run_seeds()
    print(f"found: {str(raised.value)[:200]}")


async def count_requests_of_starts(life: Life, days_apart: float) -> list[int]:
    """Deploy ``embed.join`` without durable disks. Return the requests of each restore, with
    those of the cluster's first 20 seconds."""
    life.store.has_locks, counts = False, []
    life.cluster.recipient, life.cluster.retention = "off", protection.DEFAULT_RETENTION
    life.cluster = life.create_cluster(0xC2, life.cluster.database, "secret")
    trust = Trust(Caller.JOIN, secrets=("secret",))
    life.cluster.start()
    await asyncio.sleep(20)
    for _ in range(50):
        await life.write()
        await life.cluster.stop(is_planned=True)
        life.loop.skipped += days_apart * DAY_SECONDS
        counts.append(await _count_requests_of_start(life, trust))
    return counts


async def _count_requests_of_start(life: Life, trust: Trust) -> int:
    life.store.requests.clear()
    life.size = 1
    restored = life.operator.restore(trust)
    assert not isinstance(restored, str), restored
    life.take_over(await life.start_successor(restored, trust))
    await asyncio.sleep(20)
    return life.store.requests.total()


@pytest.mark.slow
@pytest.mark.parametrize("idle_months", [0, 14])
def test_ancestors_cost_a_start_few_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, idle_months: int
) -> None:
    async def scenario(life: Life) -> None:
        counts = await count_requests_of_starts(life, days_apart=0.6)
        for days in [31] * idle_months + [1] * 31 * bool(idle_months):
            life.loop.skipped += days * DAY_SECONDS
            await asyncio.sleep(20)
        await life.cluster.stop(is_planned=True)
        ancestors = len({name[:16] for name in life.store.objects})
        last = await _count_requests_of_start(life, Trust(Caller.JOIN, secrets=("secret",)))
        await life.cluster.stop(is_planned=False)
        print(f"first start: {counts[0]} requests; with {ancestors} ancestors: {last}")
        assert last <= (2 * counts[0] if idle_months else counts[0] + 6 * ancestors)

    run_seed(1, tmp_path / "run", monkeypatch, scenario)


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

    async def write_and_count(run: Life) -> None:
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
