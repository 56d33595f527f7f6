"""Tests that WAL frames and records follow the file format and match the bytes that etcd writes."""

from __future__ import annotations

from pathlib import Path

import pytest
from google_crc32c import extend
from hypothesis import given
from hypothesis import strategies as st

from kvorum._member.wal.decoder import Decoder, open_segment_for_reading
from kvorum._member.wal.record import (
    RecordType,
    decode_length_word,
    encode_frame,
    encode_length_word,
    is_torn_write,
    parse_record,
)
from kvorum._wire.pb import walpb

ETCD_METADATA = bytes.fromhex("08cab48bc0b99bb3f2fc0110bebef4faeda0fbd4d001")


def test_first_records_match_etcd_wal() -> None:
    crc = extend(0, ETCD_METADATA)
    assert crc == 0x23E02350
    assert encode_frame(RecordType.CRC, 0, None) == bytes.fromhex(
        "04 00 00 00 00 00 00 84  08 04 10 00  00 00 00 00"
    )
    frame = encode_frame(RecordType.METADATA, crc, ETCD_METADATA)
    assert frame[:8] == (0x20).to_bytes(8, "little")
    assert len(frame) == 40
    crc = extend(crc, bytes.fromhex("08001000"))
    assert crc == 0x80FCAEC8
    frame = encode_frame(RecordType.SNAPSHOT, crc, bytes.fromhex("08001000"))
    assert int.from_bytes(frame[:8], "little") == 0x820000000000000E


def test_crc_chain_continues_across_segments() -> None:
    assert encode_frame(RecordType.CRC, 0x23D78D2A, None)[:8] == (8).to_bytes(8, "little")
    assert extend(0x23D78D2A, ETCD_METADATA) == 0x7893670F


@pytest.mark.parametrize("crc", [0, 1, 1 << 14, 1 << 31])
def test_segment_may_start_with_crc_of_any_length(tmp_path: Path, crc: int) -> None:
    path = tmp_path / "a.wal"
    metadata = encode_frame(RecordType.METADATA, extend(crc, ETCD_METADATA), ETCD_METADATA)
    path.write_bytes(encode_frame(RecordType.CRC, crc, None) + metadata)
    source = open_segment_for_reading(path)
    with source.file:
        assert list(Decoder([source])) == [(RecordType.METADATA, ETCD_METADATA)]


@pytest.mark.parametrize("length", [1, 7, 8, 9, 255, 256, (1 << 56) - 1])
def test_length_field_round_trips(length: int) -> None:
    word = int.from_bytes(encode_length_word(length), "little")
    assert decode_length_word(word) == (length, -length % 8)
    assert word >> 63 == (length % 8 != 0)


def test_padding_counts_only_with_the_sign_bit() -> None:
    assert decode_length_word(0x05 << 56 | 16) == (16, 0)
    assert decode_length_word(0xFD << 56 | 16) == (16, 5)


@given(st.binary(max_size=64))
def test_parsing_agrees_with_protobuf(record: bytes) -> None:
    try:
        message = walpb.Record.FromString(record)
    except Exception:
        with pytest.raises(ValueError, match="not a record"):
            parse_record(record)
    else:
        assert parse_record(record) == (message.type, message.crc, message.data)


@pytest.mark.parametrize(
    "record",
    [
        pytest.param("10071a0161 0802", id="fields in another order"),
        pytest.param("080210 8780808000 1a0161", id="a longer checksum than needed"),
        pytest.param("08021007 1a8100 61", id="a longer length than needed"),
        pytest.param("08021007 1a0161 2801", id="an unknown field"),
    ],
)
def test_non_canonical_record_encodings_are_parsed(record: str) -> None:
    assert parse_record(bytes.fromhex(record)) == (2, 7, b"a")


def _has_zeroed_sector(frame: bytes, offset: int) -> bool:
    sectors: dict[int, list[int]] = {}
    for position, byte in enumerate(frame, offset):
        sectors.setdefault(position // 512, []).append(byte)
    return any(not any(sector) for sector in sectors.values())


@given(st.integers(0, 2000), st.integers(0, 2000), st.integers(0, 2000), st.integers(0, 4096))
def test_frame_is_torn_if_it_has_zeroed_sector(
    before: int, zeros: int, after: int, offset: int
) -> None:
    frame = b"x" * before + bytes(zeros) + b"y" * after
    assert is_torn_write(frame, offset * 8) == _has_zeroed_sector(frame, offset * 8)
