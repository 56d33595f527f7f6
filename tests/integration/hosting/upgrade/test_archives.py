"""Archives of every release are restored whole, after ``kvorumutl upgrade`` if they need it."""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any

import obstore
import pytest

from harness.polling import HANG_SECONDS
from harness.random_seeds import make_rng
from harness.s3_server import ProxiedS3Bucket
from harness.stored_samples import unpack_sample
from kvorum._common.stored_formats import ARCHIVE
from kvorum._hosting.upgrade.archives.conversion import upgrade_archive
from kvorum._hosting.upgrade.archives.inventory import SignatureOptions
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._member.backend import Bucket
from kvorum._member.mvcc.offline_reader import read_live_records
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import store_lineage
from kvorum._operations.backup.errors import ArchiveAccessError, BackupError, EmptyArchiveError
from kvorum._operations.backup.lineage import Lineage
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
    parse_object_name,
)
from kvorum._operations.backup.restore_point import RestoreRequest, find_restore_point
from kvorum._operations.backup.signing import SigningKey
from kvorum._wire.pb import mvccpb
from tests.integration.hosting.upgrade.earlier_archives import add_record, downgrade
from tests.integration.operations.backup.archive_fixture import ArchiveFixture, generate_key
from tests.integration.operations.backup.synthetic_history import START_TIME, SyntheticHistory

pytestmark = pytest.mark.realtime

UTL = Path(sys.executable).with_name("kvorumutl")
OLD_KEY, NEW_KEY = generate_key(), generate_key()
SIGNED = SignatureOptions(NEW_KEY, [OLD_KEY.public_key])
CONVERT = "earlier release of Kvorum. To convert it, run: kvorumutl upgrade "


def upgrade(url: str, options: SignatureOptions = SIGNED) -> list[str]:
    said: list[str] = []
    asyncio.run(upgrade_archive(Archive(url), options, said.append))
    return said


def list_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def restore(
    url: str, directory: Path, at: int | datetime | None = None, *keys: str
) -> tuple[list[mvccpb.KeyValue], dict[Bucket, set[bytes]]]:
    """Return the keys of the application, and the names of the users and the leases."""
    identity = directory / "sample.identity"
    archive = Archive(url, identity=str(identity) if identity.exists() else "")
    request = RestoreRequest(Caller.TOOL, set(keys), at=at)
    point = asyncio.run(find_restore_point([archive], request, directory))
    with point.open_view(b"app/") as (view, _):
        records = sorted(read_live_records(view).items())
        names = {
            bucket: {name for chunk in view.chunks(bucket, 100) for name, _ in chunk}
            for bucket in (Bucket.AUTH_USERS, Bucket.LEASE)
        }
    return [mvccpb.KeyValue.FromString(record) for _, record in records], names


def check_moments(url: str, directory: Path, moments: list[dict[str, Any]], *keys: str) -> None:
    for moment in moments:
        time = datetime.fromisoformat(moment["time"]).replace(tzinfo=UTC)
        for at in (moment["revision"], time, *([None] if moment is moments[-1] else [])):
            pairs, _ = restore(url, directory, at, *keys)
            assert {one.key.decode(): one.value.decode() for one in pairs} == moment["keys"], at


# The samples


@pytest.mark.parametrize("name", ["archive-1", "archive-2", "archive-3-rollback", "archive-4"])
def test_sample_is_restored_whole(tmp_path: Path, name: str) -> None:
    expected, url = unpack_sample(name, tmp_path)["expected"], (tmp_path / "archive").as_uri()
    before = list_files(tmp_path / "archive")
    if name != "archive-4":
        with pytest.raises(BackupError, match=CONVERT):
            restore(url, tmp_path)
        assert list_files(tmp_path / "archive") == before
    upgrade(url, SignatureOptions(drops_signatures=True))
    assert (list_files(tmp_path / "archive") == before) == (name == "archive-4")
    pairs, names = restore(url, tmp_path)
    assert expected["keys"] == [
        [p.key.decode(), p.value.hex(), p.create_revision, p.mod_revision, p.version, p.lease]
        for p in pairs
    ]
    assert names[Bucket.AUTH_USERS] == {user.encode() for user in expected.get("users", ())}
    assert names[Bucket.LEASE] >= {bytes.fromhex(lease) for lease in expected.get("leases", ())}
    assert upgrade(url)[0] == "The archive already has the current format."


