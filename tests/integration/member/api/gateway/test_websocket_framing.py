"""Test WebSocket framing (RFC 6455) without a socket."""

from __future__ import annotations

import random

import pytest

from kvorum._member.api.gateway.websocket import (
    WebSocketReader,
    compute_websocket_accept,
    encode_close_frame,
    encode_text_frames,
)

MAX_MESSAGE_BYTES = 1024 * 1024
TEXT, BINARY, CLOSE, PING = 1, 2, 8, 9


def feed_and_collect(reader: WebSocketReader, data: bytes) -> tuple[list[bytes], list[bytes]]:
    """Feed `data` to the reader, and return the completed messages and the replies to send."""
    messages, replies = [], []
    reader.feed(data)
    while reader.step():
        messages += [] if reader.message is None else [reader.message]
        replies += [reader.reply] if reader.reply else []
    return messages, replies


def build_client_frame(
    opcode: int, payload: bytes, *, final: bool = True, mask: bytes = b"\1\2\3\4"
) -> bytes:
    """Build a masked frame by hand, because wsproto refuses to build invalid frames."""
    size = len(payload)
    length, extra_bytes = (size, 0) if size < 126 else (126, 2) if size < 1 << 16 else (127, 8)
    header = bytes((final << 7 | opcode, 0x80 | length))
    if extra_bytes:
        header += size.to_bytes(extra_bytes, "big")
    repeated = (mask * (len(payload) // 4 + 1))[: len(payload)]
    masked_payload = int.from_bytes(payload, "big") ^ int.from_bytes(repeated, "big")
    return header + mask + masked_payload.to_bytes(len(payload), "big")


def test_accept_key_matches_rfc_example() -> None:
    assert compute_websocket_accept("dGhlIHNhbXBsZSBub25jZQ==") == "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="


@pytest.mark.parametrize("size", [0, 1, 125, 126, 65535, 65536, 200_001])
def test_messages_of_all_sizes_are_reassembled_from_chunks(size: int) -> None:
    payload = random.Random(size).randbytes(size)
    data = build_client_frame(TEXT, payload) + build_client_frame(BINARY, payload)
    chunk_size = max(1, len(data) // 7)
    reader = WebSocketReader(MAX_MESSAGE_BYTES)
    messages = [
        message
        for offset in range(0, len(data), chunk_size)
        for message in feed_and_collect(reader, data[offset : offset + chunk_size])[0]
    ]
    assert messages == [payload, payload]


def test_ping_between_fragments_gets_pong() -> None:
    reader = WebSocketReader(MAX_MESSAGE_BYTES)
    parts = (
        build_client_frame(TEXT, b"ab", final=False)
        + build_client_frame(PING, b"?")
        + build_client_frame(0, b"cd")
    )
    assert feed_and_collect(reader, parts) == ([b"abcd"], [b"\x8a\x01?"])


def test_close_is_acknowledged_and_later_frames_are_ignored() -> None:
    reader = WebSocketReader(MAX_MESSAGE_BYTES)
    late = build_client_frame(TEXT, b"late")
    assert feed_and_collect(reader, build_client_frame(CLOSE, b"\x03\xe8bye") + late) == (
        [],
        [encode_close_frame(1000)],
    )
    assert reader.closed
    assert feed_and_collect(reader, late) == ([], [])


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"".join(encode_text_frames(iter(["not masked"]))), 1002),
        (build_client_frame(0, b"nothing to continue"), 1002),
        (build_client_frame(TEXT, b"a", final=False) + build_client_frame(TEXT, b"b"), 1002),
        (build_client_frame(3, b"an unknown kind"), 1002),
        (build_client_frame(PING, b"x" * 126), 1002),
        (build_client_frame(PING, b"x", final=False), 1002),
        (b"\xc1\x80\0\0\0\0", 1002),
        (b"\x81\xff" + (MAX_MESSAGE_BYTES + 1).to_bytes(8, "big") + b"mask", 1009),
        (b"\x81\xfe\x00\x01maskx", 1002),  # the length is encoded in more bytes than needed
    ],
)
def test_protocol_violation_closes_with_error_code(data: bytes, code: int) -> None:
    reader = WebSocketReader(MAX_MESSAGE_BYTES)
    assert feed_and_collect(reader, data) == ([], [encode_close_frame(code)])
    assert reader.closed


def test_size_limit_applies_to_fragmented_message() -> None:
    reader = WebSocketReader(MAX_MESSAGE_BYTES)
    part = build_client_frame(TEXT, b"x" * (MAX_MESSAGE_BYTES // 2), final=False, mask=b"\0\0\0\0")
    rest = build_client_frame(0, b"x" * (MAX_MESSAGE_BYTES // 2 + 1), final=False, mask=b"\0\0\0\0")
    assert feed_and_collect(reader, part + rest) == ([], [encode_close_frame(1009)])


def test_fragmented_message_does_not_affect_other_connections() -> None:
    fragments = encode_text_frames(iter(["a", "b"]))
    assert next(fragments) == b"\x01\x01a"
    assert list(encode_text_frames(iter(["\ud800"]))) == [b"\x81\x01?"]
    assert list(fragments) == [b"\x80\x01b"]
