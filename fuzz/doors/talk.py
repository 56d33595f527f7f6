"""One connection and the bytes on it, for the doors that speak HTTP/1.1."""

from __future__ import annotations

import http.client
import socket
import struct
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from fuzz.servers import Server
from fuzz.show import literal
from fuzz.wanted import http_alike
from tests.integration.member.api.gateway.recorded import answer_of, is_malformed

PATIENCE: Final = 5.0
"""Seconds for an answer to begin."""
QUIET: Final = 0.3
"""Seconds after which no more of it is expected, or no answer to what is no whole request."""
MOST: Final = 1 << 20


class Ending(Enum):
    """How the client leaves."""

    ANSWERED = "answered"
    SILENT = "silent"
    """It sends no more, and waits."""
    RESET = "reset"


@dataclass(frozen=True, slots=True)
class Talk:
    """``pieces`` are sent one after the other. ``verb`` is for reading the answer."""

    pieces: tuple[bytes, ...]
    verb: str = "POST"
    ending: Ending = Ending.ANSWERED
    compared: bool = True
    peer: bool = False
    patience: float = PATIENCE
    who: str = ""
    """A user of a world that has some, or nobody."""

    @property
    def what(self) -> str:
        return f"{b''.join(self.pieces)[:100]!r}"

    def ask(self, server: Server) -> Any:
        port = server.peer_port if self.peer else server.port
        try:
            with socket.create_connection(("127.0.0.1", port), timeout=10) as sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for piece in self._by(server.tokens.get(self.who, "")):
                    sock.sendall(piece)
                return self._end(sock)
        except (OSError, http.client.HTTPException) as error:
            return type(error).__name__

    def _by(self, token: str) -> tuple[bytes, ...]:
        """The pieces with a user's token."""
        if not token:
            return self.pieces
        line, end, rest = b"".join(self.pieces).partition(b"\r\n")
        return (b"%b%bAuthorization: %b%b%b" % (line, end, token.encode(), end, rest),)

    def _end(self, sock: socket.socket) -> Any:
        if self.ending is Ending.RESET:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return ""
        if self.ending is Ending.SILENT:
            sock.shutdown(socket.SHUT_WR)
        sock.settimeout(self.patience if self.compared else QUIET)
        return _read(sock, self.verb)

    def differs(self, theirs: Any, ours: Any) -> str:
        if not self.compared or http_alike(b"".join(self.pieces)[:5000], theirs, ours):
            return ""
        if not isinstance(theirs, str) and is_malformed(theirs):
            return f"malformed / taken\n{theirs}\n{ours}"  # whatever the method says then
        return f"{_short(theirs)} / {_short(ours)}\n{theirs}\n{ours}"

    def program(self) -> str:
        port = "peer_port" if self.peer else "client_port"
        pieces = self._by(f"<token of {self.who}>" if self.who else "")
        sends = "\n".join(f"sock.sendall({literal(piece)})" for piece in pieces)
        begin = f"sock = socket.create_connection(('127.0.0.1', member.{port}))"
        return f"{begin}\n{sends}\n# {self.ending.value}\nprint(sock.recv(65536))"


def _short(answer: Any) -> str:
    """The status, and what JSON says of an error."""
    if isinstance(answer, str):
        return answer
    said = answer.body[0] if answer.body else None
    return f"{answer.status} {said.get('message', '') if isinstance(said, dict) else ''}".strip()


def _read(sock: socket.socket, verb: str) -> Any:
    """The first answer, or as much of it as comes."""
    reply = http.client.HTTPResponse(sock, method=verb)
    reply.begin()
    sock.settimeout(QUIET)
    parts, size = [], 0
    try:
        while size < MOST and (part := reply.read1(65536)):
            parts.append(part)
            size += len(part)
            if reply.chunked and part.endswith(b"\n"):
                break  # the first of a stream's answers; it may have no end
    except TimeoutError:
        pass  # a stream that goes on
    return answer_of(reply, b"".join(parts).decode("utf-8", "replace"))
