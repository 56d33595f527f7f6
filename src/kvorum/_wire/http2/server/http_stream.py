"""A non-gRPC HTTP request over an HTTP/2 stream, and its response."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvorum._wire.http2.core.frames import (
    DATA,
    END_STREAM,
    ErrorCode,
    encode_frame,
    encode_headers_frames,
    encode_rst_stream,
)
from kvorum._wire.http2.core.header_validation import CONNECTION_FIELDS
from kvorum._wire.http2.core.hpack import encode_header_block
from kvorum._wire.http2.core.stream import Stream
from kvorum._wire.http2.server.http_messages import (
    Headers,
    HttpRequest,
    RequestBodyBuffer,
    get_body_reservation,
    split_request_target,
)
from kvorum._wire.http2.server.request_headers import RequestHeaders
from kvorum._wire.http2.server.upload_admission import Upload

if TYPE_CHECKING:
    from kvorum._wire.http2.server.connection import ServerConnection


class HttpRequestStream(Stream):
    """Collects the body of a request, and passes the request to its handler. Afterwards, it is the
    ``ResponseWriter`` that the handler uses."""

    def __init__(self, conn: ServerConnection, sid: int, request_headers: RequestHeaders) -> None:
        super().__init__(conn, sid)
        self._server = conn
        self.recv_window = conn.limits.request_window
        self.remaining_length = request_headers.content_length
        self._headers = request_headers
        self._body = RequestBodyBuffer()
        self._size = 0
        self._upload: Upload | None = None
        self._done = False
        self._running_request: HttpRequest | None = None
        self._omit_body = request_headers.get(b":method") == b"HEAD"
        # Set if the body was too large. The rest of it is ignored.
        self._is_too_large = False
        self.on_writable: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None

    def feed(self, data: bytes, end: bool) -> None:
        self._server.http_received += len(data)
        if self._done:
            return
        limits = self._server.limits
        if self._is_too_large:
            self.renew_window(limits.request_window)
            return
        self._body.add(data)
        self._size += len(data)
        self._server.recv_backlog += len(data)
        if self._upload is not None:
            self._upload.on_data(len(data), is_last=end)
        if self._size > limits.max_http_body:
            request = self._build_request(b"")
            request.oversized_body_bytes = max(self.remaining_length or 0, self._size)
            self._is_too_large = True
            self._drop_body()
            self._server.run_http(self, request)
        elif end:
            # The body stays counted until the response starts, because many complete requests may
            # wait with their bodies.
            self._server.run_http(self, self._build_request(self._body.take()))
        else:
            self._renew_request_window()

    def _renew_request_window(self) -> None:
        limits, upload = self._server.limits, self._upload
        if upload is None and self._size >= limits.request_window:
            self._upload = Upload(
                self._server.account.uploads,
                get_body_reservation(self._headers.content_length, limits),
                self._renew_request_window,
            )
            self._upload.start()
        else:
            allowed = limits.max_http_body if upload is not None and upload.is_admitted else 0
            self.renew_window(allowed + limits.request_window - self._size)

    @property
    def unread_bytes(self) -> int:
        return 0 if self._upload is not None and self._upload.is_excused else self._body.size

    def _drop_body(self) -> None:
        if self._upload is not None:
            self._upload.close()
            self._upload = None
        self._server.recv_backlog -= self._size
        self._body.clear()
        self._size = 0

    def _build_request(self, body: bytes) -> HttpRequest:
        request_headers = self._headers
        path, query = split_request_target(request_headers.get(b":path").decode("latin-1"))
        fields = [
            (name.decode("ascii"), value.decode("latin-1"))
            for name, value in request_headers.fields
            if name[:1] != b":"
        ]
        # Handlers expect ``host``, which HTTP/2 sends as a pseudo-header field (section 8.3.1).
        authority = request_headers.get(b":authority")
        if authority and not request_headers.get(b"host"):
            fields.insert(0, ("host", authority.decode("latin-1")))
        method = request_headers.get(b":method").decode("latin-1")
        conn = self._server
        request = self._running_request = HttpRequest(
            method, path, query, fields, body, "2", conn.peer, conn.secure, conn.certificate
        )
        request.account = conn.account
        # A stream's handler keeps it after the response has started.
        request.add_buffered_bytes(len(body))
        return request

    def _set_done(self) -> None:
        self._done = True
        request, self._running_request = self._running_request, None
        if request is not None:
            request.release_memory()
        # These refer to this object, and a cycle would keep the response in memory.
        self.on_writable = self.on_cancel = None

    # --- the response ---------------------------------------------------------------------------

    @property
    def is_retransmitting(self) -> bool:
        return False

    def write_headers(self, status: int, fields: Headers, length: int | None) -> None:
        if self._done:
            return
        self._drop_body()
        block = [(b":status", b"%d" % status)]
        for name, value in fields:
            lower_name = name.lower().encode("ascii")
            # RFC 9113 section 8.2.2: connection-specific fields of HTTP/1.1 are not allowed here.
            if lower_name not in CONNECTION_FIELDS:
                block.append((lower_name, value.encode("latin-1")))
        if length is not None:
            block.append((b"content-length", b"%d" % length))
        end = self._omit_body or length == 0
        max_frame = self._server.peer_max_frame
        header_frames = encode_headers_frames(
            self.sid, encode_header_block(block), end_stream=end, max_frame=max_frame
        )
        if end:
            self._finish(header_frames)
        else:
            self._server.queue_frames(header_frames)

    def write(self, data: bytes) -> None:
        if not self._done:
            self._server.http_sent += len(data)
            super().write(data)

    def write_now(self, data: bytes) -> None:
        """Do the same as ``write``: only clients use HTTP/2, and their responses are not urgent."""
        self.write(data)

    def end(self) -> None:
        if not self._done:
            self._finish(encode_frame(DATA, END_STREAM, self.sid, b""))

    def abort(self) -> None:
        if not self._done:
            self._set_done()
            self._server.reset_stream(self.sid, ErrorCode.INTERNAL_ERROR)

    def _finish(self, final_frames: bytes) -> None:
        """End the stream with ``final_frames``. If the client is still sending its request, ask it
        to stop."""
        self._set_done()
        if not self.peer_done:
            final_frames += encode_rst_stream(self.sid, ErrorCode.NO_ERROR)
        self.finish_with_frames(final_frames)

    def on_reset(self, code: int) -> None:
        self._drop_body()
        if not self._done:
            on_cancel = self.on_cancel
            self._set_done()
            if on_cancel is not None:
                on_cancel()

    def on_drained(self) -> None:
        if self.on_writable is not None and not self._done:
            self.on_writable()
