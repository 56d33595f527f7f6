"""Tests that opening the WAL skips the entries covered by the snapshot, and no others."""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from kvorum._member.raft.types import ConfState, Entry, EntryType, HardState
from kvorum._member.wal.errors import CorruptLogError
from kvorum._member.wal.log import WAL, open_log
from kvorum._member.wal.reader import ReadResult
from kvorum._member.wal.snapshot_record import SnapshotRecord

SEGMENT_BYTES = 16 << 20
CONF_STATE = ConfState((1,), (), (), (), False)


class GeneratedWAL(NamedTuple):
    """A valid WAL and its expected contents.

    ``results`` pairs each snapshot with the result of reading the WAL from that point. It omits
    snapshots that are followed by a gap in the log.
    """

    directory: Path
    results: list[tuple[SnapshotRecord, ReadResult]]


def generate_random_wal(
    directory: Path, seed: int, segment_size: int = SEGMENT_BYTES
) -> GeneratedWAL:
    """Write a random WAL with overwritten entries, local snapshots and snapshots from the
    leader."""
    rng = random.Random(seed)
    log = WAL.create(directory, b"meta", segment_size=segment_size)
    entries: list[Entry] = []
    snapshots: list[SnapshotRecord] = []
    state = HardState(1, 1, 0)
    term, last, commit = 1, 0, 0
    for _ in range(40):
        for _ in range(rng.randrange(100)):
            # A new leader takes over, and may overwrite uncommitted entries.
            if rng.random() < 0.05:
                term += 1
                last = rng.randrange(commit, last + 1)
            new_entries = [
                Entry(term, last + i, EntryType.NORMAL, rng.randbytes(rng.randrange(2000)))
                for i in range(1, rng.randrange(2, 9))
            ]
            if include_state := rng.random() < 0.3:
                state = HardState(term, 1, commit)
            log.write(log.encode(state if include_state else None, new_entries))
            while entries and entries[-1].index > last:
                entries.pop()
            entries += new_entries
            last = entries[-1].index
            commit = rng.randrange(commit, last + 1)
        if rng.random() < 0.1:  # the leader sends a snapshot that is ahead of the local log
            term, last = term + 1, last + rng.randrange(1, 500)
            commit = last
            snapshots = [SnapshotRecord(last, term, CONF_STATE)]
        else:
            last_committed = next((e for e in reversed(entries) if e.index <= commit), None)
            if last_committed is None or (
                snapshots and last_committed.index <= snapshots[-1].index
            ):
                continue
            snapshots.append(SnapshotRecord(last_committed.index, last_committed.term, CONF_STATE))
        log.write(log.encode_snapshot(snapshots[-1]))
    log.close()
    return GeneratedWAL(
        directory,
        [
            (s, ReadResult(b"meta", state, [e for e in entries if e.index > s.index]))
            for s in snapshots
        ],
    )


def read_from_snapshot(directory: Path, snapshot: SnapshotRecord) -> ReadResult:
    log, result = open_log(directory, snapshot, segment_size=SEGMENT_BYTES)
    log.close()
    return result


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("segment_size", [SEGMENT_BYTES, SEGMENT_BYTES // 64])
def test_all_entries_after_snapshot_are_read(tmp_path: Path, seed: int, segment_size: int) -> None:
    wal = generate_random_wal(tmp_path / "wal", seed, segment_size)
    for snapshot, expected in wal.results:
        assert read_from_snapshot(wal.directory, snapshot) == expected


def copy_with_corrupt_byte(wal: GeneratedWAL, directory: Path, position: int, mask: int) -> Path:
    """Copy the WAL and XOR the byte at ``position`` with ``mask``."""
    shutil.copytree(wal.directory, directory)
    with next(directory.glob("*.wal")).open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes((byte ^ mask,)))
    return directory


@pytest.mark.slow
def test_corruption_before_snapshot_never_drops_later_entries(tmp_path: Path) -> None:
    """The corruption is either reported as an error or has no effect on the result."""
    wal = generate_random_wal(tmp_path / "wal", 1)
    snapshot, expected = wal.results[-2]
    assert expected.entries
    rng = random.Random(1)
    used = len(next(wal.directory.glob("*.wal")).read_bytes().rstrip(b"\0"))
    successes = 0
    for case in range(60):
        copy = copy_with_corrupt_byte(
            wal, tmp_path / str(case), rng.randrange(used // 2), 1 << rng.randrange(8)
        )
        try:
            assert read_from_snapshot(copy, snapshot) == expected
            successes += 1
        except CorruptLogError:
            pass
        shutil.rmtree(copy)
    assert successes > 30  # most of these bytes are entry payloads, which are skipped
