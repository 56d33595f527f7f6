"""Tests that the HPACK decoder agrees with the ``hpack`` library and rejects invalid blocks."""

from __future__ import annotations

import hpack
import pytest
from hpack.table import HeaderTable
from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.http2.core.frames import ErrorCode, Http2ConnectionError
from kvorum._wire.http2.core.hpack import FIRST_DYNAMIC_INDEX, HpackDecoder
from kvorum._wire.http2.core.hpack_static_table import STATIC_TABLE

MAX_HEADER_LIST_BYTES = 65536


HEADER_FIELDS = st.lists(
    st.tuples(
        st.sampled_from([b":path", b"te", b"x-a", b"x-b", b"grpc-timeout", b"user-agent"])
        | st.binary(min_size=1, max_size=20),
        st.binary(max_size=60) | st.sampled_from([b"", b"trailers", b"1" * 3000]),
        st.booleans(),
    ),
    max_size=12,
)
TABLE_SIZES = st.none() | st.integers(0, 4096)


@given(st.lists(st.tuples(HEADER_FIELDS, TABLE_SIZES, st.booleans()), max_size=8))
def test_decoder_reads_blocks_encoded_by_library(
    blocks: list[tuple[list, int | None, bool]],
) -> None:
    encoder, decoder, library_decoder = hpack.Encoder(), HpackDecoder(), hpack.Decoder()
    for fields, size, huffman in blocks:
        if size is not None:
            encoder.header_table_size = size
        block = encoder.encode(fields, huffman=huffman)
        generation = decoder.generation
        expected = [tuple(field) for field in library_decoder.decode(block, raw=True)]
        assert decoder.decode(block, MAX_HEADER_LIST_BYTES) == expected
        if decoder.generation == generation:
            assert decoder.decode(block, MAX_HEADER_LIST_BYTES) == expected


@given(st.binary(max_size=80))
def test_decoder_agrees_with_library_on_random_input(block: bytes) -> None:
    library_decoder = hpack.Decoder()
    try:
        expected = [tuple(field) for field in library_decoder.decode(block, raw=True)]
    except hpack.HPACKError:
        with pytest.raises(Http2ConnectionError) as caught:
            HpackDecoder().decode(block, MAX_HEADER_LIST_BYTES)
        assert caught.value.code is ErrorCode.COMPRESSION_ERROR
    else:
        assert HpackDecoder().decode(block, MAX_HEADER_LIST_BYTES) == expected


@pytest.mark.parametrize(
    ("block", "reason"),
    [
        ("80", "index 0"),
        ("be", "index beyond both tables"),
        ("ff", "integer cut short"),
        ("ffffffffffff7f", "integer too long"),
        ("41", "literal without its value"),
        ("4105777777", "value cut short"),
        ("400a6b", "name cut short"),
        ("3fe2ff03", "table larger than announced"),
        ("8220", "table size update after a field"),
        ("4182ffff", "Huffman padding of more than seven bits"),
        ("4184ffffffff", "Huffman EOS"),
        ("418118", "Huffman padding of zeros"),
    ],
)
def test_invalid_blocks_are_compression_errors(block: str, reason: str) -> None:
    with pytest.raises(Http2ConnectionError) as caught:
        HpackDecoder().decode(bytes.fromhex(block), MAX_HEADER_LIST_BYTES)
    assert caught.value.code is ErrorCode.COMPRESSION_ERROR, reason


def test_oversized_header_list_is_rejected_but_table_stays_in_sync() -> None:
    encoder, decoder = hpack.Encoder(), HpackDecoder()
    bomb = encoder.encode([("x-big", "v" * 3000)], huffman=False)
    assert decoder.decode(bomb, MAX_HEADER_LIST_BYTES) is not None
    # Each of these 100 bytes expands to a 3 kB field.
    assert decoder.decode(bytes((0x80 | FIRST_DYNAMIC_INDEX,)) * 100, MAX_HEADER_LIST_BYTES) is None
    next_block = encoder.encode([("x-next", "1"), ("x-big", "v" * 3000)])
    assert decoder.decode(next_block, MAX_HEADER_LIST_BYTES) == [
        (b"x-next", b"1"),
        (b"x-big", b"v" * 3000),
    ]


def test_static_table_matches_library() -> None:
    assert tuple(HeaderTable.STATIC_TABLE) == STATIC_TABLE


def test_generation_increases_when_dynamic_table_changes() -> None:
    encoder, decoder = hpack.Encoder(), HpackDecoder()
    first = encoder.encode([("x-a", "1")])
    decoder.decode(first, MAX_HEADER_LIST_BYTES)
    assert decoder.generation == 1
    indexed_block = encoder.encode([("x-a", "1")])
    decoder.decode(indexed_block, MAX_HEADER_LIST_BYTES)
    assert decoder.generation == 1
    encoder.header_table_size = 0
    decoder.decode(encoder.encode([]), MAX_HEADER_LIST_BYTES)
    assert decoder.generation == 2
    with pytest.raises(Http2ConnectionError):
        decoder.decode(indexed_block, MAX_HEADER_LIST_BYTES)
