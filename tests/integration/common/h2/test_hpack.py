"""HPACK: agreement with the hpack library, and what is refused."""

from __future__ import annotations

import hpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.h2.core.frames import ConnectionFault, ErrorCode
from kvorum.common.h2.core.hpack import FIRST_DYNAMIC, HpackDecoder

LIMIT = 65536


FIELDS = st.lists(
    st.tuples(
        st.sampled_from([b":path", b"te", b"x-a", b"x-b", b"grpc-timeout", b"user-agent"])
        | st.binary(min_size=1, max_size=20),
        st.binary(max_size=60) | st.sampled_from([b"", b"trailers", b"1" * 3000]),
        st.booleans(),
    ),
    max_size=12,
)
SIZES = st.none() | st.integers(0, 4096)


@given(st.lists(st.tuples(FIELDS, SIZES, st.booleans()), max_size=8))
def test_decodes_what_the_library_encodes(blocks: list[tuple[list, int | None, bool]]) -> None:  # type: ignore[type-arg]
    encoder, ours, theirs = hpack.Encoder(), HpackDecoder(), hpack.Decoder()
    for fields, size, huffman in blocks:
        if size is not None:
            encoder.header_table_size = size
        block = encoder.encode(fields, huffman=huffman)
        before = ours.generation
        expected = [tuple(one) for one in theirs.decode(block, raw=True)]
        assert ours.decode(block, LIMIT) == expected
        if ours.generation == before:
            assert ours.decode(block, LIMIT) == expected


@given(st.binary(max_size=80))
def test_decodes_or_refuses_like_the_library(block: bytes) -> None:
    theirs = hpack.Decoder()
    try:
        expected = [tuple(one) for one in theirs.decode(block, raw=True)]
    except hpack.HPACKError:
        with pytest.raises(ConnectionFault) as caught:
            HpackDecoder().decode(block, LIMIT)
        assert caught.value.code is ErrorCode.COMPRESSION_ERROR
    else:
        assert HpackDecoder().decode(block, LIMIT) == expected


@pytest.mark.parametrize(
    ("block", "why"),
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
def test_breaches_are_compression_errors(block: str, why: str) -> None:
    with pytest.raises(ConnectionFault) as caught:
        HpackDecoder().decode(bytes.fromhex(block), LIMIT)
    assert caught.value.code is ErrorCode.COMPRESSION_ERROR, why


def test_a_list_too_large_is_refused_but_its_table_changes_are_kept() -> None:
    encoder, decoder = hpack.Encoder(), HpackDecoder()
    bomb = encoder.encode([("x-big", "v" * 3000)], huffman=False)
    assert decoder.decode(bomb, LIMIT) is not None
    # One byte for each of 100 fields of 3 kB.
    assert decoder.decode(bytes((0x80 | FIRST_DYNAMIC,)) * 100, LIMIT) is None
    after = encoder.encode([("x-next", "1"), ("x-big", "v" * 3000)])
    assert decoder.decode(after, LIMIT) == [(b"x-next", b"1"), (b"x-big", b"v" * 3000)]


def test_the_generation_tells_when_blocks_may_mean_something_else() -> None:
    encoder, decoder = hpack.Encoder(), HpackDecoder()
    first = encoder.encode([("x-a", "1")])
    decoder.decode(first, LIMIT)
    assert decoder.generation == 1
    again = encoder.encode([("x-a", "1")])
    decoder.decode(again, LIMIT)
    assert decoder.generation == 1
    encoder.header_table_size = 0
    decoder.decode(encoder.encode([]), LIMIT)
    assert decoder.generation == 2
    with pytest.raises(ConnectionFault):
        decoder.decode(again, LIMIT)
