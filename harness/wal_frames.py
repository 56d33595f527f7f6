"""Reads and encodes WAL frames, independently of the server's implementation.

As in etcd, a frame consists of an 8-byte little-endian length field, the record (type, crc, data),
and zero padding to a multiple of 8 bytes. The low 56 bits of the length field hold the record's
length. If there is padding, the top byte is 0x80 plus the number of padding bytes. Each record's
CRC-32C is computed with the previous record's CRC as the initial value.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from pathlib import Path

import google_crc32c

from kvorum._wire.pb import walpb

METADATA, ENTRY, STATE, CRC, SNAPSHOT = 1, 2, 3, 4, 5


class WalFileError(AssertionError):
    """The file is not a valid WAL segment."""


@dataclass(frozen=True, slots=True)
class WalFrame:
    """A record and its byte range in the file, including padding."""

    start: int
    end: int
    kind: int
    crc: int
    data: bytes


def read_wal_frames(path: Path) -> list[WalFrame]:
    """Read frames until a length field is zero. Raises WalFileError if the CRC chain is broken."""
    content = path.read_bytes()
    frames: list[WalFrame] = []
    crc = 0
    offset = 0
    while offset + 8 <= len(content):
        (length_field,) = struct.unpack_from("<Q", content, offset)
        if length_field == 0:
            break
        length = length_field & ((1 << 56) - 1)
        padding = (length_field >> 56) & 7 if length_field >> 63 else 0
        end = offset + 8 + length + padding
        if end > len(content):
            raise WalFileError(f"{path.name}: the frame at {offset} is truncated")
        record = walpb.Record.FromString(content[offset + 8 : offset + 8 + length])
        crc = _verify_and_update_crc(path, crc, record, offset)
        frames.append(WalFrame(offset, end, record.type, record.crc, record.data))
        offset = end
    return frames


def read_wal_snapshot_records(directory: Path) -> list[walpb.Snapshot]:
    """Return the WAL's snapshot records, in order."""
    frames = [frame for path in sorted(directory.glob("*.wal")) for frame in read_wal_frames(path)]
    return [walpb.Snapshot.FromString(frame.data) for frame in frames if frame.kind == SNAPSHOT]


def _verify_and_update_crc(path: Path, crc: int, record: walpb.Record, offset: int) -> int:
    if record.type == CRC:
        if crc not in (0, record.crc):
            raise WalFileError(f"{path.name}: crc record at {offset}: {record.crc}, not {crc}")
        return record.crc
    crc = google_crc32c.extend(crc, record.data)
    if crc != record.crc:
        raise WalFileError(f"{path.name}: record at {offset} has crc {record.crc}, not {crc}")
    return crc


def encode_wal_frame(previous_crc: int, kind: int, data: bytes) -> bytes:
    """Encode a frame that follows a record whose CRC is ``previous_crc``."""
    record = walpb.Record(type=kind, crc=google_crc32c.extend(previous_crc, data), data=data)
    body = record.SerializeToString()
    padding = -len(body) % 8
    length_field = len(body) | ((0x80 | padding) << 56 if padding else 0)
    return struct.pack("<Q", length_field) + body + bytes(padding)
