"""Tests that torn writes in the WAL are repaired and all other corruption is rejected."""

from __future__ import annotations

import random
import shutil
from itertools import pairwise
from pathlib import Path

import pytest

from kvorum._member.raft.types import Entry, EntryType, HardState
from kvorum._member.wal.errors import CorruptLogError, CRCMismatchError
from kvorum._member.wal.log import WAL, open_log
from kvorum._member.wal.reader import INITIAL_SNAPSHOT, find_latest_snapshot, read_log
from kvorum._member.wal.repair import repair_torn_tail

SEGMENT_BYTES = 20_000
RANDOM_CASE_COUNT = 40


@pytest.fixture(scope="module")
def intact_wal(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An uncorrupted WAL with three segments. The last segment is half full."""
    directory = tmp_path_factory.mktemp("intact") / "wal"
    log = WAL.create(directory, b"meta", segment_size=SEGMENT_BYTES)
    rng = random.Random(0)
    for index in range(1, 61):
        data = bytes(rng.randrange(1, 256) for _ in range(rng.randrange(20, 1600)))
        log.write(log.encode(HardState(1, 1, index), [Entry(1, index, EntryType.NORMAL, data)]))
    log.close()
    return directory


class CorruptibleWALCopy:
    """A copy of the WAL, with helpers for corrupting its last segment."""

    def __init__(self, intact_wal: Path, directory: Path) -> None:
        shutil.copytree(intact_wal, directory)
        self.directory = directory
        self.last_segment = max(directory.glob("*.wal"))
        self.content = bytearray(self.last_segment.read_bytes())
        self.record_ends = _find_frame_ends(self.content)
        """The end offset of each record."""
        self.used_bytes = self.record_ends[-1]

    def save_last_segment(self) -> None:
        self.last_segment.write_bytes(self.content)

    def open_and_read_entries(self) -> list[Entry]:
        log, result = open_log(self.directory, segment_size=SEGMENT_BYTES)
        log.close()
        return result.entries


def _find_frame_ends(content: bytes) -> list[int]:
    ends, offset = [], 0
    while offset < len(content) and (
        word := int.from_bytes(content[offset : offset + 8], "little")
    ):
        length = word & (1 << 56) - 1
        offset += 8 + length + -length % 8
        ends.append(offset)
    return ends


@pytest.fixture(params=range(RANDOM_CASE_COUNT))
def copy_and_rng(
    request: pytest.FixtureRequest, intact_wal: Path, tmp_path: Path
) -> tuple[CorruptibleWALCopy, random.Random]:
    return CorruptibleWALCopy(intact_wal, tmp_path / "wal"), random.Random(request.param)


def assert_prefix_of_intact_wal(entries: list[Entry], intact_wal: Path) -> list[Entry]:
    """Assert that ``entries`` is a prefix of the intact WAL, and return all of that WAL's
    entries."""
    expected = read_log(intact_wal).entries
    assert entries == expected[: len(entries)]
    return expected


@pytest.mark.slow
def test_truncation_at_any_offset_is_repaired(
    copy_and_rng: tuple[CorruptibleWALCopy, random.Random], intact_wal: Path
) -> None:
    copy, rng = copy_and_rng
    end = rng.randrange(copy.used_bytes)
    before = bytes(copy.content[:end])
    del copy.content[end:]
    copy.save_last_segment()
    entries = copy.open_and_read_entries()
    assert_prefix_of_intact_wal(entries, intact_wal)
    valid_end = max((e for e in copy.record_ends if e <= end), default=0)
    broken = copy.last_segment.with_name(f"{copy.last_segment.name}.broken")
    if valid_end == end:
        assert not broken.exists()
    else:
        assert broken.read_bytes() == before
        assert copy.last_segment.read_bytes()[:valid_end] == before[:valid_end]
    assert copy.open_and_read_entries() == entries


def test_bit_flip_in_record_data_is_rejected(
    copy_and_rng: tuple[CorruptibleWALCopy, random.Random],
) -> None:
    copy, rng = copy_and_rng
    frames = [(start, end) for start, end in pairwise(copy.record_ends) if end - start > 40]
    start, end = rng.choice(frames)
    start, end = start + 8 + 14, end - 8
    copy.content[rng.randrange(start, end)] ^= 1 << rng.randrange(8)
    copy.save_last_segment()
    before = copy.last_segment.read_bytes()
    with pytest.raises(CRCMismatchError, match="has checksum"):
        copy.open_and_read_entries()
    with pytest.raises(CorruptLogError):
        repair_torn_tail(copy.directory)
    assert copy.last_segment.read_bytes() == before


def test_bit_flip_in_length_never_silently_drops_entries(
    copy_and_rng: tuple[CorruptibleWALCopy, random.Random], intact_wal: Path
) -> None:
    """A corrupt length field can make a record appear to extend into the zeros at the end of the
    segment. This must not be mistaken for a torn write, because the records that follow have
    already been acknowledged."""
    copy, rng = copy_and_rng
    copy.content[rng.choice(copy.record_ends[:-1]) + rng.randrange(8)] ^= 1 << rng.randrange(8)
    copy.save_last_segment()
    before = copy.last_segment.read_bytes()
    try:
        entries = copy.open_and_read_entries()
    except CorruptLogError:
        assert copy.last_segment.read_bytes() == before
    else:  # the flip can be harmless, because some bits of the length field are unused
        assert entries == read_log(intact_wal).entries


def test_corrupt_byte_never_yields_wrong_entries(
    copy_and_rng: tuple[CorruptibleWALCopy, random.Random], intact_wal: Path
) -> None:
    """The corrupt byte can be anywhere, including in a length field. The reader ignores only
    padding and the bytes after the last record."""
    copy, rng = copy_and_rng
    position = rng.randrange(copy.used_bytes)
    copy.content[position] ^= rng.randrange(1, 256)
    copy.save_last_segment()
    try:
        entries = copy.open_and_read_entries()
    except CorruptLogError:
        return
    expected = assert_prefix_of_intact_wal(entries, intact_wal)
    assert len(expected) - len(entries) < 60


def test_trailing_garbage_is_ignored_or_rejected(
    copy_and_rng: tuple[CorruptibleWALCopy, random.Random], intact_wal: Path
) -> None:
    """Trailing garbage looks like an oversized length field or a corrupt record. The reader must
    return the original entries or raise `CorruptLogError`, and never hang."""
    copy, rng = copy_and_rng
    junk = rng.randbytes(rng.randrange(1, 200))
    copy.content[copy.used_bytes : copy.used_bytes + len(junk)] = junk
    copy.save_last_segment()
    try:
        entries = copy.open_and_read_entries()
    except CorruptLogError:
        return
    assert entries == read_log(intact_wal).entries


def test_corruption_in_earlier_segment_is_not_treated_as_torn_write(
    intact_wal: Path, tmp_path: Path
) -> None:
    copy = CorruptibleWALCopy(intact_wal, tmp_path / "wal")
    first = min(copy.directory.glob("*.wal"))
    content = bytearray(first.read_bytes())
    content[8192:9728] = bytes(1536)
    first.write_bytes(content)
    with pytest.raises(CorruptLogError):
        copy.open_and_read_entries()
    assert not list(copy.directory.glob("*.broken"))


def test_read_only_access_stops_at_torn_tail_without_repairing(
    intact_wal: Path, tmp_path: Path
) -> None:
    copy = CorruptibleWALCopy(intact_wal, tmp_path / "wal")
    del copy.content[copy.record_ends[-2] - 3 :]
    copy.save_last_segment()
    before = copy.last_segment.read_bytes()
    entries = read_log(copy.directory).entries
    assert_prefix_of_intact_wal(entries, intact_wal)
    assert find_latest_snapshot(copy.directory) == INITIAL_SNAPSHOT
    assert copy.last_segment.read_bytes() == before
