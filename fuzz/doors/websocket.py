"""WebSocket: the streams of the gateway, in messages and frames of every size and kind."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import Any, Final

from fuzz import text, trees
from fuzz.chance import Chance
from fuzz.doors.exchange import QUIET, exchange
from fuzz.pair import Pair
from fuzz.servers import Server
from fuzz.show import literal
from fuzz.wanted import messages_alike
from kvorum.member.api.methods import METHODS, MethodKind
from tests.integration.member.api.gateway.recorded import same_part

STREAMS: Final = tuple(
    rpc for rpc in METHODS.values() if rpc.gateway and rpc.kind is not MethodKind.UNARY
)
HANDSHAKE: Final = (
    "GET {} HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)
TIMES: Final = (1, 2, 20, 1_000, 100_000)
MOST: Final = 4 << 20
COMPARED: Final = 10_000
"""Bytes that are answered before anybody would think that no answer comes."""
TEXT, BINARY, CLOSE, PING = 1, 2, 8, 9
FINAL, MASKED = 0x80, 0x80

FIRST: Final = (FINAL | TEXT, TEXT, FINAL, 0, FINAL | PING, FINAL | BINARY, FINAL | CLOSE, 255)
"""A frame's first byte: its kind, and whether more of the message is to come."""


@dataclass(frozen=True, slots=True)
class Socket:
    """A handshake, and the bytes after it."""

    path: str
    pieces: tuple[bytes, ...]
    compared: bool

    @property
    def what(self) -> str:
        return f"{self.path} with {sum(map(len, self.pieces))} bytes"

    def ask(self, server: Server) -> Any:
        try:
            with socket.create_connection(("127.0.0.1", server.port), timeout=10) as sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                hello = HANDSHAKE.format(self.path).encode()
                head = exchange(sock, (hello,), lambda got: b"\r\n\r\n" in got)
                quiet = QUIET if self.compared else 0.0
                return told(head + exchange(sock, self.pieces, bool, quiet))
        except OSError:
            return []

    def differs(self, theirs: Any, ours: Any) -> str:
        if not self.compared or messages_alike(theirs, ours):
            return ""
        return f"{len(theirs)} messages / {len(ours)}\n{theirs}\n{ours}"

    def program(self) -> str:
        data = literal(b"".join(self.pieces))
        return (
            "sock = socket.create_connection(('127.0.0.1', member.client_port))\n"
            f"sock.sendall({HANDSHAKE.format(self.path).encode()!r})\nsock.recv(65536)\n"
            f"sock.sendall({data})\nprint(sock.recv(65536))"
        )


def told(answer: bytes) -> list[Any]:
    """The status, and what the messages say."""
    head, _, rest = answer.partition(b"\r\n\r\n")
    found: list[Any] = [head[:12].decode("latin-1")]
    while len(rest) >= 2 and head.startswith(b"HTTP/1.1 101"):
        size, at = rest[1] & 127, 2
        if size > 125:
            at += 2 if size == 126 else 8
            size = int.from_bytes(rest[2:at], "big")
        if rest[0] & 15 in (TEXT, BINARY):
            found.append(same_part(rest[at : at + size].decode("utf-8", "replace")))
        rest = rest[at + size :]
    return found


def framed(payload: bytes, first: int = FINAL | TEXT) -> bytes:
    """A client's frame, masked with zeros."""
    size = len(payload)
    if size < 126:
        return bytes((first, MASKED | size, 0, 0, 0, 0)) + payload
    if size < 1 << 16:
        return bytes((first, MASKED | 126)) + size.to_bytes(2, "big") + bytes(4) + payload
    return bytes((first, MASKED | 127)) + size.to_bytes(8, "big") + bytes(4) + payload


def in_frames(chance: Chance, message: bytes) -> bytes:
    """One message; now and then in several frames. (No pings between them: after one, etcd may not
    answer any more.)"""
    if not chance.often(20):
        return framed(message)
    first, *rest = (*chance.cuts(message, 4), b"")
    return framed(first, TEXT) + b"".join(framed(piece, 0) for piece in rest) + framed(b"", FINAL)


class WebSocket:
    name = "websocket"
    world = Pair

    def make(self, chance: Chance) -> Socket:
        rpc = chance.pick(STREAMS)
        message = in_frames(chance, text.body(chance, trees.made(chance, rpc.request)))
        if not chance.often(40):
            compared = rpc.name != "Snapshot" and len(message) <= COMPARED
            return Socket(rpc.gateway[0], (message,), compared)
        parts, size = [message], len(message)
        for _ in range(1 + chance.below(5)):
            part = _frame(chance)
            times = min(chance.pick(TIMES), (MOST - size) // len(part) + 1)
            parts.append(part * times)
            size += len(parts[-1])
        return Socket(rpc.gateway[0], chance.cuts(b"".join(parts), 20), compared=False)


def _frame(chance: Chance) -> bytes:
    """One of any kind, whole or not."""
    payload = chance.pick((b"{}", b"", b"x", b"\xff", b"[" * 1000, b"{" * 100_000, b"\x03\xe8"))
    first = chance.pick(
        (FINAL | TEXT, TEXT, FINAL, 0, FINAL | PING, FINAL | BINARY, FINAL | CLOSE, 255)
    )
    whole = framed(payload, first)
    return whole if not chance.often(10) else whole[: 1 + chance.below(len(whole))]
