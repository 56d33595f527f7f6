"""Which cluster a restore picks from an archive. The backups have real names, but no data."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import time
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from kvorum._hosting.provisioning.archive_restore import RestorePlan, RestoreSource, plan_restore
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._operations.backup import first_revision
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import ClusterDirectory, store_lineage
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.history import Pin
from kvorum._operations.backup.lineage import REVISION_BUMP, Ancestor, Choice, Lineage
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
)
from kvorum._operations.backup.origin import Origin, save_origin
from kvorum._operations.backup.recorder import LineageRecorder
from kvorum._operations.backup.retention import DAY_SECONDS, parse_retention_policy
from kvorum._operations.backup.signing import SigningKey
from kvorum._operations.backup.survey import ArchiveSurvey
from tests.integration.operations.backup.archive_fixture import (
    choose,
    generate_key,
    publish_key,
    store_divergences,
)

A, B, C, D = 0xA, 0xB, 0xC, 0xD
KEY, OTHER_KEY, THIRD_KEY = (generate_key() for _ in range(3))
START = 1_700_000_000


@pytest.fixture(autouse=True)
def _ignore_clock_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    """Then each restore starts exactly `REVISION_BUMP` above the archive's highest revision."""
    monkeypatch.setattr(first_revision._Clock, "get_revision", lambda *_: 0)


