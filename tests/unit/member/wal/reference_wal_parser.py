"""An independent WAL parser, written from the file format alone. It shares no code with Kvorum."""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

METADATA_TYPE, ENTRY_TYPE, STATE_TYPE, CRC_TYPE, SNAPSHOT_TYPE = 1, 2, 3, 4, 5


def _build_crc_table() -> list[int]:
    table = []
    for byte in range(256):
        value = byte
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
        table.append(value)
    return table


_CRC_TABLE = _build_crc_table()


def crc32c(value: int, data: bytes) -> int:
    value ^= 0xFFFFFFFF
    for byte in data:
        value = _CRC_TABLE[(value ^ byte) & 0xFF] ^ value >> 8
    return value ^ 0xFFFFFFFF


class ParsedRecord(NamedTuple):
    kind: int
    crc: int
    data: bytes | None
    offset: int
    end: int


def parse_protobuf_fields(data: bytes) -> list[tuple[int, int | bytes]]:
    """Parse a protobuf message into (field number, value) pairs. Only varint and bytes fields are
    supported."""
    fields: list[tuple[int, int | bytes]] = []
    offset = 0
    while offset < len(data):
        tag, offset = _read_varint(data, offset)
        value, offset = _read_varint(data, offset)
        if tag & 7 == 2:
            fields.append((tag >> 3, data[offset : offset + value]))
            offset += value
        else:
            assert tag & 7 == 0, f"wire type {tag & 7}"
            fields.append((tag >> 3, value))
    assert offset == len(data)
    return fields


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[offset]
        value |= (byte & 0x7F) << shift
        offset, shift = offset + 1, shift + 7
        if byte < 0x80:
            return value, offset


def parse_segment(path: Path) -> list[ParsedRecord]:
    """Return the records of one segment, checking their padding and alignment."""
    content = path.read_bytes()
    records = []
    offset = 0
    while offset < len(content):
        (word,) = struct.unpack_from("<Q", content, offset)
        if word == 0:
            assert not content[offset:].strip(b"\0"), f"{path}: trailing data at {offset}"
            break
        length = word & (1 << 56) - 1
        top = word >> 56
        padding = -length % 8
        assert top == (0x80 | padding if padding else 0), f"{path}: top byte {top:x} at {offset}"
        body = content[offset + 8 : offset + 8 + length]
        end = offset + 8 + length + padding
        assert not any(content[offset + 8 + length : end]), f"{path}: padding before {end}"
        parts = parse_protobuf_fields(body)
        assert [number for number, _ in parts] in ([1, 2], [1, 2, 3])
        kind, crc = parts[0][1], parts[1][1]
        data = parts[2][1] if len(parts) == 3 else None
        assert isinstance(kind, int)
        assert isinstance(crc, int)
        assert data is None or isinstance(data, bytes)
        records.append(ParsedRecord(kind, crc, data, offset, end))
        offset = end
    return records


def parse_and_verify_wal(
    directory: Path, checksum: Callable[[int, bytes], int] = crc32c
) -> list[ParsedRecord]:
    """Return every record of a WAL, checking the checksum chain and the segment headers.

    Pass a faster ``checksum`` function for long logs.
    """
    names = sorted(path.name for path in directory.iterdir() if path.suffix == ".wal")
    assert names[0] == f"{0:016x}-{0:016x}.wal"
    running_crc = last_index = 0
    metadata = None
    log: list[ParsedRecord] = []
    for sequence, name in enumerate(names):
        if sequence:
            assert name == f"{sequence:016x}-{last_index + 1:016x}.wal"
        records = parse_segment(directory / name)
        assert [record.kind for record in records[:2]] == [CRC_TYPE, METADATA_TYPE]
        assert records[0].crc == running_crc
        assert metadata in (None, records[1].data)
        metadata = records[1].data
        for record in records:
            if record.kind == CRC_TYPE:
                assert record.data is None
                continue
            assert record.data is not None
            running_crc = checksum(running_crc, record.data)
            assert record.crc == running_crc, f"{name} at {record.offset}"
            if record.kind == ENTRY_TYPE:
                last_index = int(dict(parse_protobuf_fields(record.data))[3])
            elif record.kind == SNAPSHOT_TYPE:
                last_index = max(
                    last_index, int(dict(parse_protobuf_fields(record.data)).get(1, 0))
                )
        log += records
    return log
