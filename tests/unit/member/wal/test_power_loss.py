"""Tests that the WAL survives a power loss at any point while it is being created, appended to, or
switched to a new segment."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvorum._member.raft.types import ConfState, Entry, EntryType, HardState
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.log import WAL, open_log
from kvorum._member.wal.reader import read_log
from kvorum._member.wal.segment_names import wal_exists
from kvorum._member.wal.snapshot_record import SnapshotRecord
from tests.unit.member.wal import reference_wal_parser
from tests.unit.member.wal.power_loss_disk import PowerLossDisk, SimulatedPowerLoss

SEGMENT_BYTES = 3000
DATA_LOSS_SEEDS = (None, 1, 2)


def run_write_workload(log: WAL, synced_index: list[int]) -> None:
    """Write enough data to span several segments. The writes include batches of entries, updates of
    the commit index alone, and a snapshot record."""
    index = 0
    for iteration in range(8):
        batches = []
        for size in (10, 700 + 90 * iteration):
            index += 1
            state = HardState(1 + iteration // 5, 1, index - 1)
            batches.append(log.encode(state, [Entry(1, index, EntryType.NORMAL, b"x" * size)]))
        log.write_all(batches[:1] if iteration % 2 else batches)
        if iteration % 2:
            log.write(batches[1])
        synced_index[0] = index
        log.write(log.encode(HardState(1 + iteration // 5, 1, index), []))
        if iteration == 6:
            log.write(log.encode_snapshot(SnapshotRecord(index, 1, ConfState((1,)))))


def verify_and_append(directory: Path, synced_index: int) -> None:
    log, result = open_log(directory, segment_size=SEGMENT_BYTES)
    indexes = [entry.index for entry in result.entries]
    assert indexes == list(range(1, len(indexes) + 1))
    assert len(indexes) >= synced_index, "a synced entry was lost"
    next_index = len(indexes) + 1
    for index in (next_index, next_index + 1):
        log.write(log.encode(None, [Entry(9, index, EntryType.NORMAL, b"y" * SEGMENT_BYTES)]))
    log.close()
    reference_wal_parser.parse_and_verify_wal(directory)
    assert len(read_log(directory).entries) == next_index + 1


@pytest.mark.slow
def test_wal_survives_power_loss_while_appending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = 0
    finished = False
    while not finished:
        root = tmp_path / str(steps)
        root.mkdir()
        log = WAL.create(root / "wal", b"meta", segment_size=SEGMENT_BYTES)
        disk = PowerLossDisk(monkeypatch, steps)
        synced_index = [0]
        try:
            run_write_workload(log, synced_index)
            finished = True
        except SimulatedPowerLoss:
            pass
        disk.restore_syscalls()
        for seed in DATA_LOSS_SEEDS:
            copy = tmp_path / f"{steps}-{seed}"
            disk.copy_surviving_files(root, copy, None if seed is None else seed * 1000 + steps)
            try:
                verify_and_append(copy / "wal", synced_index[0])
            except BaseException:
                print(f"power loss before step {steps}, seed {seed}")
                raise
            shutil.rmtree(copy)
        log.write_error = WALError(root, "power cut")
        log.close()
        shutil.rmtree(root)
        steps += 1
    assert steps > 30


def test_wal_survives_power_loss_during_creation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = 0
    finished = False
    outcomes = set()
    while not finished:
        root = tmp_path / str(steps)
        root.mkdir()
        disk = PowerLossDisk(monkeypatch, steps)
        try:
            WAL.create(root / "wal", b"meta", segment_size=SEGMENT_BYTES).close()
            finished = True
        except SimulatedPowerLoss:
            pass
        disk.restore_syscalls()
        for seed in DATA_LOSS_SEEDS:
            copy = tmp_path / f"{steps}-{seed}"
            disk.copy_surviving_files(root, copy, seed)
            has_wal = wal_exists(copy / "wal")
            outcomes.add(has_wal)
            if not has_wal:
                WAL.create(copy / "wal", b"meta", segment_size=SEGMENT_BYTES).close()
            verify_and_append(copy / "wal", 0)
        steps += 1
    assert steps > 5
    assert outcomes == {True, False}


@pytest.mark.parametrize(("leftover", "segments"), [("0.tmp", 2), ("1.tmp", 3)])
def test_stale_records_from_interrupted_cut_do_not_reappear(
    tmp_path: Path, leftover: str, segments: int
) -> None:
    """A switch to a new segment was interrupted, and left stale records in that segment's temporary
    file. The new writes are too short to overwrite all of those records."""
    directory = tmp_path / "wal"
    log = WAL.create(directory, b"meta", segment_size=SEGMENT_BYTES)
    batches = [log.encode(None, [Entry(1, i, EntryType.NORMAL, b"x" * 200)]) for i in range(1, 99)]
    stale = next(batch.cut.header for batch in batches if batch.cut) * 30
    log.close()
    (directory / leftover).write_bytes(stale)
    log, _ = open_log(directory, segment_size=SEGMENT_BYTES)
    index = 0
    while len(list(directory.glob("*.wal"))) < segments:
        index += 1
        log.write(log.encode(None, [Entry(1, index, EntryType.NORMAL, b"x" * 200)]))
    log.close()
    reference_wal_parser.parse_and_verify_wal(directory)
    assert len(read_log(directory).entries) == index


class SyscallRecorder:
    """Records each system call that modifies the disk, along with the name of its file."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: list[tuple[str, str]] = []
        for name in ("pwrite", "ftruncate", "fdatasync", "fsync", "rename"):
            self._intercept_syscall(monkeypatch, name, getattr(os, name))

    def _intercept_syscall(
        self, monkeypatch: pytest.MonkeyPatch, name: str, original: Callable[..., Any]
    ) -> None:
        def wrapper(target: Any, *args: Any) -> Any:
            if threading.current_thread() is threading.main_thread():
                path = os.readlink(f"/proc/self/fd/{target}") if name != "rename" else target
                self.calls.append((name, Path(path).name))
            return original(target, *args)

        monkeypatch.setattr(os, name, wrapper)