class History:
    """An archive in which cluster A has reached revision 10."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.restore_from: list[Archive] = []
        self.clock = count(START, 10)
        self.timelines: dict[int, str] = {}
        self.back_up(A, 10)

    def open(self, key: SigningKey = KEY) -> Archive:
        archive = Archive(self.directory.as_uri(), create=True)
        archive.signer = key
        return archive

    def back_up(
        self, cluster: int, revision: int, key: SigningKey = KEY, *, kind: str = "full", at: int = 0
    ) -> None:
        now = at or next(self.clock)
        timeline = self.timelines.setdefault(cluster, generate_timeline_name(now))
        backup = BackupObject(cluster, timeline, BackupObjectKind(kind), revision, now)
        publish_key(self.open(key), cluster)
        asyncio.run(self.open(key).write_json_marker(backup._replace(sequence=now * 1000), {}))
        for path in self.directory.glob(f"*/{timeline}/*/*-{now * 1000}-*"):
            os.utime(path, (now, now))

    def record(self, cluster: int, lineage: Lineage, key: SigningKey = KEY) -> None:
        asyncio.run(store_lineage(self.open(), cluster, lineage, key))

    def _make_source(self, key: SigningKey) -> RestoreSource:
        urls = [archive.url for archive in (*self.restore_from, self.open())]
        return RestoreSource(Caller.UP, urls[0], urls[-1], [key.public_key])

    def plan(self, key: SigningKey = KEY, remembered: int = 0) -> RestorePlan:
        plan = plan_restore(
            self._make_source(key), str(self.directory.parent), remembered=remembered
        )
        assert plan is not None
        return plan

    def restore(self, cluster: int, key: SigningKey = KEY, plan: RestorePlan | None = None) -> None:
        plan = plan or self.plan()
        pinned = {"at": plan.revision, "pin": Pin(plan.sequence, plan.is_newest)}
        point = self._make_source(KEY).find(self.directory.parent, cluster=plan.cluster, **pinned)
        self.start(cluster, point.make_origin(), plan.first_revision, key)

    def start(self, cluster: int, origin: Origin, revision: int, key: SigningKey = KEY) -> None:
        save_origin(self.directory.parent, origin)
        asyncio.run(LineageRecorder(self.open(key), cluster, self.directory.parent).store())
        self.back_up(cluster, revision, key)

    def survey(self, cluster: int, key: SigningKey = KEY, *, keep: str = "") -> str:
        """Do what a running cluster does, and return the problem that it reports."""

        async def survey() -> str:
            recorder = LineageRecorder(archive := self.open(key), cluster)
            own = ClusterDirectory(archive, listing := await recorder.list(), recorder.lineage)
            result = await ArchiveSurvey.read(own, self.timelines[cluster], time.time())
            if policy := parse_retention_policy(keep):
                await result.delete_expired(policy, recorder.find_obsolete(listing))
            return result.describe_fork()

        return asyncio.run(survey())

    def skip_days(self, days: float) -> None:
        self.clock = count(next(self.clock) + int(days * DAY_SECONDS), 10)

    def list_clusters(self) -> set[int]:
        return {int(path.name, 16) for path in self.directory.iterdir()}

    def fork(self) -> None:
        self.restore(B)
        self.back_up(A, 60)

    def start_timeline(self, revision: int, *diverged: str) -> str:
        del self.timelines[A]
        self.back_up(A, revision)
        store_divergences(self.open(), A, self.timelines[A], *diverged)
        return self.timelines[A]

    def choose(self, cluster: int, key: SigningKey = KEY, timeline: str = "") -> None:
        choose([*self.restore_from, self.open(key)], cluster, timeline)

    def list_offered_timelines(self) -> set[str]:
        with pytest.raises(SetupError, match="several lines of history") as raised:
            self.plan()
        return set(re.findall(r"backup choose a/(\S+)", str(raised.value)))

    def list_offered(self, key: SigningKey = KEY, remembered: int = 0) -> set[int]:
        with pytest.raises(SetupError, match="several lines of history") as raised:
            self.plan(key, remembered)
        return {int(one, 16) for one in re.findall(r"cluster (\w+) \(", str(raised.value))}


@pytest.fixture
def history(tmp_path: Path) -> History:
    return History(tmp_path / "archive")


@pytest.mark.parametrize("revision", [10, 11], ids=["idle", "writing"])
def test_any_later_backup_of_an_ancestor_makes_fork(history: History, revision: int) -> None:
    history.restore(B)
    history.restore(C)
    assert history.plan().cluster == C
    history.back_up(A, revision)
    assert history.list_offered() == {A, C}


def test_ancestor_may_back_up_until_the_first_backup_of_its_successor(history: History) -> None:
    plan = history.plan()
    origin = history._make_source(KEY).find(history.directory.parent).make_origin()
    history.back_up(A, 10)  # a member stops
    history.start(B, origin, plan.first_revision)
    assert history.plan().cluster == B


def test_expired_ancestor_is_not_taken_for_complete(history: History) -> None:
    history.back_up(A, 20)
    history.restore(B)
    max(history.directory.glob("*a/*/full/*")).unlink()
    find = partial(history._make_source(KEY).find, history.directory.parent)
    with pytest.raises(BackupError, match=r"do not cover .* Try --at 10$"):
        find(at=datetime.fromtimestamp(START + 15, UTC))
    with pytest.raises(BackupError, match=r"revisions 11 to 20 are no longer .* --at 10`"):
        find(cluster=A)


@pytest.mark.parametrize(
    "content", [Lineage(keys=(1,)), Lineage(choice=Choice(1, (), (), 1 << 63))]
)
def test_malformed_record_counts_as_damaged(history: History, content: Lineage) -> None:
    history.record(A, content)
    with pytest.raises(SetupError, match="is damaged"):
        history.plan()


def test_successor_without_a_record_makes_fork(history: History) -> None:
    history.back_up(B, REVISION_BUMP + 10)
    assert history.list_offered() == {A, B}
    assert "because of cluster a (" in history.survey(B)


def test_writes_during_restore_make_fork(history: History) -> None:
    plan = history.plan()
    history.back_up(A, 11)
    for _founder in range(3):
        history.restore(B, plan=plan)
    assert len(list(history.directory.glob(f"{B:016x}/lineage/*"))) == 1
    assert history.list_offered() == {A, B}


@pytest.mark.parametrize("key", [KEY, OTHER_KEY], ids=["without full backup", "unknown key"])
def test_unusable_newer_backups_need_a_choice(history: History, key: SigningKey) -> None:
    timeline = history.timelines.pop(A)
    history.back_up(A, 15, key, kind="changes")
    with pytest.raises(SetupError, match=f"backup choose a/{timeline} .* --at 10`"):
        history.plan()
    choose([history.open()], A, timeline, 10)
    plan = history.plan()
    assert (plan.revision, plan.first_revision) == (10, REVISION_BUMP + 15)
    history.restore(B)
    assert history.plan().cluster == B


def test_restore_that_never_served_is_ignored(history: History) -> None:
    history.record(B, Lineage((Ancestor(A, 10),)))
    assert history.plan().cluster == A


def test_new_empty_cluster_does_not_replace_old_one(history: History) -> None:
    history.back_up(B, 500)
    assert history.list_offered() == {A, B}


@pytest.mark.parametrize("survivor", [7, 12])
def test_recovery_gives_up_only_earlier_writes(history: History, survivor: int) -> None:
    origin = Origin(recoveries=(Ancestor(A, survivor, next(history.clock) * 1000),))
    history.start(B, origin, survivor + REVISION_BUMP)
    history.back_up(A, survivor, at=START + 5)  # this was still waiting on the survivor's disk
    assert history.plan(remembered=A).cluster == B
    history.back_up(A, 13)
    history.start(B, origin, survivor + REVISION_BUMP)
    assert history.list_offered() == {A, B}


@pytest.mark.parametrize(("chosen", "abandoned"), [(A, B), (B, A)])
def test_choice_lasts_until_next_choice(history: History, chosen: int, abandoned: int) -> None:
    history.fork()
    before = set(history.directory.rglob("*"))
    history.choose(chosen)
    assert before < set(history.directory.rglob("*"))
    history.back_up(abandoned, REVISION_BUMP + 99)
    plan = history.plan()
    assert (plan.cluster, plan.first_revision) == (chosen, 2 * REVISION_BUMP + 99)
    history.restore(C)
    history.back_up(abandoned, REVISION_BUMP + 100)
    assert history.plan().cluster == C
    history.choose(abandoned)
    assert history.plan().cluster == abandoned


def test_choice_does_not_cover_later_fork(history: History) -> None:
    history.fork()
    history.choose(A)
    history.restore(C)
    history.back_up(A, 61)
    assert history.list_offered() == {A, C}


def test_later_choice_wins_over_one_with_another_key(history: History) -> None:
    history.fork()
    for _ in range(3):
        history.choose(B)
    history.back_up(A, 70, OTHER_KEY)
    history.choose(A, OTHER_KEY)
    source = history._make_source(KEY)._replace(keys=[KEY.public_key, OTHER_KEY.public_key])
    assert source.find(history.directory.parent).line.id == A
    with pytest.raises(SetupError, match="The latest choice has an unknown key"):
        history.plan()


def test_added_objects_cannot_choose(history: History) -> None:
    history.fork()
    with pytest.raises(BackupError, match="another key"):
        history.choose(B, OTHER_KEY)
    history.record(B, Lineage((Ancestor(A, 60),), Choice(1 << 50, (A,))), OTHER_KEY)
    [forged] = history.directory.glob(f"*/lineage/*-{OTHER_KEY.public_key[:8]}-*")
    shutil.copy(forged, str(forged).replace(OTHER_KEY.public_key[:8], KEY.public_key[:8]))
    history.back_up(D, 1 << 61, OTHER_KEY)
    assert history.list_offered() == {A, B, D}
    history.choose(A)
    plan = history.plan()
    assert (plan.cluster, plan.first_revision) == (A, 2 * REVISION_BUMP + 10)
    next(history.directory.glob("*a/lineage/*")).write_bytes(forged.read_bytes())
    with pytest.raises(SetupError, match="is damaged"):
        history.plan()


def test_clusters_with_different_keys(history: History) -> None:
    history.restore(B, OTHER_KEY)
    assert history.plan(OTHER_KEY).cluster == B
    history.back_up(A, 60)
    assert history.list_offered(OTHER_KEY) == history.list_offered(KEY) == {A, B}
    history.choose(A)
    assert history.plan().first_revision == 2 * REVISION_BUMP + 10
    history.restore(C, THIRD_KEY)
    assert history.plan(THIRD_KEY, remembered=A).cluster == C
    assert not history.survey(C, THIRD_KEY)


def test_choice_survives_change_of_key(history: History) -> None:
    history.fork()
    history.choose(A)
    history.back_up(A, 70, OTHER_KEY)
    assert history.list_offered(OTHER_KEY) == {A, B}
    recorder = LineageRecorder(history.open(OTHER_KEY), A)
    history.record(A, Lineage(choice=Choice(1 << 50, (A,))), THIRD_KEY)  # an even earlier key
    recorder.add_keys([THIRD_KEY.public_key, KEY.public_key])
    asyncio.run(recorder.store())
    assert history.plan(OTHER_KEY).revision == 70
    # Whoever has the old key can no longer choose.
    history.record(A, Lineage(choice=Choice(1 << 50, (A,))))
    asyncio.run(recorder.store(renew=True))
    assert history.plan(OTHER_KEY).revision == 70


def test_two_archives(history: History, tmp_path: Path) -> None:
    first = history.directory
    before = set(first.rglob("*"))
    history.restore_from, history.directory = [history.open()], tmp_path / "second"
    history.restore(B)
    assert history.plan().cluster == B
    history.choose(A)
    assert history.plan().cluster == A
    history.back_up(A, 20)
    assert history.plan().revision == 20
    assert set(first.rglob("*")) == before


def test_remembered_cluster_limits_restore(history: History) -> None:
    history.fork()
    assert history.list_offered(remembered=B) == {A, B}
    history.choose(A)
    history.restore(C)
    history.restore(D)
    shutil.rmtree(history.directory / f"{C:016x}")
    assert {history.plan(remembered=one).cluster for one in (A, C, D)} == {D}
    with pytest.raises(SetupError, match="does not continue cluster b"):
        history.plan(remembered=B)
    shutil.rmtree(history.directory)
    with pytest.raises(SetupError, match="no backups of cluster a"):
        history.plan(remembered=A)


@pytest.mark.parametrize("key", [KEY, OTHER_KEY])
def test_running_clusters_notice_fork(history: History, key: SigningKey) -> None:
    history.back_up(D, 5, THIRD_KEY, at=START - 10)  # this one only shares the archive
    assert not history.survey(A)
    history.restore(B, key)
    assert "cluster b (" in history.survey(A)
    assert not history.survey(B, key)
    history.back_up(A, 11)
    assert "cluster a (" in history.survey(B, key)
    history.choose(A)
    assert not history.survey(A)
    assert ("was chosen" if key is KEY else "cluster a (") in history.survey(B, key)


@pytest.mark.parametrize("key", [KEY, OTHER_KEY])
def test_ancestors_expire_after_two_days(history: History, key: SigningKey) -> None:
    history.back_up(D, 5, THIRD_KEY, at=START - 10)
    history.restore(B, key)
    for days, expected in (1.9, {A, B, D}), (0.2, {B, D}):
        history.skip_days(days)
        history.back_up(B, REVISION_BUMP + 10, key)
        assert not history.survey(B, key, keep="1h")
        assert history.list_clusters() == expected
    assert history.plan(key, remembered=A).cluster == B


def test_late_restore_can_be_corrected_twice(history: History) -> None:
    history.skip_days(3)
    history.restore(B)
    history.skip_days(1.9)
    history.restore(C)
    forged = BackupObject(C, generate_timeline_name(START), BackupObjectKind.FULL, 1, START)
    asyncio.run(history.open(OTHER_KEY).write_json_marker(forged, {}))
    for days, expected in (0, {A, B, C}), (1.9, {A, B, C}), (0.2, {C}):
        history.skip_days(days)
        history.back_up(C, 2 * REVISION_BUMP + 10)
        history.survey(C, keep="1h")
        assert history.list_clusters() == expected


def test_frequent_restores_keep_an_ancestor_for_a_week(history: History) -> None:
    for day in range(1, 10):
        history.skip_days(0.99)
        history.restore(cluster := 0x100 + day)
        assert not history.survey(cluster, keep="1h")
        assert (A in history.list_clusters()) == (day <= 8)


def test_ancestor_with_unknown_retention_stays(history: History) -> None:
    shutil.rmtree(history.directory / f"{A:016x}" / "lineage")
    history.restore(B)
    history.restore(C)
    history.skip_days(400)
    history.back_up(C, 2 * REVISION_BUMP + 10)
    assert not history.survey(C, keep="1h")
    assert history.list_clusters() == {A, C}


def test_ancestors_stay_during_a_fork_and_abandoned_lines_forever(history: History) -> None:
    history.restore(B)
    history.restore(C)
    history.back_up(B, REVISION_BUMP + 11)
    history.skip_days(9)
    history.back_up(C, 2 * REVISION_BUMP + 10)
    assert history.survey(C, keep="1h")
    assert history.list_clusters() == {A, B, C}
    history.choose(C)
    assert not history.survey(C, keep="1h")
    assert history.list_clusters() == {B, C}


def test_ancestor_in_another_archive_stays(history: History, tmp_path: Path) -> None:
    first, before = history.directory, set(history.directory.rglob("*"))
    history.restore_from, history.directory = [history.open()], tmp_path / "second"
    history.restore(B)
    history.skip_days(9)
    history.back_up(B, REVISION_BUMP + 10)
    assert not history.survey(B, keep="1h")
    assert set(first.rglob("*")) == before


def test_timelines_without_divergence_need_no_choice(history: History) -> None:
    for revision in (10, 50, 20):  # another founder, a gap, and a member that is behind
        history.start_timeline(revision)
    history.back_up(A, 30, kind="changes")
    assert history.plan().revision == 50


def test_choice_of_timeline_lasts_until_next_rollback_or_choice(history: History) -> None:
    old = [history.start_timeline(revision) for revision in (40, 50)]
    new, _behind = (history.start_timeline(revision, *old) for revision in (21, 20))
    assert history.list_offered_timelines() >= {old[1], new}
    history.timelines[A] = new
    assert f"choose a/{new} " in history.survey(A)
    with pytest.raises(BackupError, match='timeline "typo"'):
        history.choose(A, timeline="typo")
    before = set(history.directory.rglob("*"))
    history.choose(A, timeline=new)
    assert before < set(history.directory.rglob("*"))
    later = history.start_timeline(30, *old)
    assert history.plan().timeline == later
    assert not history.survey(A)
    history.timelines[A] = old[1]
    assert "was chosen" in history.survey(A)
    again = history.start_timeline(25, later, *old)
    assert history.list_offered_timelines() == {later, again}
    history.choose(A, timeline=old[1])
    assert history.plan().revision == 50


@pytest.mark.parametrize("key", [KEY, OTHER_KEY])
def test_only_chosen_timeline_can_fork_from_successor(history: History, key: SigningKey) -> None:
    old = history.start_timeline(50)
    new = history.start_timeline(20, old)
    history.choose(A, timeline=new)
    plan = history.plan()
    assert (plan.revision, plan.first_revision) == (20, REVISION_BUMP + 50)
    history.restore(B, key)
    history.timelines[A] = old
    history.back_up(A, 60)
    assert history.plan(key).cluster == B
    assert not history.survey(B, key)
    history.timelines[A] = new
    history.back_up(A, 21)
    assert history.list_offered(key) == {A, B}
