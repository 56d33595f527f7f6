"""What members sign, and what somebody can do who may write to the archive."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.commands.tools import program
from kvorum.commands.tools.utl.main import TOOL
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.contents import contents_of
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.keeping import read_rules
from kvorum.sidecar.backup.listing import Listing, look, vouch
from kvorum.sidecar.backup.names import Backup, BackupKind, new_timeline, stamp
from kvorum.sidecar.backup.signing import SigningKey
from kvorum.sidecar.backup.taking import BackupPlan, Backups
from tests.integration.sidecar.backup.histories import BEGAN, History

OURS, FORGED = History(21), History(22, revisions=80)
FORGED.timeline = new_timeline(BEGAN + 1)
DAY = 86400


Capture = pytest.CaptureFixture[str]


class Scene:
    """An archive with signed backups, and somebody who may add objects."""

    def __init__(self, folder: Path, capture: Capture) -> None:
        self.folder = folder
        self.url = f"file://{folder}/archive"
        self.key = SigningKey.open(folder / "signing.key")
        self._capture = capture

    def archive(self, signer: SigningKey | None = None) -> Archive:
        archive = Archive(self.url, make=True)
        archive.signer = signer
        return archive

    def save(self, history: History, signer: SigningKey | None = None) -> None:
        if signer is not None:
            self.vouch(signer.public, signer)
        asyncio.run(history.save(self.archive(signer), self.folder, (10, 40), 9))

    def vouch(self, key: str, by: SigningKey) -> None:
        asyncio.run(vouch(self.archive(), OURS.cluster, key, by))

    def stranger(self) -> SigningKey:
        return SigningKey.open(self.folder / "stranger.key")

    def objects(self) -> list[Path]:
        """Those with data."""
        return [path for path in self.folder.glob("archive/*/*/*/*") if path.suffix == ".zst"]

    def genuine(self) -> set[str]:
        return {one.name for one in asyncio.run(look(self.archive(), OURS.cluster)).signed}

    def export(self, *words: str) -> tuple[str, str]:
        """The keys that a restore finds, and what it says."""
        self._capture.readouterr()
        program.main(TOOL, ["export", self.url, "--leased", *words])
        out, error = self._capture.readouterr()
        return out, error


@pytest.fixture
def scene(tmp_path: Path, capfd: Capture) -> Scene:
    scene = Scene(tmp_path, capfd)
    scene.save(OURS, scene.key)
    return scene


def _unsigned_timeline(scene: Scene) -> None:
    scene.save(FORGED)


def _timeline_of_a_stranger(scene: Scene) -> None:
    scene.save(FORGED, scene.stranger())


def _backdated_timeline(scene: Scene) -> None:
    scene.save(FORGED, scene.stranger())
    for path in scene.folder.glob("archive/*/keys/*"):
        if scene.stranger().public in path.name:
            os.utime(path, (1, 1))


def _voucher_without_the_key(scene: Scene) -> None:
    stranger = scene.stranger()
    scene.save(FORGED, stranger)
    name = stranger.vouch(OURS.cluster, stranger.public)
    asyncio.run(
        scene.archive().write(
            OURS.cluster, name.replace(f"-{stranger.public}-", f"-{scene.key.public}-"), b"{}"
        )
    )


def _changes_in_our_timeline(scene: Scene) -> None:
    forged = History(23, revisions=80)
    forged.timeline = OURS.timeline
    scene.save(forged)


def _dated_ahead(scene: Scene) -> None:
    for path in scene.objects():
        other = path.name.replace(stamp(BEGAN)[:8], "20990101")
        path.with_name(other).write_bytes(path.read_bytes())
    _unsigned_timeline(scene)


def _copies(change: Callable[[str], str]) -> Callable[[Scene], None]:
    """Genuine objects under other names, with what somebody else has written."""

    def attack(scene: Scene) -> None:
        scene.save(FORGED)
        other = next(path for path in scene.objects() if FORGED.timeline in str(path)).read_bytes()
        for path in scene.objects():
            copy = Path(change(str(path)))
            if not copy.exists():
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(other)

    return attack


def _other_last_character(name: str) -> str:
    """Base64 that stands for the same signature."""
    stem, dot, ending = name.partition(".db" if ".db" in name else ".pb")
    return stem[:-1] + chr(ord(stem[-1]) + 1) + dot + ending


@pytest.mark.parametrize(
    "attack",
    [
        _unsigned_timeline,
        _timeline_of_a_stranger,
        _backdated_timeline,
        _voucher_without_the_key,
        _changes_in_our_timeline,
        _dated_ahead,
        _copies(_other_last_character),
        _copies(lambda name: name.replace(OURS.timeline, new_timeline(BEGAN + 99))),
        _copies(lambda name: name.replace("/00000000000000000", "/00000000000000001")),
        _copies(lambda name: name.replace(f"{OURS.cluster:016x}", f"{OURS.cluster + 1:016x}")),
        _copies(lambda name: name.replace("/full/", "/tests/")),
    ],
)
@pytest.mark.slow
def test_who_may_add_objects_changes_nothing(scene: Scene, attack: Callable[[Scene], None]) -> None:
    asked = ((), ("--at=33",), ("--signed-by", scene.key.public))
    before = [scene.export(*words)[0] for words in asked]
    assert len(set(before)) == 2
    genuine = scene.genuine()
    attack(scene)
    assert scene.genuine() == genuine
    assert [scene.export(*words)[0] for words in asked] == before


def test_what_only_unsigned_backups_have(scene: Scene) -> None:
    scene.save(FORGED)
    found, said = scene.export("--at=75")
    assert not found
    assert "can forge them. To use them anyway, add --unsigned" in said
    found, said = scene.export("--at=75", "--unsigned")
    assert found
    assert "Warning: these backups are not signed" in said
    assert scene.export("--at=55", "--unsigned")[0] == scene.export("--at=55")[0]


def test_signed_changes_without_a_full_backup(tmp_path: Path, capfd: Capture) -> None:
    """The members were upgraded, and lost before there was a full backup."""
    scene = Scene(tmp_path, capfd)
    scene.save(OURS)
    scene.vouch(scene.key.public, scene.key)
    history = History(21, revisions=70)
    history.timeline = OURS.timeline
    asyncio.run(history.save_changes(scene.archive(scene.key), tmp_path, 60, 70))
    assert "there is no full backup yet. There are unsigned backups" in scene.export()[1]
    found, said = scene.export("--unsigned")
    assert found, said


def test_newer_backups_that_are_left_out_are_told(scene: Scene) -> None:
    """They may be those of a member that still runs an earlier version."""
    assert "Warning" not in scene.export()[1]
    scene.save(FORGED)
    assert "Warning: ignoring newer backups, up to " in scene.export()[1]


def test_missing_ends_are_told(scene: Scene) -> None:
    """Somebody has deleted the newest backups, but not the note that they were tested."""
    test = Backup(OURS.cluster, OURS.timeline, BackupKind.TEST, OURS.last, BEGAN + OURS.last)
    asyncio.run(scene.archive(scene.key).note(test, {}))
    assert "Warning" not in scene.export()[1]
    max(scene.folder.glob("archive/*/*/changes/*")).unlink()
    found, said = scene.export()
    assert found
    assert f"the last test of this archive found revision {OURS.last}" in said


def test_only_the_named_keys_count(scene: Scene) -> None:
    stranger = scene.stranger().public
    found, said = scene.export("--signed-by", stranger)
    assert (found, "no backup in this archive is signed with the given key" in said) == ("", True)
    assert "is not a valid public key" in scene.export("--signed-by=me")[1]


def test_one_key_is_enough_for_all_members(scene: Scene) -> None:
    """Another member has taken over, and each knows the other one."""
    other = scene.stranger()
    scene.save(FORGED, other)
    newest, _ = scene.export("--signed-by", other.public)
    assert newest != scene.export()[0]
    scene.vouch(other.public, scene.key)
    for words in ((), ("--signed-by", scene.key.public)):
        assert scene.export(*words)[0] == newest


def test_backups_from_before_there_were_signatures(tmp_path: Path, capfd: Capture) -> None:
    scene = Scene(tmp_path, capfd)
    scene.save(OURS)
    found, said = scene.export("--at=33")
    assert found
    assert "Warning: these backups are not signed" in said


def test_a_clock_that_was_ahead_for_a_while(scene: Scene) -> None:
    """What was written meanwhile is needed on the way to what came later."""
    history = History(24, revisions=90)
    history.timeline = OURS.timeline
    archive = scene.archive(scene.key)

    async def save() -> None:
        for after, last, ahead in ((60, 70, 50 * 365 * DAY), (70, 80, 0), (80, 90, 50 * 365 * DAY)):
            saved = await history.save_changes(archive, scene.folder, after, last)
            await archive.delete([saved])
            await archive.save(
                saved._replace(time=saved.time + ahead, name=""), scene.folder / "changes"
            )

    asyncio.run(save())
    found, said = scene.export()
    assert "up to revision 90, because they are dated in the future" in said
    assert found == scene.export("--at=80")[0] != scene.export("--at=90")[0]


@pytest.mark.parametrize(("rules", "days_ahead", "count"), [("1d,9daily", 0, 5), ("3d", 90, 4)])
def test_only_signed_backups_push_signed_ones_out(
    tmp_path: Path, rules: str, days_ahead: int, count: int
) -> None:
    """And a member whose clock is ahead does not take all of them for old."""
    now, archive = 0.0, Archive(f"file://{tmp_path}/archive", make=True)
    archive.signer = SigningKey.open(tmp_path / "signing.key")
    line = new_timeline(BEGAN)

    async def add(days: range, signer: SigningKey | None) -> set[str]:
        archive.signer, names = signer, set()
        for day in days:
            time = int(now - day * DAY - (0 if signer else 60))
            backup = Backup(1, line, BackupKind.FULL, 10_000 - day, time)
            names.add((await archive.save(backup, tmp_path / "source")).name)
        return names

    async def tidy() -> None:
        nonlocal now
        (tmp_path / "source").write_bytes(b"data")
        now, signer = (tmp_path / "source").stat().st_mtime, archive.signer
        ours = await add(range(5), signer)
        theirs = await add(range(60), SigningKey.open(tmp_path / "other.key"))
        await add(range(60), None)
        archive.signer = signer
        plan = BackupPlan(keep=read_rules(rules))
        source: Any = SimpleNamespace(cluster=1)
        clock = now + days_ahead * DAY
        await Backups(source, archive, plan, folder=tmp_path, unix_time=lambda: clock)._tidy()
        listing = await look(archive, 1)
        left = {one.name for one in listing.signed}
        assert left <= ours
        assert len(left) == count
        unsigned = {one.name for one in listing.unsigned}
        assert theirs < unsigned
        assert len(unsigned - theirs) < 12

    asyncio.run(tidy())


def test_many_made_up_timelines_are_not_all_shown() -> None:
    listing = Listing()
    listing.unsigned = [
        Backup(1, new_timeline(BEGAN), BackupKind.FULL, 5, BEGAN + day).named()
        for day in range(3000)
    ]
    assert len(contents_of(listing, BEGAN + DAY)) < 1000


def test_keys_of_openssl(tmp_path: Path) -> None:
    for kind, error in (
        ("ed25519", ""),
        ("x25519", "not contain an Ed25519 key"),
        ("", "not contain an unencrypted private key"),
    ):
        path = tmp_path / "key"
        path.write_text("")
        if kind:
            command = ["openssl", "genpkey", "-algorithm", kind, "-out", str(path)]
            subprocess.run(command, check=True)
        if error:
            with pytest.raises(BackupError, match=error):
                SigningKey.read(path)
            continue
        command = ["openssl", "pkey", "-in", str(path), "-pubout", "-outform", "DER"]
        public = subprocess.run(command, check=True, capture_output=True).stdout
        assert SigningKey.read(path).public == public[-32:].hex()
    with pytest.raises(BackupError, match="No such file"):
        SigningKey.read(tmp_path / "none")
