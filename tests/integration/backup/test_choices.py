"""Every kind of restore follows an operator's choice of a timeline."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from kvorum.backup.archive import Archive
from kvorum.backup.errors import BackupError
from kvorum.backup.fork_detector import ForkDetector
from kvorum.backup.lineage_records import choose_cluster, store_divergences
from kvorum.backup.listing import publish_key_endorsement
from kvorum.backup.object_names import BackupObjectKind, format_time, generate_timeline_name
from kvorum.backup.signing import SigningKey
from kvorum.provisioning.archive_restore import plan_restore
from kvorum.provisioning.errors import SetupError
from tests.integration.backup.archive_fixture import ArchiveFixture
from tests.integration.backup.synthetic_history import START_TIME, SyntheticHistory

CLUSTER = 0xC1


def publish_new_key(archive: Archive) -> SigningKey:
    key = archive.signer = SigningKey(Ed25519PrivateKey.generate())
    asyncio.run(publish_key_endorsement(archive, CLUSTER, key.public_key, key))
    return key


def save(storage: ArchiveFixture, history: SyntheticHistory, full: int, last: int) -> None:
    asyncio.run(history.save_full_backup(storage.archive, storage.work_dir, full))
    asyncio.run(history.save_incremental_backup(storage.archive, storage.work_dir, full, last))


def test_earlier_states_come_only_from_the_chosen_timeline(tmp_path: Path) -> None:
    storage, other, chosen = ArchiveFixture(tmp_path), SyntheticHistory(1), SyntheticHistory(2, 40)
    key, late = publish_new_key(storage.archive), format_time(START_TIME + 55)
    storage.save_history(other, (5,))
    storage.save_history(chosen, (5,))
    asyncio.run(store_divergences(storage.archive, CLUSTER, chosen.timeline, [other.timeline]))
    with pytest.raises(BackupError, match="several lines of history"):
        storage.restore_keys(late)
    asyncio.run(choose_cluster([storage.archive], CLUSTER, [key], chosen.timeline))
    assert storage.restore_keys(late) == (40, chosen.states[40])
    min(storage.directory.glob(f"*/{chosen.timeline}/changes/*")).unlink()
    with pytest.raises(BackupError, match=f"add --cluster-id c1/{other.timeline}$"):
        storage.restore_keys(30)


def test_abandoned_timeline_does_not_hide_unverified_backups(tmp_path: Path) -> None:
    storage, other, chosen = ArchiveFixture(tmp_path), SyntheticHistory(1), SyntheticHistory(2)
    key, stranger = publish_new_key(storage.archive), Archive(storage.archive.url)
    save(storage, other, 5, 60)
    save(storage, chosen, 5, 20)
    asyncio.run(choose_cluster([storage.archive], CLUSTER, [key], chosen.timeline))
    publish_new_key(stranger)
    asyncio.run(chosen.save_incremental_backup(stranger, storage.work_dir, 20, 40))
    with pytest.raises(SetupError, match="not signed with a known key"):
        plan_restore([storage.archive], "")


def test_cluster_can_take_back_a_cutoff_in_an_earlier_timeline(tmp_path: Path) -> None:
    storage, history = ArchiveFixture(tmp_path), SyntheticHistory(1)
    key, first = publish_new_key(storage.archive), history.timeline
    save(storage, history, 5, 20)
    history.timeline = generate_timeline_name(START_TIME + 30)
    save(storage, history, 30, 40)
    asyncio.run(choose_cluster([storage.archive], CLUSTER, [key], first, 20))
    problem = asyncio.run(ForkDetector(storage.archive, CLUSTER).check(1, history.timeline))
    assert f"backup choose c1/{history.timeline} " in problem
    asyncio.run(choose_cluster([storage.archive], CLUSTER, [key], history.timeline))
    assert storage.restore_keys()[0] == 40


def test_advice_names_the_given_key_and_not_the_oldest(tmp_path: Path) -> None:
    storage = ArchiveFixture(tmp_path)
    publish_new_key(storage.archive)
    key = publish_new_key(storage.archive).public_key
    storage.save_history(SyntheticHistory(1), (5,))
    storage.list_files(BackupObjectKind.CHANGES)[-1].write_bytes(b"")
    with pytest.raises(SetupError, match=f"--signed-by {key} --at"):
        plan_restore([Archive(storage.archive.url, signed_by=[key])], "", has_secret=False)
