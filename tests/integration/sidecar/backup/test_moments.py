"""Any moment out of full backups and changes, whatever has become of some of them."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvorum.sidecar.backup import listing
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.errors import BackupError, NotCovered
from kvorum.sidecar.backup.moment import read_moment
from kvorum.sidecar.backup.names import BackupKind, new_timeline, shown, stamp
from tests.harness.seeds import session_seed
from tests.integration.sidecar.backup.histories import BEGAN, History
from tests.integration.sidecar.backup.kept import Kept


@pytest.fixture
def kept(tmp_path: Path) -> Kept:
    return Kept(tmp_path)


def test_every_revision(kept: Kept) -> None:
    history = History(session_seed())
    kept.save(history)
    for revision in range(5, history.last + 1, 2):
        assert kept.state(revision) == (revision, history.states[revision])
        assert kept.leases(revision) == sorted(history.leases[revision])
    assert kept.state() == (history.last, history.states[-1])


def test_a_time_is_the_revision_of_that_second(kept: Kept) -> None:
    history = History(1)
    kept.save(history)
    assert kept.state(shown(BEGAN + 44)) == (44, history.states[44])
    with pytest.raises(NotCovered, match="before the first backup"):
        kept.state(shown(BEGAN))
    # Nothing may have been written for a while; but not for a day.
    assert kept.state(shown(BEGAN + 600))[0] == history.last
    with pytest.raises(NotCovered, match="the newest backup is from"):
        kept.state(shown(BEGAN + 86400))


def test_a_prefix(kept: Kept) -> None:
    history = History(2)
    kept.save(history)
    below = {key: record for key, record in history.states[50].items() if key.startswith(b"a/")}
    assert kept.state(50, b"a/") == (50, below)


def test_an_older_full_backup_will_do_for_a_damaged_one(kept: Kept) -> None:
    history = History(3)
    kept.save(history)
    newest = kept.objects(BackupKind.FULL)[-1]
    data = bytearray(newest.read_bytes())
    data[len(data) // 2] ^= 1
    newest.write_bytes(data)
    assert kept.state() == (history.last, history.states[-1])
    newest.unlink()
    assert kept.state(31) == (31, history.states[31])


def _cut(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-9])


def _empty(path: Path) -> None:
    path.write_bytes(b"")


@pytest.mark.parametrize("harm", [Path.unlink, _cut, _empty])
def test_lost_changes_are_a_gap_up_to_the_next_full_backup(
    kept: Kept, harm: Callable[[Path], None]
) -> None:
    history = History(4)
    kept.save(history, fulls=(5, 30), step=5)
    harm(
        next(path for path in kept.objects(BackupKind.CHANGES) if "/" + "15".zfill(20) in str(path))
    )
    assert kept.state(15) == (15, history.states[15])
    with pytest.raises(NotCovered, match="they end at revision 15, and continue at 30"):
        kept.state(22)
    assert kept.state(30) == (30, history.states[30])


def test_a_time_in_a_gap_is_told(kept: Kept) -> None:
    """Else somebody gets an older state without a word."""
    history = History(4)
    kept.save(history, fulls=(5,), step=5)
    lost = kept.objects(BackupKind.CHANGES)[2]
    times = [shown(BEGAN + revision) for revision in (14, 18, 22)]
    assert [kept.state(time)[0] for time in times] == [14, 18, 22]
    lost.unlink()
    kept = Kept(kept.folder.parent)  # with nothing loaded
    shutil.rmtree(kept.work)
    kept.work.mkdir()
    assert kept.state(times[0])[0] == 14
    for time in times[1:]:
        with pytest.raises(NotCovered, match=r"revisions 16 to 20 are missing\. Try --at 15"):
            kept.state(time)


def test_exchanged_objects(kept: Kept) -> None:
    """Each is sound, and has the wrong name."""
    history = History(12)
    kept.save(history, fulls=(5, 30, 45))
    _, first, second = kept.objects(BackupKind.FULL)
    content = first.read_bytes()
    first.write_bytes(second.read_bytes())
    second.write_bytes(content)
    assert kept.state() == (history.last, history.states[-1])
    kept.objects(BackupKind.FULL)[0].unlink()
    with pytest.raises(NotCovered, match=f"Damaged or missing: .*{first.name}"):
        kept.state(30)


def test_a_clock_that_was_set_back(kept: Kept) -> None:
    history = History(13)
    kept.save(history, fulls=(5,), step=5)
    for path in kept.objects(BackupKind.CHANGES)[-4:]:
        last = int(path.name.split("-")[1])
        then, now = (stamp(BEGAN + last - back) for back in (0, 30))
        path.rename(path.with_name(path.name.replace(then, now)))
    with pytest.raises(NotCovered, match="Specify a revision instead, from 35 to 50"):
        kept.state(shown(BEGAN + 22))
    assert kept.state(22) == (22, history.states[22])


def test_leases_that_end_while_a_full_backup_begins(kept: Kept) -> None:
    """It has keys up to a revision, and the leases of a moment later."""
    history = History(14)
    leases = history.leases
    revision = next(at for at in range(10, 50) if leases[at].keys() - leases[at + 2].keys())
    wanted, leases[revision] = leases[revision], leases[revision + 2]
    kept.save(history, fulls=(revision,))
    assert wanted.keys() <= set(kept.leases(revision))


def test_foreign_files_are_passed_over(kept: Kept) -> None:
    history = History(5)
    kept.save(history)
    (kept.folder / "README").write_text("nothing to restore")
    (kept.objects(BackupKind.FULL)[0].parent / "full.db.zst").write_text("nor here")
    assert kept.state()[0] == history.last


def test_two_members_may_write_the_same_changes(kept: Kept) -> None:
    history = History(6)
    kept.save(history, step=7)
    kept.save(history, fulls=(5,), step=11)
    for revision in range(5, history.last + 1, 3):
        assert kept.state(revision) == (revision, history.states[revision])


def test_two_clusters_in_one_place(kept: Kept) -> None:
    ours, others = History(7), History(8, cluster=0xC2)
    for history in (ours, others):
        kept.save(history)
    with pytest.raises(BackupError, match="several clusters: c1, c2"):
        kept.state()
    listed = asyncio.run(kept.listed(0xC2))
    assert {backup.cluster for backup in listed} == {0xC2}


@pytest.mark.parametrize("limit", [10, 1000])
def test_folders_cannot_hide_a_cluster(
    kept: Kept, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A forger fills the search with its own cluster and empty ones, which all sort first."""
    monkeypatch.setattr(listing, "MAX_CLUSTERS", limit)
    kept.save(History(7))
    kept.save(History(8, cluster=1))
    for number in range(2, 62):
        (kept.folder / f"{number:016x}").mkdir()
    with pytest.raises(BackupError, match="several clusters"):
        kept.state()


