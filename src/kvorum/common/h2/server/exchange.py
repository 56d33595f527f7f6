"""A plain HTTP request over an HTTP/2 stream, and its response."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvorum.common.h2.core.fields import CONNECTION_FIELDS
from kvorum.common.h2.core.frames import DATA, END_STREAM, ErrorCode, frame, headers, rst_stream
from kvorum.common.h2.core.hpack import encode
from kvorum.common.h2.core.stream import Stream
from kvorum.common.h2.server.heads import RequestHead
from kvorum.common.h2.server.http import Body, Headers, HttpRequest, split_target

if TYPE_CHECKING:
    from kvorum.common.h2.server.connection import ServerConnection


class Exchange(Stream):
    """Collects the body of a request, and passes the request to its handler. Afterwards, it is the
    ``ResponseWriter`` that the handler uses."""

    def __init__(self, conn: ServerConnection, sid: int, head: RequestHead) -> None:
        super().__init__(conn, sid)
        self._server = conn
        self.expected = head.content_length
        self._head = head
        self._body = Body()
        self._size = 0
        self._done = False
        self._running: HttpRequest | None = None
        self._bodiless = head.get(b":method") == b"HEAD"
        # Set if the body was too large. The rest of it is ignored.
        self._is_refused = False
        self.on_writable: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None

    def feed(self, data: bytes, end: bool) -> None:
        self._server.http_received += len(data)
        if self._done:
            return
        if self._is_refused:
            self.credit(len(data))
            return
        self._body.add(data)
        self._size += len(data)
        self._server.recv_backlog += len(data)
        self.credit(len(data))
        limits = self._server.limits
        if self._size > limits.max_http_body:
            request = self._request(b"")
            request.too_large = max(self.expected or 0, self._size)
            self._is_refused = True
            self._drop_body()
            self._server.run_http(self, request)
        elif self._server.recv_backlog > limits.max_receive_backlog:
            self.begin(413, [], 0)
        elif end:
            # The body stays counted until the response starts, because many complete requests may
            # wait with their bodies.
            self._server.run_http(self, self._request(self._body.take()))

    def _drop_body(self) -> None:
        self._server.recv_backlog -= self._size
        self._body.clear()
        self._size = 0

    def _request(self, body: bytes) -> HttpRequest:
        head = self._head
        path, query = split_target(head.get(b":path").decode("latin-1"))
        named = [
            (name.decode("ascii"), value.decode("latin-1"))
            for name, value in head.fields
            if name[:1] != b":"
        ]
        # Handlers expect ``host``, which HTTP/2 sends as a pseudo-header field (section 8.3.1).
        authority = head.get(b":authority")
        if authority and not head.get(b"host"):
            named.insert(0, ("host", authority.decode("latin-1")))
        method = head.get(b":method").decode("latin-1")
        conn = self._server
        request = self._running = HttpRequest(
            method, path, query, named, body, "2", conn.peer, conn.secure, conn.certificate
        )
        request.account = conn.account
        request.buffer(len(body))  # a stream's handler keeps it after the response has started
        return request

    def _set_done(self) -> None:
        self._done = True
        request, self._running = self._running, None
        if request is not None:
            request.release()
        # These refer to this object, and a cycle would keep the response in memory.
        self.on_writable = self.on_cancel = None

    # --- the answer -----------------------------------------------------------------------------

    @property
    def stuck(self) -> bool:
        return False

    def begin(self, status: int, fields: Headers, length: int | None) -> None:
        if self._done:
            return
        self._drop_body()
        block = [(b":status", b"%d" % status)]
        for name, value in fields:
            lower = name.lower().encode("ascii")
            # RFC 9113 section 8.2.2: connection-specific fields of HTTP/1.1 are not allowed here.
            if lower not in CONNECTION_FIELDS:
                block.append((lower, value.encode("latin-1")))
        if length is not None:
            block.append((b"content-length", b"%d" % length))
        end = self._bodiless or length == 0
        max_frame = self._server.peer_frame
        head = headers(self.sid, encode(block), end_stream=end, max_frame=max_frame)
        if end:
            self._finish(head)
        else:
            self._server.send(head)

    def write(self, data: bytes) -> None:
        if not self._done:
            self._server.http_sent += len(data)
            super().write(data)

    def write_now(self, data: bytes) -> None:
        """Send without hurry: only clients use HTTP/2, and their responses are not that urgent."""
        self.write(data)

    def end(self) -> None:
        if not self._done:
            self._finish(frame(DATA, END_STREAM, self.sid, b""))

    def abort(self) -> None:
        if not self._done:
            self._set_done()
            self._server.reset_stream(self.sid, ErrorCode.INTERNAL_ERROR)

    def _finish(self, tail: bytes) -> None:
        """End the stream with ``tail``. If the client is still sending its request, ask it to
        stop."""
        self._set_done()
        if not self.peer_done:
            tail += rst_stream(self.sid, ErrorCode.NO_ERROR)
        self.finish_with(tail)

    def reset(self, code: int) -> None:
        self._drop_body()
        if not self._done:
            on_cancel = self.on_cancel
            self._set_done()
            if on_cancel is not None:
                on_cancel()

    def drained(self) -> None:
        if self.on_writable is not None and not self._done:
            self.on_writable()
