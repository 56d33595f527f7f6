"""WebSocket, without a socket (RFC 6455)."""

from __future__ import annotations

import random

import pytest

from kvorum.member.api.gateway.websocket import (
    SocketReader,
    accept_key,
    close_frame,
    fragments,
    frame,
)

MAX_MESSAGE = 1024 * 1024
TEXT, BINARY, CLOSE, PING, PONG = 1, 2, 8, 9, 10


def told(reader: SocketReader, data: bytes) -> tuple[list[bytes], list[bytes]]:
    """The messages that are complete now, and what has to be sent back."""
    messages, replies = [], []
    reader.feed(data)
    while reader.step():
        messages += [] if reader.message is None else [reader.message]
        replies += [reader.reply] if reader.reply else []
    return messages, replies


def masked(kind: int, payload: bytes, *, final: bool = True, mask: bytes = b"\1\2\3\4") -> bytes:
    """A client's frame, made from one of ours."""
    plain = frame(kind, payload)
    size = len(plain) - len(payload)
    head = bytes((plain[0] if final else kind, plain[1] | 0x80)) + plain[2:size]
    repeated = (mask * (len(payload) // 4 + 1))[: len(payload)]
    hidden = int.from_bytes(payload, "big") ^ int.from_bytes(repeated, "big")
    return head + mask + hidden.to_bytes(len(payload), "big")


def test_the_key_of_the_rfc() -> None:
    assert accept_key("dGhlIHNhbXBsZSBub25jZQ==") == "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="


@pytest.mark.parametrize("size", [0, 1, 125, 126, 65535, 65536, 200_001])
def test_messages_of_all_sizes_in_any_pieces(size: int) -> None:
    payload = random.Random(size).randbytes(size)
    data = masked(TEXT, payload) + masked(BINARY, payload)
    cut = max(1, len(data) // 7)
    reader = SocketReader(MAX_MESSAGE)
    found = [
        message
        for at in range(0, len(data), cut)
        for message in told(reader, data[at : at + cut])[0]
    ]
    assert found == [payload, payload]


def test_a_ping_between_the_fragments_of_a_message() -> None:
    reader = SocketReader(MAX_MESSAGE)
    parts = masked(TEXT, b"ab", final=False) + masked(PING, b"?") + masked(0, b"cd")
    assert told(reader, parts) == ([b"abcd"], [frame(PONG, b"?")])


def test_a_close_is_answered_and_the_rest_not_read() -> None:
    reader = SocketReader(MAX_MESSAGE)
    late = masked(TEXT, b"late")
    assert told(reader, masked(CLOSE, b"\x03\xe8bye") + late) == ([], [close_frame(1000)])
    assert reader.closed
    assert told(reader, late) == ([], [])


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"".join(fragments(iter(["not masked"]))), 1002),
        (masked(0, b"nothing to continue"), 1002),
        (masked(TEXT, b"a", final=False) + masked(TEXT, b"b"), 1002),
        (masked(3, b"an unknown kind"), 1002),
        (masked(PING, b"x" * 126), 1002),
        (masked(PING, b"x", final=False), 1002),
        (b"\xc1\x80\0\0\0\0", 1002),
        (b"\x81\xff" + (MAX_MESSAGE + 1).to_bytes(8, "big"), 1009),
    ],
)
def test_who_breaks_the_rules_is_told_so(data: bytes, code: int) -> None:
    reader = SocketReader(MAX_MESSAGE)
    assert told(reader, data) == ([], [close_frame(code)])
    assert reader.closed


def test_a_message_in_fragments_has_the_same_limit() -> None:
    reader = SocketReader(MAX_MESSAGE)
    part = masked(TEXT, b"x" * (MAX_MESSAGE // 2), final=False, mask=b"\0\0\0\0")
    rest = masked(0, b"x" * (MAX_MESSAGE // 2 + 1), final=False, mask=b"\0\0\0\0")
    assert told(reader, part + rest) == ([], [close_frame(1009)])
