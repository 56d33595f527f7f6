"""Tests that backup signatures protect against an attacker who has write access to the archive."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum._cli.framework import runner
from kvorum._cli.utl.main import ROOT_COMMAND
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.archive_summary import summarize_timelines
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.listing import list_backups
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    format_compact_timestamp,
    generate_timeline_name,
)
from kvorum._operations.backup.signing import SigningKey
from tests.integration.operations.backup.archive_fixture import choose, generate_key, publish_key
from tests.integration.operations.backup.synthetic_history import START_TIME, SyntheticHistory

REAL_HISTORY, FORGED_HISTORY = SyntheticHistory(21), SyntheticHistory(22, revisions=80)
FORGED_HISTORY.timeline = generate_timeline_name(START_TIME + 1)
DAY_SECONDS = 86400


OutputCapture = pytest.CaptureFixture[str]


class SignedArchiveFixture:
    """An archive with signed backups, to which tests can add forged objects."""

    def __init__(self, directory: Path, capture: OutputCapture) -> None:
        self.directory = directory
        self.url = f"file://{directory}/archive"
        self.key, self.other_key = generate_key(), generate_key()
        self._capture = capture

    def open_archive(self, signer: SigningKey | None = None) -> Archive:
        archive = Archive(self.url, create=True)
        archive.signer = signer
        return archive

    def save_history(self, history: SyntheticHistory, signer: SigningKey | None = None) -> None:
        if signer is not None:
            publish_key(self.open_archive(signer), history.cluster)
        asyncio.run(history.save_backups(self.open_archive(signer), self.directory, (10, 40), 9))

    def list_data_files(self) -> list[Path]:
        """Return the files of all full and incremental backups."""
        return [path for path in self.directory.glob("archive/*/*/*/*") if path.suffix == ".zst"]

    def list_signed_names(self) -> set[str]:
        listing = list_backups(self.open_archive(), REAL_HISTORY.cluster, {self.key.public_key})
        return {backup.name for backup in asyncio.run(listing).trusted}

    def choose_revision(self, revision: int) -> None:
        choose([self.open_archive(self.key)], REAL_HISTORY.cluster, REAL_HISTORY.timeline, revision)

    def run_export(self, *args: str) -> tuple[str, str]:
        """Run `kvorumutl export` on the archive, and return its stdout and stderr."""
        self._capture.readouterr()
        runner.main(ROOT_COMMAND, ["export", self.url, "--leased", *args])
        out, error = self._capture.readouterr()
        return out, error


@pytest.fixture
def storage(tmp_path: Path, capfd: OutputCapture) -> SignedArchiveFixture:
    storage = SignedArchiveFixture(tmp_path, capfd)
    storage.save_history(REAL_HISTORY, storage.key)
    return storage


def _add_unsigned_timeline(storage: SignedArchiveFixture) -> None:
    storage.save_history(FORGED_HISTORY)


def _add_timeline_with_untrusted_key(storage: SignedArchiveFixture) -> None:
    storage.save_history(FORGED_HISTORY, storage.other_key)


def _add_cluster_with_untrusted_key(storage: SignedArchiveFixture) -> None:
    storage.save_history(SyntheticHistory(22, revisions=80, cluster=1), storage.other_key)


def _add_forgeries_to_real_timeline(storage: SignedArchiveFixture) -> None:
    forged = SyntheticHistory(23, revisions=80)
    forged.timeline = REAL_HISTORY.timeline
    storage.save_history(forged)


def _add_future_dated_copies(storage: SignedArchiveFixture) -> None:
    for path in storage.list_data_files():
        future_name = path.name.replace(format_compact_timestamp(START_TIME)[:8], "20990101")
        path.with_name(future_name).write_bytes(path.read_bytes())
    _add_unsigned_timeline(storage)


def _make_similar_name_attack(
    rename: Callable[[str], str],
) -> Callable[[SignedArchiveFixture], None]:
    """Return an attack that stores forged data under variations of the existing object names."""

    def attack(storage: SignedArchiveFixture) -> None:
        storage.save_history(FORGED_HISTORY)
        forged_data = next(
            path for path in storage.list_data_files() if FORGED_HISTORY.timeline in str(path)
        ).read_bytes()
        for path in storage.list_data_files():
            target = Path(rename(str(path)))
            if not target.exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(forged_data)

    return attack


def _change_signature_padding_bits(name: str) -> str:
    """Return the name with a different base64 encoding of the same signature."""
    stem, dot, extension = name.partition(".db" if ".db" in name else ".pb")
    return stem[:-1] + chr(ord(stem[-1]) + 1) + dot + extension


@pytest.mark.parametrize(
    "attack",
    [
        _add_unsigned_timeline,
        _add_timeline_with_untrusted_key,
        _add_cluster_with_untrusted_key,
        _add_forgeries_to_real_timeline,
        _add_future_dated_copies,
        _make_similar_name_attack(_change_signature_padding_bits),
        _make_similar_name_attack(
            lambda name: name.replace(
                REAL_HISTORY.timeline, generate_timeline_name(START_TIME + 99)
            )
        ),
        _make_similar_name_attack(
            lambda name: name.replace("/00000000000000000", "/00000000000000001")
        ),
        _make_similar_name_attack(
            lambda name: name.replace(
                f"{REAL_HISTORY.cluster:016x}", f"{REAL_HISTORY.cluster + 1:016x}"
            )
        ),
        _make_similar_name_attack(lambda name: name.replace("/full/", "/tests/")),
    ],
)
@pytest.mark.slow
def test_added_objects_do_not_change_restore_result(
    storage: SignedArchiveFixture, attack: Callable[[SignedArchiveFixture], None]
) -> None:
    arg_lists = ((), ("--at=33",), ("--signed-by", storage.key.public_key))
    before = [storage.run_export(*args)[0] for args in arg_lists]
    assert len(set(before)) == 2
    signed_names = storage.list_signed_names()
    attack(storage)
    assert storage.list_signed_names() == signed_names
    # They may stop a restore of the newest state, until an operator overrules them.
    assert {storage.run_export(*args)[0] for args in arg_lists} <= {*before, ""}
    storage.choose_revision(REAL_HISTORY.last_revision)
    key = "--signed-by", storage.key.public_key
    assert [storage.run_export(*args, *key)[0] for args in arg_lists] == before


def test_unsigned_backups_require_unsigned_flag(storage: SignedArchiveFixture) -> None:
    later = SyntheticHistory(21, revisions=80)
    storage.save_history(later)
    for args in ((), ("--at=75",)):
        stdout, stderr = storage.run_export(*args)
        assert not stdout
        assert "who can write to the archive, add --unsigned" in stderr
    stdout, stderr = storage.run_export("--at=75", "--unsigned")
    assert stdout
    assert "Warning: without a key" in stderr


def test_signed_increments_on_unsigned_full_backup_require_flag(
    tmp_path: Path, capfd: OutputCapture
) -> None:
    """In this scenario, signing was enabled after the last full backup, and the cluster was lost
    before it could take a signed full backup."""
    storage = SignedArchiveFixture(tmp_path, capfd)
    storage.save_history(REAL_HISTORY)
    publish_key(storage.open_archive(storage.key), REAL_HISTORY.cluster)
    history = SyntheticHistory(21, revisions=70)
    history.timeline = REAL_HISTORY.timeline
    asyncio.run(
        history.save_incremental_backup(storage.open_archive(storage.key), tmp_path, 60, 70)
    )
    assert re.search("the full backup is missing.* add --unsigned", storage.run_export()[1])
    stdout, stderr = storage.run_export("--unsigned")
    assert stdout, stderr


def test_deleted_newest_backups_stop_restore(storage: SignedArchiveFixture) -> None:
    """The newest backups were deleted, but the record of their verification remains."""
    marker = BackupObject(
        REAL_HISTORY.cluster,
        REAL_HISTORY.timeline,
        BackupObjectKind.TEST,
        REAL_HISTORY.last_revision,
        START_TIME + REAL_HISTORY.last_revision,
    )
    asyncio.run(storage.open_archive(storage.key).write_json_marker(marker, {}))
    assert "Warning" not in storage.run_export()[1]
    max(storage.directory.glob("archive/*/*/changes/*")).unlink()
    stdout, stderr = storage.run_export()
    assert not stdout
    assert "revisions 56 to 60 are missing" in stderr
    assert "add --at 55" in stderr
    storage.choose_revision(55)
    assert storage.run_export()[0] == storage.run_export("--at=55")[0] != ""


def test_future_dated_backups_are_restored(
    storage: SignedArchiveFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock of the machine that restores may be the wrong one."""
    newest, _ = storage.run_export()
    monkeypatch.setattr("time.time", lambda: START_TIME - DAY_SECONDS)
    assert storage.run_export()[0] == newest