def test_segment_is_synced_before_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = WAL.create(tmp_path / "wal", b"meta", segment_size=SEGMENT_BYTES)
    first = log.directory / f"{0:016x}-{0:016x}.wal"
    recorder = SyscallRecorder(monkeypatch)
    log.write(log.encode(None, [Entry(1, 1, EntryType.NORMAL, b"x" * SEGMENT_BYTES)]))
    assert recorder.calls == [
        ("pwrite", first.name),
        ("ftruncate", first.name),
        ("fdatasync", first.name),
        ("pwrite", "0.tmp"),
        ("fdatasync", "0.tmp"),
        ("rename", "0.tmp"),
        ("fsync", "wal"),
    ]
    log.close()


def test_new_wal_is_synced_before_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = SyscallRecorder(monkeypatch)
    log = WAL.create(tmp_path / "data" / "wal", b"meta", segment_size=SEGMENT_BYTES)
    assert recorder.calls == [
        ("ftruncate", "0.tmp"),
        ("pwrite", "0.tmp"),
        ("fsync", "0.tmp"),
        ("rename", "0.tmp"),
        ("fsync", "wal"),
        ("fsync", "data"),
    ]
    log.close()


def test_entries_read_at_startup_survive_power_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process writes an entry and is killed before it can sync. After the restart, the member
    might acknowledge that entry, so opening the WAL must make it durable."""
    root = tmp_path / "data"
    WAL.create(root / "wal", b"meta", segment_size=SEGMENT_BYTES).close()
    disk = PowerLossDisk(monkeypatch, steps=1000)
    killed, _ = open_log(root / "wal", segment_size=SEGMENT_BYTES)
    killed.begin_external_sync(
        [killed.encode(HardState(7, 3, 0), [Entry(7, 1, EntryType.NORMAL, b"x" * 1500)])]
    )
    killed._close_files()
    log, result = open_log(root / "wal", segment_size=SEGMENT_BYTES)
    assert (result.hard_state, len(result.entries)) == (HardState(7, 3, 0), 1)
    disk.restore_syscalls()
    log.close()
    for seed in range(8):
        disk.copy_surviving_files(root, tmp_path / f"copy{seed}", seed)
        assert read_log(tmp_path / f"copy{seed}" / "wal") == result


def test_open_rewrites_and_syncs_last_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failed fsync, Linux marks pages as clean even though they never reached the disk.
    Another fsync would skip them, so they have to be written again."""
    log = WAL.create(tmp_path / "wal", b"meta", segment_size=SEGMENT_BYTES)
    log.write(log.encode(None, [Entry(1, 1, EntryType.NORMAL, b"x" * 100)]))
    size = log._offset
    log.close()
    first = log.directory / f"{0:016x}-{0:016x}.wal"
    content = first.read_bytes()
    rewrites: list[tuple[int, int]] = []
    pwrite = os.pwrite

    def record_pwrite(fd: int, data: bytes, offset: int) -> int:
        rewrites.append((offset, len(data)))
        return pwrite(fd, data, offset)

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", record_pwrite)
        recorder = SyscallRecorder(monkeypatch)
        log, _ = open_log(tmp_path / "wal", segment_size=SEGMENT_BYTES)
    assert rewrites == [(0, size)]
    assert recorder.calls == [
        ("ftruncate", first.name),
        ("pwrite", first.name),
        ("fdatasync", first.name),
        ("fsync", "wal"),
        ("fsync", tmp_path.name),
    ]
    log.close()
    assert first.read_bytes() == content


def test_directory_can_be_moved_while_it_is_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, iterdir = tmp_path / "wal", Path.iterdir
    directory.mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", lambda path: path.rmdir() or iterdir(path))
        assert not wal_exists(directory)