def test_a_restored_cluster_writes_its_revisions_again(kept: Kept) -> None:
    """The newest history counts, and a time finds either."""
    first, second = History(9), History(10)
    kept.save(first)
    second.timeline = new_timeline(BEGAN + 58)
    kept.save(second, fulls=(56,), step=4)
    assert kept.state(57) == (57, second.states[57])
    assert kept.state(40) == (40, first.states[40])


def test_encrypted(tmp_path: Path) -> None:
    import pyrage

    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(f"# made by a test\n{key}\n")
    recipient = str(key.to_public())
    kept = Kept(tmp_path, recipient=recipient, identity=str(tmp_path / "key"))
    history = History(11, revisions=200)
    kept.save(history, fulls=(150,), step=20)
    objects = [path for kind in BackupKind for path in kept.objects(kind)]
    assert all(path.read_bytes().startswith(b"age-encryption.org") for path in objects)
    assert kept.state() == (history.last, history.states[-1])
    (kept.work / kept.objects(BackupKind.FULL)[0].name).unlink()
    with pytest.raises(BackupError, match="pass the file with the private key"):
        Kept(tmp_path).state()
    with pytest.raises(BackupError, match="not a valid age public key"):
        Archive(f"file://{tmp_path}", recipient="age1")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("0", "revisions start at 1"),
        ("12:30", "2026-12-21 12:30:00 UTC is in the future: it is now 10:42:00 UTC"),
        ("2030-01-01", "is in the future"),
    ],
)
def test_what_nobody_can_mean(text: str, error: str) -> None:
    with pytest.raises(BackupError, match=error):
        read_moment(text, datetime(2026, 12, 21, 10, 42, tzinfo=UTC))