def test_newest_sample_is_what_the_code_writes(tmp_path: Path) -> None:
    """If this fails, the archive needs a new version."""
    details, archive = unpack_sample(f"archive-{ARCHIVE.version}", tmp_path), tmp_path / "archive"
    check_moments(archive.as_uri(), tmp_path, details["moments"], *details["signed_by"])
    for path in archive.glob("*/*/*/*"):
        backup = parse_object_name(str(path.relative_to(archive)))
        assert backup is not None
        nonce = backup.display_name[-4:]
        assert backup.with_new_name(nonce).name.startswith(
            f"{backup.display_name}-{backup.digest}."
        )
    kinds = {kind.value for kind in BackupObjectKind}
    assert kinds == {"full", "changes", "tests", "damaged"}
    fresh = tmp_path / "fresh"
    asyncio.run(store_lineage(Archive(fresh.as_uri(), create=True), 1, Lineage(), NEW_KEY))
    (written,), (stored, *_) = fresh.glob("*/lineage/*"), archive.glob("*/lineage/*")
    assert len(written.name) == len(stored.name)
    new, old = (json.loads(path.read_bytes()) for path in (written, stored))
    assert list(new) == list(old)
    assert all(len(new[field]) == len(old[field]) for field in new if new[field])


@pytest.mark.slow
def test_encrypted_bucket_with_a_restored_cluster(
    tmp_path: Path, s3_bucket: ProxiedS3Bucket
) -> None:
    details, url = unpack_sample("archive-3", tmp_path), s3_bucket.url
    store, files = Archive(url)._store, list_files(tmp_path / "archive")
    objects = {str(path.relative_to(tmp_path / "archive")): data for path, data in files.items()}
    for name, data in objects.items():
        obstore.put(store, name, data)
    (tmp_path / "new.key").write_bytes(NEW_KEY.encode())

    def run(*flags: str) -> str:
        command = [UTL, "upgrade", url, *flags]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert bool(done.returncode) == bool(done.stderr)
        return done.stderr

    flags = "--signing-key=new.key", f"--signed-by={','.join(details['signed_by'])}"
    assert "their new names need a signature" in run()
    assert "not signed with a trusted key" in run(flags[0], f"--signed-by={OLD_KEY.public_key}")
    name = max(name for name in objects if "/changes/" in name)
    obstore.put(store, forged := name.replace("Z-1", "Z-2"), objects[name])
    assert "has a forged signature" in run(*flags)
    obstore.delete(store, forged)
    assert {one["path"] for one in obstore.list(store).collect()} == objects.keys()
    assert not run(*flags)
    assert not objects.keys() & {one["path"] for one in obstore.list(store).collect()}
    check_moments(url, tmp_path, details["moments"], NEW_KEY.public_key)
    with pytest.raises(BackupError, match="known key"):
        restore(url, tmp_path, None, OLD_KEY.public_key)


# Generated archives


def make_earlier(directory: Path, version: int, seed: int = 1) -> tuple[ArchiveFixture, Any]:
    storage, history = ArchiveFixture(directory), SyntheticHistory(seed, 40)
    storage.save_history(history)
    downgrade(storage.directory, version, OLD_KEY, random.Random(seed))
    return storage, history


def check_is_right_or_refused(storage: ArchiveFixture, history: SyntheticHistory) -> None:
    try:
        restored = storage.restore_keys()
    except BackupError as error:
        refusal = str(error)
    else:
        assert restored == (history.last_revision, history.states[-1])
        return
    assert CONVERT in refusal or "the backups: they end" in refusal


