"""Every kind of restore follows an operator's choice of a timeline."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from kvorum._hosting.provisioning.archive_restore import RestoreSource, plan_restore
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.object_names import (
    BackupObjectKind,
    format_time,
    generate_timeline_name,
)
from tests.integration.operations.backup.archive_fixture import (
    ArchiveFixture,
    choose,
    generate_key,
    publish_key,
    store_divergences,
)
from tests.integration.operations.backup.synthetic_history import START_TIME, SyntheticHistory

CLUSTER = 0xC1


def publish_new_key(archive: Archive) -> str:
    archive.signer = generate_key()
    publish_key(archive, CLUSTER)
    return archive.key


def save(storage: ArchiveFixture, history: SyntheticHistory, full: int, last: int) -> None:
    asyncio.run(history.save_full_backup(storage.archive, storage.work_dir, full))
    asyncio.run(history.save_incremental_backup(storage.archive, storage.work_dir, full, last))


def plan(storage: ArchiveFixture) -> None:
    source = RestoreSource(Caller.UP, storage.archive.url, "", [storage.archive.key])
    plan_restore(source, str(storage.work_dir))


def test_earlier_states_come_only_from_the_chosen_timeline(tmp_path: Path) -> None:
    storage, other, chosen = ArchiveFixture(tmp_path), SyntheticHistory(1), SyntheticHistory(2, 40)
    late = format_time(START_TIME + 55)
    storage.save_history(other, (5,))
    storage.save_history(chosen, (5,))
    store_divergences(storage.archive, CLUSTER, chosen.timeline, other.timeline)
    with pytest.raises(BackupError, match="several lines of history"):
        storage.restore_keys(late)
    choose([storage.archive], CLUSTER, chosen.timeline)
    assert storage.restore_keys(late) == (40, chosen.states[40])
    min(storage.directory.glob(f"*/{chosen.timeline}/changes/*")).unlink()
    with pytest.raises(BackupError, match=f"add --cluster-id c1/{other.timeline}$"):
        storage.restore_keys(30)


@pytest.mark.parametrize("is_same_timeline", [True, False])
@pytest.mark.parametrize("copy_ends", [(30,), (26, 37)], ids=["same end", "other ends"])
def test_unrecorded_copy_is_found_by_its_writes(
    tmp_path: Path, is_same_timeline: bool, copy_ends: tuple[int, ...]
) -> None:
    storage, original = ArchiveFixture(tmp_path), SyntheticHistory(1, 20)
    save(storage, original, 5, 20)
    copy = SyntheticHistory(1, 20)
    original.continue_with(2, 30)
    copy.continue_with(3, copy_ends[-1])
    if is_same_timeline:
        copy.timeline = original.timeline
    else:
        asyncio.run(copy.save_full_backup(storage.archive, storage.work_dir, 20))
    for history, ends in (original, (30,)), (copy, copy_ends):
        for after, last in zip((20, *ends), ends, strict=False):
            asyncio.run(history.save_incremental_backup(storage.archive, tmp_path, after, last))
    with pytest.raises(BackupError, match="several lines of history") as raised:
        storage.restore_keys()
    restored = []
    for timeline in re.findall(r"backup choose c1/(\S+)", str(raised.value)):
        choose([storage.archive], CLUSTER, timeline)
        restored.append(storage.restore_keys()[1])
    assert len(restored) == 2
    assert all(history.states[-1] in restored for history in (original, copy))


def test_writers_that_repeat_each_other_need_no_choice(tmp_path: Path) -> None:
    storage, history = ArchiveFixture(tmp_path), SyntheticHistory(1)
    for step in (7, 11, 13):
        history.writer = f"{step:08x}"
        storage.save_history(history, (5,), step)
    assert storage.restore_keys() == (60, history.states[60])


def test_abandoned_timeline_does_not_hide_unverified_backups(tmp_path: Path) -> None:
    storage, other, chosen = ArchiveFixture(tmp_path), SyntheticHistory(1), SyntheticHistory(2)
    publish_new_key(storage.archive)
    save(storage, other, 5, 60)
    save(storage, chosen, 5, 20)
    choose([storage.archive], CLUSTER, chosen.timeline)
    key = publish_new_key(stranger := Archive(storage.archive.url))
    asyncio.run(chosen.save_incremental_backup(stranger, storage.work_dir, 20, 40))
    with pytest.raises(SetupError, match=f"not signed with a known key.* --signed-by {key},"):
        plan(storage)


def test_cutoff_in_an_earlier_timeline_can_be_taken_back(tmp_path: Path) -> None:
    storage, history = ArchiveFixture(tmp_path), SyntheticHistory(1)
    first = history.timeline
    save(storage, history, 5, 20)
    history.timeline = generate_timeline_name(START_TIME + 30)
    save(storage, history, 30, 40)
    choose([storage.archive], CLUSTER, first, 20)
    assert storage.restore_keys()[0] == 20
    choose([storage.archive], CLUSTER, history.timeline)
    assert storage.restore_keys()[0] == 40


def test_advice_names_the_given_key(tmp_path: Path) -> None:
    storage = ArchiveFixture(tmp_path)
    publish_new_key(storage.archive)
    key = publish_new_key(storage.archive)
    storage.save_history(SyntheticHistory(1), (5,))
    storage.list_files(BackupObjectKind.CHANGES)[-1].write_bytes(b"")
    with pytest.raises(SetupError, match=f"--signed-by {key} --at"):
        plan(storage)
