"""A start passes over the entries that its snapshot has, and misses nothing of what follows."""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from kvorum.member.raft.types import ConfState, Entry, EntryType, HardState
from kvorum.member.wal.errors import CorruptLog
from kvorum.member.wal.log import WAL, open_log
from kvorum.member.wal.reading import ReadResult
from kvorum.member.wal.snapshot import SnapshotRecord

SEGMENT = 16 << 20
CONF = ConfState((1,), (), (), (), False)


class Sound(NamedTuple):
    """A log, and what has to be read after each snapshot from which it has no gap."""

    directory: Path
    results: list[tuple[SnapshotRecord, ReadResult]]


def make(directory: Path, seed: int, segment_size: int = SEGMENT) -> Sound:
    """Batches of entries, some replaced by a new leader, with snapshots of its own and received."""
    draw = random.Random(seed)
    log = WAL.create(directory, b"meta", segment_size=segment_size)
    entries: list[Entry] = []
    snapshots: list[SnapshotRecord] = []
    state = HardState(1, 1, 0)
    term, last, commit = 1, 0, 0
    for _ in range(40):
        for _ in range(draw.randrange(100)):
            if draw.random() < 0.05:  # a new leader, who may lack what was not committed
                term += 1
                last = draw.randrange(commit, last + 1)
            new = [
                Entry(term, last + i, EntryType.NORMAL, draw.randbytes(draw.randrange(2000)))
                for i in range(1, draw.randrange(2, 9))
            ]
            if logged := draw.random() < 0.3:
                state = HardState(term, 1, commit)
            log.write(log.encode(state if logged else None, new))
            while entries and entries[-1].index > last:
                entries.pop()
            entries += new
            last = entries[-1].index
            commit = draw.randrange(commit, last + 1)
        if draw.random() < 0.1:  # from the leader, ahead of the log
            term, last = term + 1, last + draw.randrange(1, 500)
            commit = last
            snapshots = [SnapshotRecord(last, term, CONF)]
        else:
            at = next((e for e in reversed(entries) if e.index <= commit), None)
            if at is None or (snapshots and at.index <= snapshots[-1].index):
                continue
            snapshots.append(SnapshotRecord(at.index, at.term, CONF))
        log.write(log.encode_snapshot(snapshots[-1]))
    log.close()
    return Sound(
        directory,
        [
            (s, ReadResult(b"meta", state, [e for e in entries if e.index > s.index]))
            for s in snapshots
        ],
    )


def opened(directory: Path, snapshot: SnapshotRecord) -> ReadResult:
    log, result = open_log(directory, snapshot, segment_size=SEGMENT)
    log.close()
    return result


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("segment_size", [SEGMENT, SEGMENT // 64])
def test_what_follows_a_snapshot_is_complete(tmp_path: Path, seed: int, segment_size: int) -> None:
    sound = make(tmp_path / "wal", seed, segment_size)
    for snapshot, expected in sound.results:
        assert opened(sound.directory, snapshot) == expected


def damaged(sound: Sound, directory: Path, position: int, change: int) -> Path:
    """A copy of the log in which the byte at ``position`` is another."""
    shutil.copytree(sound.directory, directory)
    with next(directory.glob("*.wal")).open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes((byte ^ change,)))
    return directory


@pytest.mark.slow
def test_damage_among_the_entries_that_a_snapshot_has(tmp_path: Path) -> None:
    """It may be refused or without effect, and never costs an entry that is wanted."""
    sound = make(tmp_path / "wal", 1)
    snapshot, expected = sound.results[-2]
    assert expected.entries
    draw = random.Random(1)
    used = len(next(sound.directory.glob("*.wal")).read_bytes().rstrip(b"\0"))
    served = 0
    for case in range(60):
        copy = damaged(
            sound, tmp_path / str(case), draw.randrange(used // 2), 1 << draw.randrange(8)
        )
        try:
            assert opened(copy, snapshot) == expected
            served += 1
        except CorruptLog:
            pass
        shutil.rmtree(copy)
    assert served > 30  # most bytes there are the data of entries, which nobody reads