def check_is_whole(storage: ArchiveFixture, history: SyntheticHistory, rng: random.Random) -> None:
    assert storage.restore_keys() == (history.last_revision, history.states[-1])
    for revision in rng.sample(range(5, history.last_revision), 4):
        restored, records, leases, _ = asyncio.run(storage.restore(str(revision)))
        assert (restored, records) == (revision, history.states[revision])
        assert set(leases) >= history.leases[revision].keys()
    names = [path.relative_to(storage.directory) for path in storage.directory.glob("*/*/*/*")]
    assert len(names) == 7
    assert all(parse_object_name(str(name)) for name in names)


@pytest.mark.parametrize("version", [1, 2, 3])
def test_interrupted_conversion_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int, seed: int
) -> None:
    rng, (storage, history) = random.Random(seed), make_earlier(tmp_path, version, seed)
    steps_left, write, delete = 0, Archive._write, obstore.delete_async

    def interruptible(step: Callable[..., Any]) -> Callable[..., Any]:
        async def run(*args: Any) -> None:
            nonlocal steps_left
            if (steps_left := steps_left - 1) < 0:
                raise OSError("interrupted")
            await step(*args)

        return run

    monkeypatch.setattr(Archive, "_write", interruptible(write))
    monkeypatch.setattr(obstore, "delete_async", interruptible(delete))
    while True:
        steps_left = rng.randrange(1, 6)
        try:
            upgrade(storage.archive.url, SIGNED._replace(accepts_unsigned=True))
        except ArchiveAccessError:
            check_is_right_or_refused(storage, history)
        else:
            assert storage.restore_keys() == (history.last_revision, history.states[-1])
            if steps_left >= 0:
                break
    check_is_whole(storage, history, rng)


@pytest.mark.slow
@pytest.mark.parametrize("kills", [2, pytest.param(20, marks=pytest.mark.long)])
def test_killed_conversion_loses_nothing(tmp_path: Path, kills: int) -> None:
    rng = make_rng()
    (tmp_path / "new.key").write_bytes(NEW_KEY.encode())
    flags = f"--signing-key={tmp_path / 'new.key'}", f"--signed-by={OLD_KEY.public_key}"
    while kills:
        shutil.rmtree(tmp_path / "archive", ignore_errors=True)
        storage, history = make_earlier(tmp_path, rng.choice([2, 3]), rng.getrandbits(32))
        command = [UTL, "upgrade", storage.archive.url, *flags]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            deadline = time.monotonic() + HANG_SECONDS
            while not any(storage.directory.glob(f"*/keys/{NEW_KEY.public_key}-*")):
                assert time.monotonic() < deadline
            time.sleep(rng.uniform(0, 0.06))
            process.kill()
        kills -= process.returncode != 0
        check_is_right_or_refused(storage, history)
        upgrade(storage.archive.url)
        check_is_whole(storage, history, rng)


def change_content(directory: Path) -> None:
    path = max(directory.glob("*/*/changes/*"))
    path.write_bytes(path.read_bytes()[::-1])


def add_other_cluster(version: int) -> Callable[[Path], None]:
    def add(directory: Path) -> None:
        ArchiveFixture(directory.parent).save_history(SyntheticHistory(2, 40, cluster=0xC2))
        downgrade(directory, version, generate_key(), random.Random(2))

    return add


@pytest.mark.parametrize(
    ("tamper", "message"),
    [
        (change_content, "is damaged or forged"),
        (add_other_cluster(1), "Only if you trust them all, add --unsigned"),
        (add_other_cluster(3), "Only if cluster c2 and its key are yours, add [0-9a-f]{64} to"),
    ],
    ids=["changed", "unsigned", "other-key"],
)
def test_nothing_forged_gets_a_signature(
    tmp_path: Path, tamper: Callable[[Path], None], message: str
) -> None:
    storage, _ = make_earlier(tmp_path, 3)
    genuine = set(list_files(storage.directory).values()) | {NEW_KEY.public_key.encode()}
    tamper(storage.directory)
    before = list_files(storage.directory)
    with pytest.raises(UpgradeError, match=message):
        upgrade(storage.archive.url)
    after = list_files(storage.directory)
    assert after.items() >= before.items()
    added = [path for path in after.keys() - before.keys() if path.parent.name != "tmp"]
    assert genuine.issuperset(after[path] for path in added)


