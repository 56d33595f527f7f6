"""The HTTP listener that lets tests enable failpoints while the server is running, as in gofail.

It uses separate threads, so it responds even while a failpoint blocks the server's event loop.
"""

from __future__ import annotations

import http.server
import threading
from http import HTTPStatus
from typing import Any, Final

from kvorum._common import failpoint

MAX_BODY_BYTES: Final = 1 << 16
"""The maximum size of a request body in bytes.

All failpoints together, each with a long term, need a tenth of this.
"""

IDLE_TIMEOUT_SECONDS: Final = 30.0
"""How long a client can be idle before its connection is closed, in seconds."""


class _FailpointServer(http.server.ThreadingHTTPServer):
    # A client that stays connected must not keep the process alive.
    daemon_threads = True
    # Tests restart members on the same port.
    allow_reuse_address = True

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print nothing when a client disconnects."""


def start_failpoint_server(address: str) -> _FailpointServer:
    """Listen on ``host:port`` in a daemon thread.

    Raises ValueError if the address has a different form, and OSError if the port cannot be opened.
    """
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal():
        raise ValueError(f'GOFAIL_HTTP: expected host:port, got "{address}"')
    server = _FailpointServer((host.strip("[]"), int(port)), _FailpointHandler)
    threading.Thread(target=server.serve_forever, name="failpoint-http", daemon=True).start()
    return server


class _FailpointHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = IDLE_TIMEOUT_SECONDS

    def log_message(self, format: str, *args: Any) -> None:
        """Print nothing, because standard error is for the server's log."""

    def do_GET(self) -> None:
        with failpoint.http_response_lock:
            self._respond(*_get_failpoints(self.path.removeprefix("/")))

    def do_PUT(self) -> None:
        length = self.headers.get("Content-Length", "0")
        if not length.isdecimal() or int(length) > MAX_BODY_BYTES:
            # The body is not read, so it would be mistaken for the next request.
            self.close_connection = True
            self._respond(HTTPStatus.BAD_REQUEST, "failed ReadAll in PUT\n")
            return
        body = self.rfile.read(int(length))
        with failpoint.http_response_lock:
            self._respond(*_enable_failpoints(self.path.removeprefix("/"), body))

    def do_DELETE(self) -> None:
        with failpoint.http_response_lock:
            self._respond(*_disable_failpoint(self.path.removeprefix("/")))

    def do_POST(self) -> None:
        self.close_connection = True  # the body was not read
        self._respond(HTTPStatus.METHOD_NOT_ALLOWED, "Method not allowed\n")

    def _respond(self, status: HTTPStatus, text: str = "") -> None:
        body = text.encode()
        self.send_response(status)
        if status == HTTPStatus.METHOD_NOT_ALLOWED:
            self.send_header("Allow", "DELETE, GET, PUT")
        if status != HTTPStatus.NO_CONTENT:
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        self.wfile.flush()


def _get_failpoints(key: str) -> tuple[HTTPStatus, str]:
    if not key:
        lines = [
            f"{name}={failpoint.get_failpoint_status(name)[0]}\n"
            for name in sorted(failpoint.NAMES)
        ]
        return HTTPStatus.OK, "".join(lines)
    name = key.removesuffix("/count")
    try:
        terms, count = failpoint.get_failpoint_status(name)
    except LookupError as error:
        return HTTPStatus.NOT_FOUND, f"failed to GET: {error}\n"
    if not terms:
        # gofail responds to these two requests with different codes.
        status = HTTPStatus.INTERNAL_SERVER_ERROR if name != key else HTTPStatus.NOT_FOUND
        return status, "failed to GET: failpoint: failpoint is disabled\n"
    return HTTPStatus.OK, str(count) if name != key else terms + "\n"


def _enable_failpoints(key: str, body: bytes) -> tuple[HTTPStatus, str]:
    try:
        text = body.decode()
        requested = (
            failpoint.parse_failpoint_list(text) if key.lower() == "failpoints" else {key: text}
        )
    except ValueError as error:
        return HTTPStatus.BAD_REQUEST, f"fail to parse failpoint: {error}\n"
    try:
        for name, terms in requested.items():
            failpoint.enable(name, terms)
    except (LookupError, ValueError) as error:
        return HTTPStatus.BAD_REQUEST, f"fail to set failpoint: {error}\n"
    return HTTPStatus.NO_CONTENT, ""


def _disable_failpoint(key: str) -> tuple[HTTPStatus, str]:
    try:
        failpoint.disable(key)
    except (LookupError, ValueError) as error:
        return HTTPStatus.BAD_REQUEST, f"failed to delete failpoint {error}\n"
    return HTTPStatus.NO_CONTENT, ""
