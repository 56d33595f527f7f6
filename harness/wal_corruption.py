"""Corrupts the last WAL segment in the ways that a crash or a failing disk would."""

from __future__ import annotations

import random
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from harness.polling import wait_for
from harness.wal_frames import ENTRY, WalFrame, encode_wal_frame, read_wal_frames
from kvorum._wire.pb import raftpb

CorruptionFunction = Callable[["WalSegmentEditor"], None]


class WalSegmentEditor:
    """Modifies the last WAL segment in a copy of a data directory."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.path = path
        self.rng = rng
        self.frames = read_wal_frames(path)

    @property
    def end_offset(self) -> int:
        return self.frames[-1].end

    def get_entry_frames(self) -> list[WalFrame]:
        """Return the entry frames that have a payload, skipping those written during startup."""
        return [frame for frame in self.frames if frame.kind == ENTRY and len(frame.data) > 20][8:]

    def write(self, offset: int, data: bytes) -> None:
        with self.path.open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def flip_bit(self, offset: int) -> None:
        with self.path.open("r+b") as file:
            file.seek(offset)
            byte = file.read(1)[0]
            file.seek(offset)
            file.write(bytes([byte ^ 0x20]))

    def truncate(self, size: int) -> None:
        with self.path.open("r+b") as file:
            file.truncate(size)

    def make_next_frame(self, size: int = 100) -> bytes:
        """Return a valid frame that could be appended to the WAL. It contains an uncommitted entry
        with the next index."""
        last = raftpb.Entry.FromString(self.get_entry_frames()[-1].data)
        entry = raftpb.Entry(Term=last.Term, Index=last.Index + 1, Data=b"x" * size)
        return encode_wal_frame(self.frames[-1].crc, ENTRY, entry.SerializeToString())


@dataclass(frozen=True, slots=True)
class WalCorruption:
    """One way to corrupt a WAL.

    If ``preserves_data`` is set, the corruption does not affect any acknowledged write. In that
    case, if the server starts at all, it must still have all the data.
    """

    name: str
    apply: CorruptionFunction
    preserves_data: bool = False


def append_torn_length_field(log: WalSegmentEditor) -> None:
    log.write(log.end_offset, log.make_next_frame()[:5])


def append_torn_record(log: WalSegmentEditor) -> None:
    """Append a partly written (torn) record that ends at a sector boundary, since disks write whole
    sectors.

    If the record ended in the middle of a sector, its offset would determine whether the server
    treats it as torn or as corrupt. That offset differs between the logs that the tests compare.
    """
    rest_of_sector = -log.end_offset % 512
    log.write(log.end_offset, log.make_next_frame(1200)[: rest_of_sector + 512])


def append_torn_large_record(log: WalSegmentEditor) -> None:
    """Append a multi-sector record whose later sectors never reached the disk."""
    log.write(log.end_offset, log.make_next_frame(4000)[:1500])


def append_record_with_missing_sector(log: WalSegmentEditor) -> None:
    """Append a record, with one of its middle sectors replaced by zeros."""
    frame = bytearray(log.make_next_frame(4000))
    hole = -log.end_offset % 512 + 1024
    frame[hole : hole + 512] = bytes(512)
    log.write(log.end_offset, bytes(frame))


def append_torn_record_at_eof(log: WalSegmentEditor) -> None:
    log.truncate(log.end_offset)
    log.write(log.end_offset, log.make_next_frame()[:40])


def truncate_after_last_record(log: WalSegmentEditor) -> None:
    log.truncate(log.end_offset)


def append_junk_after_gap(log: WalSegmentEditor) -> None:
    log.write(log.end_offset + 64, log.rng.randbytes(200))


def append_record_with_bad_crc(log: WalSegmentEditor) -> None:
    frame = bytearray(log.make_next_frame())
    frame[-20] ^= 0x20
    log.write(log.end_offset, bytes(frame))


def append_junk_length_field(log: WalSegmentEditor) -> None:
    log.write(log.end_offset, b"\x01\x02\x03\x04\x05\x06\x07\x00" + b"\xaa" * 64)


def flip_bit_in_last_entry(log: WalSegmentEditor) -> None:
    frame = log.get_entry_frames()[-1]
    log.flip_bit(frame.end - 16)


def flip_bit_in_middle_entry(log: WalSegmentEditor) -> None:
    entries = log.get_entry_frames()
    frame = entries[len(entries) // 2]
    log.flip_bit(frame.end - 16)


def garble_middle_entry(log: WalSegmentEditor) -> None:
    entries = log.get_entry_frames()
    frame = entries[len(entries) // 2]
    log.write(frame.start + 8, b"\xa5" * 120)


def truncate_inside_last_entry(log: WalSegmentEditor) -> None:
    frame = log.get_entry_frames()[-1]
    log.truncate(frame.start + 20)


def truncate_between_records(log: WalSegmentEditor) -> None:
    entries = log.get_entry_frames()
    log.truncate(entries[len(entries) * 3 // 4].start)


def truncate_at_random_offset(log: WalSegmentEditor) -> None:
    log.truncate(log.rng.randrange(log.get_entry_frames()[0].start, log.end_offset))


def zero_last_entries(log: WalSegmentEditor) -> None:
    entries = log.get_entry_frames()
    start = entries[-3].start
    log.write(start, bytes(log.end_offset - start))


def zero_middle_length_field(log: WalSegmentEditor) -> None:
    """Set a length field in the middle of the WAL to zero, so that the log appears to end there."""
    entries = log.get_entry_frames()
    log.write(entries[len(entries) // 2].start, bytes(8))


def truncate_wal_to_empty(log: WalSegmentEditor) -> None:
    log.truncate(0)


def delete_wal_segment(log: WalSegmentEditor) -> None:
    log.path.unlink()


WAL_CORRUPTIONS = [
    WalCorruption("torn length word", append_torn_length_field, preserves_data=True),
    WalCorruption("torn record", append_torn_record, preserves_data=True),
    WalCorruption("torn large record", append_torn_large_record, preserves_data=True),
    WalCorruption("torn in the middle", append_record_with_missing_sector, preserves_data=True),
    WalCorruption("torn at the file end", append_torn_record_at_eof, preserves_data=True),
    WalCorruption(
        "file cut after the last record", truncate_after_last_record, preserves_data=True
    ),
    WalCorruption("junk after a gap", append_junk_after_gap, preserves_data=True),
    WalCorruption("wrong crc at the end", append_record_with_bad_crc, preserves_data=True),
    WalCorruption("junk length word", append_junk_length_field, preserves_data=True),
    WalCorruption("flip in the last entry", flip_bit_in_last_entry),
    WalCorruption("flip in the middle", flip_bit_in_middle_entry),
    WalCorruption("garble the middle", garble_middle_entry),
    WalCorruption("cut inside the last entry", truncate_inside_last_entry),
    WalCorruption("cut between records", truncate_between_records),
    WalCorruption("cut anywhere", truncate_at_random_offset),
    WalCorruption("zero the last entries", zero_last_entries),
    WalCorruption("zero a length word in the middle", zero_middle_length_field),
    WalCorruption("empty file", truncate_wal_to_empty),
    WalCorruption("no file", delete_wal_segment),
]


def copy_sparse_directory(source: Path, target: Path) -> None:
    """Copy a directory. The copies are sparse files, so preallocated space is not written to
    disk."""

    def try_copy() -> bool:
        shutil.rmtree(target, ignore_errors=True)
        return subprocess.call(["cp", "-r", "--sparse=always", source, target]) == 0

    target.parent.mkdir(parents=True, exist_ok=True)
    # Retry if the copy fails. A paused member's sidecar keeps running, and may rename a file just
    # before cp copies it.
    wait_for(try_copy, f"copy of {source}", interval=0.2)