def test_signed_by_accepts_only_given_keys(storage: SignedArchiveFixture) -> None:
    untrusted = storage.other_key.public_key
    stdout, stderr = storage.run_export("--signed-by", untrusted)
    assert not stdout
    assert "no backup of cluster c1 is signed with a known key" in stderr
    assert "is not a valid public key" in storage.run_export("--signed-by=me")[1]


@pytest.mark.parametrize("is_published", [True, False])
def test_second_key_stops_a_restore_that_names_none(
    storage: SignedArchiveFixture, is_published: bool
) -> None:
    """Even if the record of the real key has expired, the other one is not the only key."""
    storage.save_history(FORGED_HISTORY, storage.other_key)
    for path in (
        () if is_published else storage.directory.glob(f"*/*/keys/{storage.key.public_key}*")
    ):
        path.unlink()
    stdout, stderr = storage.run_export()
    assert not stdout
    assert f"--signed-by {storage.other_key.public_key} (cluster c1, last backup" in stderr
    assert (storage.key.public_key in stderr) == is_published


def test_summary_limits_number_of_forged_timelines(storage: SignedArchiveFixture) -> None:
    for day in range(150):
        timeline = generate_timeline_name(START_TIME)
        backup = BackupObject(1, timeline, BackupObjectKind.FULL, 5, START_TIME + day)
        asyncio.run(storage.open_archive().write_json_marker(backup, {}))
    listing = asyncio.run(list_backups(storage.open_archive(), 1, {storage.key.public_key}))
    assert len(summarize_timelines(listing, START_TIME + DAY_SECONDS)) == 100


@pytest.mark.realtime
def test_only_ed25519_openssl_keys_are_accepted(tmp_path: Path) -> None:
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
                SigningKey.load(path)
            continue
        command = ["openssl", "pkey", "-in", str(path), "-pubout", "-outform", "DER"]
        public = subprocess.run(command, check=True, capture_output=True).stdout
        assert SigningKey.load(path).public_key == public[-32:].hex()
    with pytest.raises(BackupError, match="No such file"):
        SigningKey.load(tmp_path / "none")