def add_history(storage: ArchiveFixture, revisions: int, delay: int, cluster: int) -> Any:
    """Add a timeline that has only a full backup."""
    history = SyntheticHistory(revisions, revisions, cluster)
    history.timeline = generate_timeline_name(START_TIME + delay)
    full = asyncio.run(history.save_full_backup(storage.archive, storage.work_dir, revisions))
    later = full._replace(time=START_TIME + delay + revisions).with_new_name()
    (storage.directory / full.name).rename(storage.directory / later.name)
    return history


@pytest.mark.parametrize("cluster", [0xC1, 0xC2], ids=["rollback", "two-clusters"])
@pytest.mark.parametrize("signer", [OLD_KEY, generate_key()], ids=["chosen", "other-key"])
def test_only_a_signed_choice_decides_between_histories(
    tmp_path: Path, cluster: int, signer: SigningKey
) -> None:
    storage, first = make_earlier(tmp_path, 2)
    second = add_history(storage, 10, 1000, cluster)
    downgrade(storage.directory, 2, OLD_KEY, random.Random(1))
    choices = [[1, cluster, [] if cluster == first.cluster else [first.cluster], 40]]
    timelines = [[cluster, 1, [first.timeline]]] if cluster == first.cluster else []
    add_record(storage.directory, cluster, signer, choices=choices, timeline_choices=timelines)
    if signer is not OLD_KEY:
        with pytest.raises(UpgradeError, match=f"add {signer.public_key} to --signed-by"):
            upgrade(storage.archive.url)
    upgrade(storage.archive.url, SignatureOptions(NEW_KEY, [OLD_KEY.public_key, signer.public_key]))
    assert storage.restore_keys() == (10, second.states[-1])


@pytest.mark.parametrize("options", [SIGNED, SIGNED._replace(signer=None, drops_signatures=True)])
def test_choice_counts_although_its_cluster_has_no_backups(
    tmp_path: Path, options: SignatureOptions
) -> None:
    storage, first = make_earlier(tmp_path, 3)
    second = add_history(storage, 10, 1000, 0xC2)
    downgrade(storage.directory, 3, OLD_KEY, random.Random(1))
    (storage.directory / f"{0xC3:016x}").mkdir()
    add_record(storage.directory, 0xC3, OLD_KEY, choices=[[1, 0xC2, [first.cluster], 40]])
    upgrade(storage.archive.url, options)
    assert storage.restore_keys() == (10, second.states[-1])


def test_record_counts_although_its_cluster_has_only_current_backups(tmp_path: Path) -> None:
    storage, first = make_earlier(tmp_path, 3)
    second = add_history(storage, 50, 1000, 0xC2)
    add_record(storage.directory, second.cluster, OLD_KEY, ancestors=[[first.cluster, 40]])
    upgrade(storage.archive.url, SIGNED._replace(signer=None, drops_signatures=True))
    assert storage.restore_keys() == (50, second.states[-1])


