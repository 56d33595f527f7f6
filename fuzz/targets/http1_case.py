"""A case that sends raw bytes on one connection. All HTTP/1.1 targets use this kind of case."""

from __future__ import annotations

import http.client
import socket
import struct
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from fuzz.bytes_literal import format_bytes_literal
from fuzz.known_differences import http_responses_match
from fuzz.server_processes import Server
from harness.gateway_requests import (
    is_malformed,
    normalize_response,
)

RESPONSE_TIMEOUT_SECONDS: Final = 5.0
"""How long to wait for a response to start."""
IDLE_TIMEOUT_SECONDS: Final = 0.3
"""How long to wait for more data once a response has started. This is also the response timeout for
requests that are deliberately incomplete."""
MAX_RESPONSE_BYTES: Final = 64 << 20
"""This must fit a range of several large keys, because truncated JSON cannot be compared."""


class ClientCloseMode(Enum):
    """How the client ends the connection."""

    AFTER_RESPONSE = "close after the response"
    HALF_CLOSE = "half-close"
    """The client shuts down its sending side and waits."""
    RESET = "reset"


@dataclass(frozen=True, slots=True)
class Http1Case:
    """Sends `pieces` in order. `verb` is needed to parse the response."""

    pieces: tuple[bytes, ...]
    verb: str = "POST"
    close_mode: ClientCloseMode = ClientCloseMode.AFTER_RESPONSE
    compared: bool = True
    use_peer_port: bool = False
    timeout: float = RESPONSE_TIMEOUT_SECONDS
    user: str = ""
    """The user to authenticate as, or "" for an anonymous request."""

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
        """Return the pieces of the request, adding an Authorization header if a token is given."""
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
            return f"malformed / accepted\n{expected}\n{actual}"  # such mismatches count as one bug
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
    """Return the status and the JSON error message, if any."""
    if isinstance(response, str):
        return response
    body = response.body[0] if response.body else None
    return f"{response.status} {body.get('message', '') if isinstance(body, dict) else ''}".strip()


def _read_response(sock: socket.socket, verb: str) -> Any:
    """Read the first response, or as much of it as arrives."""
    reply = http.client.HTTPResponse(sock, method=verb)
    reply.begin()
    sock.settimeout(IDLE_TIMEOUT_SECONDS)
    parts, size = [], 0
    try:
        while size < MAX_RESPONSE_BYTES and (part := reply.read1(65536)):
            parts.append(part)
            size += len(part)
            if reply.chunked and part.endswith(b"\n"):
                break  # a stream may never end, so stop after its first message
    except TimeoutError:
        pass  # the stream is still open
    return normalize_response(reply, b"".join(parts).decode("utf-8", "replace"))
