"""One connection and the bytes on it, for the doors that speak HTTP/1.1."""

from __future__ import annotations

import http.client
import socket
import struct
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from fuzz.servers import Server
from fuzz.show import format_bytes_literal
from fuzz.wanted import http_responses_match
from tests.integration.member.api.gateway.recorded import is_malformed, normalize_response

RESPONSE_TIMEOUT_SECONDS: Final = 5.0
"""Seconds for an answer to begin."""
IDLE_TIMEOUT_SECONDS: Final = 0.3
"""Seconds after which no more of it is expected, or no answer to what is no whole request."""
MAX_RESPONSE_BYTES: Final = 1 << 20


class ClientCloseMode(Enum):
    """How the client leaves."""

    AFTER_RESPONSE = "answered"
    HALF_CLOSE = "silent"
    """It sends no more, and waits."""
    RESET = "reset"


@dataclass(frozen=True, slots=True)
class Http1Case:
    """``pieces`` are sent one after the other. ``verb`` is for reading the answer."""

    pieces: tuple[bytes, ...]
    verb: str = "POST"
    close_mode: ClientCloseMode = ClientCloseMode.AFTER_RESPONSE
    compared: bool = True
    use_peer_port: bool = False
    timeout: float = RESPONSE_TIMEOUT_SECONDS
    user: str = ""
    """A user of a world that has some, or nobody."""

    @property
    def description(self) -> str:
        return f"{b''.join(self.pieces)[:100]!r}"

    def run(self, server: Server) -> Any:
        port = server.peer_port if self.use_peer_port else server.port
        try:
            with socket.create_connection(("127.0.0.1", port), timeout=10) as sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for piece in self._add_auth_header(server.tokens.get(self.user, "")):
                    sock.sendall(piece)
                return self._finish_exchange(sock)
        except (OSError, http.client.HTTPException) as error:
            return type(error).__name__

    def _add_auth_header(self, token: str) -> tuple[bytes, ...]:
        """The pieces with a user's token."""
        if not token:
            return self.pieces
        line, newline, rest = b"".join(self.pieces).partition(b"\r\n")
        return (b"%b%bAuthorization: %b%b%b" % (line, newline, token.encode(), newline, rest),)

    def _finish_exchange(self, sock: socket.socket) -> Any:
        if self.close_mode is ClientCloseMode.RESET:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return ""
        if self.close_mode is ClientCloseMode.HALF_CLOSE:
            sock.shutdown(socket.SHUT_WR)
        sock.settimeout(self.timeout if self.compared else IDLE_TIMEOUT_SECONDS)
        return _read_response(sock, self.verb)

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        if not self.compared or http_responses_match(
            b"".join(self.pieces)[:5000], expected, actual
        ):
            return ""
        if not isinstance(expected, str) and is_malformed(expected):
            return f"malformed / taken\n{expected}\n{actual}"  # whatever the method says then
        return (
            f"{_summarize_response(expected)} / {_summarize_response(actual)}\n{expected}\n{actual}"
        )

    def format_reproducer(self) -> str:
        port = "peer_port" if self.use_peer_port else "client_port"
        pieces = self._add_auth_header(f"<token of {self.user}>" if self.user else "")
        sends = "\n".join(f"sock.sendall({format_bytes_literal(piece)})" for piece in pieces)
        connect = f"sock = socket.create_connection(('127.0.0.1', member.{port}))"
        return f"{connect}\n{sends}\n# {self.close_mode.value}\nprint(sock.recv(65536))"


def _summarize_response(response: Any) -> str:
    """The status, and what JSON says of an error."""
    if isinstance(response, str):
        return response
    body = response.body[0] if response.body else None
    return f"{response.status} {body.get('message', '') if isinstance(body, dict) else ''}".strip()


def _read_response(sock: socket.socket, verb: str) -> Any:
    """The first answer, or as much of it as comes."""
    reply = http.client.HTTPResponse(sock, method=verb)
    reply.begin()
    sock.settimeout(IDLE_TIMEOUT_SECONDS)
    parts, size = [], 0
    try:
        while size < MAX_RESPONSE_BYTES and (part := reply.read1(65536)):
            parts.append(part)
            size += len(part)
            if reply.chunked and part.endswith(b"\n"):
                break  # the first of a stream's answers; it may have no end
    except TimeoutError:
        pass  # a stream that goes on
    return normalize_response(reply, b"".join(parts).decode("utf-8", "replace"))
