"""Fuzzes the gateway's WebSocket streams with messages and frames of every size and type."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import Any, Final

from fuzz import fuzzing_json_encoder, message_generator
from fuzz.bytes_literal import format_bytes_literal
from fuzz.fixtures.etcd_kvorum_pair import KvorumEtcdPairFixture
from fuzz.known_differences import websocket_responses_match
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.server_processes import Server
from fuzz.targets.duplex_socket_io import IDLE_TIMEOUT_SECONDS, send_and_receive
from harness.gateway_requests import normalize_line
from kvorum._member.api.method_table import METHODS, StreamingKind

STREAMING_RPCS: Final = tuple(
    rpc for rpc in METHODS.values() if rpc.gateway_paths and rpc.kind is not StreamingKind.UNARY
)
HANDSHAKE: Final = (
    "GET {} HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)
REPEAT_COUNTS: Final = (1, 2, 20, 1_000, 100_000)
MAX_CASE_BYTES: Final = 4 << 20
MAX_COMPARED_BYTES: Final = 10_000
"""Only compare the responses to requests up to this size. For larger requests, the response might
not arrive before the idle timeout."""
TEXT, BINARY, CLOSE, PING = 1, 2, 8, 9
FINAL, MASKED = 0x80, 0x80

FIRST_BYTES: Final = (
    FINAL | TEXT,
    TEXT,
    FINAL,
    0,
    FINAL | PING,
    FINAL | BINARY,
    FINAL | CLOSE,
    255,
)
"""Values for a frame's first byte, which holds the opcode and the FIN bit."""


@dataclass(frozen=True, slots=True)
class WebSocketCase:
    """A WebSocket handshake followed by raw bytes."""

    path: str
    pieces: tuple[bytes, ...]
    compared: bool

    @property
    def description(self) -> str:
        return f"{self.path} with {sum(map(len, self.pieces))} bytes"

    def run(self, server: Server) -> Any:
        try:
            with socket.create_connection(("127.0.0.1", server.port), timeout=10) as sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                handshake = HANDSHAKE.format(self.path).encode()
                headers = send_and_receive(
                    sock, (handshake,), lambda received: b"\r\n\r\n" in received
                )
                idle_timeout = IDLE_TIMEOUT_SECONDS if self.compared else 0.0
                return parse_response(
                    headers + send_and_receive(sock, self.pieces, bool, idle_timeout)
                )
        except OSError:
            return []

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        if not self.compared or websocket_responses_match(expected, actual):
            return ""
        return f"{len(expected)} messages / {len(actual)}\n{expected}\n{actual}"

    def format_reproducer(self) -> str:
        data = format_bytes_literal(b"".join(self.pieces))
        return (
            "sock = socket.create_connection(('127.0.0.1', member.client_port))\n"
            f"sock.sendall({HANDSHAKE.format(self.path).encode()!r})\nsock.recv(65536)\n"
            f"sock.sendall({data})\nprint(sock.recv(65536))"
        )


def parse_response(response: bytes) -> list[Any]:
    """Return the HTTP status, followed by the contents of each message."""
    headers, _, rest = response.partition(b"\r\n\r\n")
    parts: list[Any] = [headers[:12].decode("latin-1")]
    while len(rest) >= 2 and headers.startswith(b"HTTP/1.1 101"):
        size, offset = rest[1] & 127, 2
        if size > 125:
            offset += 2 if size == 126 else 8
            size = int.from_bytes(rest[2:offset], "big")
        if rest[0] & 15 in (TEXT, BINARY):
            parts.append(normalize_line(rest[offset : offset + size].decode("utf-8", "replace")))
        rest = rest[offset + size :]
    return parts


def encode_frame(payload: bytes, first_byte: int = FINAL | TEXT) -> bytes:
    """Encode a client frame with an all-zero mask."""
    size = len(payload)
    if size < 126:
        return bytes((first_byte, MASKED | size, 0, 0, 0, 0)) + payload
    if size < 1 << 16:
        return bytes((first_byte, MASKED | 126)) + size.to_bytes(2, "big") + bytes(4) + payload
    return bytes((first_byte, MASKED | 127)) + size.to_bytes(8, "big") + bytes(4) + payload


def encode_message(choices: ReplayableRandomSource, message: bytes) -> bytes:
    """Encode a message, occasionally splitting it into several frames.

    No pings are sent between the frames, because a ping in the middle of a message can make etcd
    stop responding.
    """
    if not choices.percent_chance(20):
        return encode_frame(message)
    first, *rest = (*choices.split_randomly(message, 4), b"")
    return (
        encode_frame(first, TEXT)
        + b"".join(encode_frame(piece, 0) for piece in rest)
        + encode_frame(b"", FINAL)
    )


class WebSocketTarget:
    name = "websocket"
    create_fixture = KvorumEtcdPairFixture

    def generate_case(self, choices: ReplayableRandomSource) -> WebSocketCase:
        rpc = choices.pick(STREAMING_RPCS)
        message = encode_message(
            choices,
            fuzzing_json_encoder.encode_body(
                choices, message_generator.generate_message(choices, rpc.request)
            ),
        )
        if not choices.percent_chance(40):
            compared = rpc.name != "Snapshot" and len(message) <= MAX_COMPARED_BYTES
            return WebSocketCase(rpc.gateway_paths[0], (message,), compared)
        parts, size = [message], len(message)
        for _ in range(1 + choices.int_below(5)):
            part = _generate_frame(choices)
            times = min(choices.pick(REPEAT_COUNTS), (MAX_CASE_BYTES - size) // len(part) + 1)
            parts.append(part * times)
            size += len(parts[-1])
        return WebSocketCase(
            rpc.gateway_paths[0], choices.split_randomly(b"".join(parts), 20), compared=False
        )


def _generate_frame(choices: ReplayableRandomSource) -> bytes:
    """Generate a frame of any type, occasionally truncated."""
    payload = choices.pick((b"{}", b"", b"x", b"\xff", b"[" * 1000, b"{" * 100_000, b"\x03\xe8"))
    first_byte = choices.pick(FIRST_BYTES)
    frame = encode_frame(payload, first_byte)
    return frame if not choices.percent_chance(10) else frame[: 1 + choices.int_below(len(frame))]