@pytest.mark.slow
@pytest.mark.parametrize("version", [2, 3])
def test_another_conversion_can_finish_before_any_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int, seed: int
) -> None:
    reads_left, url = 0, ""

    def overtaken(read: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            nonlocal reads_left
            if (reads_left := reads_left - 1) == 0:
                with ThreadPoolExecutor() as other:
                    other.submit(upgrade, url).result()
            return read(*args, **kwargs)

        return run

    for name in ("list_object_pages", "read_object", "read_chunks"):
        monkeypatch.setattr(Archive, name, overtaken(getattr(Archive, name)))
    for reads in count(1):
        (directory := tmp_path / str(reads)).mkdir()
        storage, history = make_earlier(directory, version, seed)
        add_record(storage.directory, history.cluster, OLD_KEY, ancestors=[[0xC0, 1]])
        reads_left, url = reads, storage.archive.url
        upgrade(url)
        if reads_left > 0:
            break
        check_is_whole(storage, history, random.Random(seed))


def test_rollback_without_a_record_needs_a_choice(tmp_path: Path) -> None:
    storage, first = make_earlier(tmp_path, 2)
    add_history(storage, 10, 1000, first.cluster)
    downgrade(storage.directory, 2, OLD_KEY, random.Random(1))
    upgrade(storage.archive.url)
    with pytest.raises(BackupError, match="several lines of history"):
        storage.restore_keys()


def test_tested_revision_that_is_missing_still_stops_a_restore(tmp_path: Path) -> None:
    storage, history = ArchiveFixture(tmp_path), SyntheticHistory(1, 40)
    storage.save_history(history)
    test = BackupObject(history.cluster, history.timeline, BackupObjectKind.TEST, 41, START_TIME)
    asyncio.run(storage.archive.write_json_marker(test, {}))
    downgrade(storage.directory, 3, OLD_KEY, random.Random(1))
    upgrade(storage.archive.url)
    with pytest.raises(BackupError, match="41 are missing, although they were backed up"):
        storage.restore_keys()


def test_mistyped_secret_signs_nothing(tmp_path: Path) -> None:
    storage, _ = make_earlier(tmp_path, 3)
    with pytest.raises(UpgradeError, match="no backup was taken with the secret"):
        upgrade(storage.archive.url, SIGNED._replace(secret_keys=[NEW_KEY.public_key]))


@pytest.mark.parametrize(("replaced", "is_fork"), [(40, False), (39, True)])
def test_recorded_restore_replaces_its_ancestor_unless_that_went_on(
    tmp_path: Path, replaced: int, is_fork: bool
) -> None:
    storage, first = make_earlier(tmp_path, 3)
    second = add_history(storage, 50, 1000, 0xC2)
    downgrade(storage.directory, 3, OLD_KEY, random.Random(1))
    add_record(storage.directory, second.cluster, OLD_KEY, ancestors=[[first.cluster, replaced]])
    upgrade(storage.archive.url)
    if is_fork:
        with pytest.raises(BackupError, match="several lines of history"):
            storage.restore_keys()
    else:
        assert storage.restore_keys() == (50, second.states[-1])
        assert storage.restore_keys(20) == (20, first.states[20])


def test_earlier_backups_stop_only_the_restores_that_may_need_them(tmp_path: Path) -> None:
    storage, _ = make_earlier(tmp_path, 3)
    with pytest.raises(BackupError, match=CONVERT) as refusal:
        storage.restore_keys()
    assert not isinstance(refusal.value, EmptyArchiveError)  # embed.join would start empty
    upgraded = add_history(storage, 50, 1000, 0xC1)
    assert storage.restore_keys() == (50, upgraded.states[-1])
    with pytest.raises(BackupError, match=CONVERT):
        storage.restore_keys(20)


@pytest.mark.parametrize(
    ("name", "is_later"),
    [
        ("{cluster}/format-99", True),
        ("{timeline}/changes/{0:020}-{1:020}-whatever.new", True),
        ("{backup}.bak", False),
        ("{timeline}/changes/{0:020}-{1:020}-upload#1", False),
        ("{timeline}/changes/.DS_Store", False),
    ],
)
def test_later_format_is_refused_and_strays_are_not(
    tmp_path: Path, name: str, is_later: bool
) -> None:
    storage, history = ArchiveFixture(tmp_path), SyntheticHistory(1, 40)
    storage.save_history(history)
    backup = storage.list_files(BackupObjectKind.CHANGES)[-1]
    places = {"backup": backup, "timeline": backup.parents[1], "cluster": backup.parents[2]}
    Path(name.format(40, 41, **places)).touch()
    before = list_files(storage.directory)
    if is_later:
        with pytest.raises(BackupError, match="from a later release"):
            storage.restore_keys()
        with pytest.raises(UpgradeError, match="from a later release"):
            upgrade(storage.archive.url)
    else:
        assert storage.restore_keys() == (40, history.states[-1])
    assert list_files(storage.directory) == before
