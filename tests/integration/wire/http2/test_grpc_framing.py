"""Tests for decoding gRPC messages from an arbitrarily split byte stream."""

from __future__ import annotations

import contextlib
import gzip

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.http2.core import RpcError
from kvorum._wire.http2.core.grpc_framing import PREFIX_SIZE, GrpcMessageDecoder, gunzip
from tests.integration.wire.http2.connection_driver import encode_grpc_message

MESSAGES = st.lists(st.tuples(st.binary(max_size=40), st.booleans()), max_size=8)


@given(MESSAGES, st.data())
def test_messages_round_trip(messages: list[tuple[bytes, bool]], data: st.DataObject) -> None:
    raw = b"".join(
        encode_grpc_message(gzip.compress(message), 1)
        if compressed
        else encode_grpc_message(message)
        for message, compressed in messages
    )
    split_offsets = data.draw(st.lists(st.integers(0, len(raw)), max_size=10).map(sorted))
    decoder = GrpcMessageDecoder(1000, gzip=True)
    decoded = []
    fed = consumed = 0
    for start, end in zip([0, *split_offsets], [*split_offsets, len(raw)], strict=True):
        decoder.feed(raw[start:end])
        fed += end - start
        if data.draw(st.booleans()):
            continue  # simulate a call that has paused reading
        while (message := decoder.next_message()) is not None:
            decoded.append(message)
        consumed = fed - decoder.buffered_bytes
        assert 0 <= consumed <= fed
    while (message := decoder.next_message()) is not None:
        decoded.append(message)
    assert decoded == [message for message, _ in messages]
    assert decoder.buffered_bytes == 0


@given(st.binary(max_size=200), st.integers(0, 100))
def test_random_input_is_rejected_or_decoded_within_limit(noise: bytes, limit: int) -> None:
    decoder = GrpcMessageDecoder(limit, gzip=True)
    decoder.feed(noise)
    sizes: list[int] = []
    with contextlib.suppress(RpcError):  # on a real stream, this error would end the call
        while (message := decoder.next_message()) is not None:
            sizes.append(len(message))
    assert all(size <= limit for size in sizes)
    assert len(sizes) <= len(noise) // 5


def test_gzip_bomb_is_not_decompressed_beyond_limit() -> None:
    bomb = gzip.compress(b"\0" * 50_000_000)
    with pytest.raises(RpcError, match="larger than max 1000000"):
        gunzip(bomb, 1_000_000)
    assert gunzip(gzip.compress(b"x" * 1000), 1000) == b"x" * 1000
    with pytest.raises(RpcError, match="larger than max 999"):
        gunzip(gzip.compress(b"x" * 1000), 999)


def test_number_of_gzip_members_is_limited() -> None:
    """A gzip stream can consist of many concatenated parts ("members"). Decompressing each one
    copies all the remaining input, so without a limit the cost would be quadratic."""
    member = gzip.compress(b"x")
    assert gunzip(member * 16, 1000) == b"x" * 16
    with pytest.raises(RpcError, match="too many gzip members"):
        gunzip(member * 17, 1000)


def test_tiny_fragments_are_merged_incrementally() -> None:
    decoder = GrpcMessageDecoder(100_000, gzip=False)
    message = bytes(range(250)) * 40
    for byte in encode_grpc_message(message) + encode_grpc_message(b"next"):
        assert len(decoder._parts) < 300
        decoder.feed(bytes((byte,)))
        if decoder.buffered_bytes < PREFIX_SIZE + len(message):
            assert decoder.next_message() is None
    assert decoder.next_message() == message
    assert decoder.next_message() == b"next"


def test_rest_of_discarded_message_is_not_parsed_as_new_message() -> None:
    inner = b"\0\0\0\0\1x"
    decoder = GrpcMessageDecoder(100, False)
    decoder.feed(b"\0\0\0\0\6")
    decoder.discard()
    decoder.feed(inner)
    assert not decoder.is_next_larger_than(0)
    assert decoder.next_message() is None
