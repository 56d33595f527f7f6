"""A client's HTTP/1.1 connection. httptools parses the response, and a `HttpResponseCallbacks`
receives it.

A connection handles one request at a time. It has no timeouts, so the caller has to close it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final, Protocol, cast

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from kvorum._common.futures import shield
from kvorum._member.peer.http_errors import HttpClientError
from kvorum._wire.net.closed_transport import CLOSED_TRANSPORT
from kvorum._wire.net.urls import URL

MAX_HEADER_BYTES: Final = 64 * 1024
"""Maximum size of a response's status line and headers. Go's client accepts 10 MiB, but no member
sends even 1 KiB."""

_NO_BODY_STATUSES: Final = frozenset((204, 304))
"""Status codes of responses without a body (RFC 9110, sections 15.3.5 and 15.4.5)."""
_MAX_WRITE_BUFFER_BYTES: Final = 256 * 1024
"""Maximum bytes of a request that may wait for the socket. Beyond that, `HttpConnection.write`
waits."""


class HttpResponseCallbacks(Protocol):
    """Receives the response to a request: first ``on_headers`` is called, then ``on_data`` for each
    chunk of the body, then ``on_complete``. ``on_error`` can be called at any time. Nothing is
    called after ``on_complete`` or ``on_error``."""

    def on_headers(self, status: int, headers: dict[str, str]) -> None:
        """Receive the status and headers. Header names are in lower case, and the values of
        repeated headers are joined with commas."""

    def on_data(self, chunk: bytes) -> None: ...

    def on_complete(self) -> None: ...

    def on_error(self, error: OSError) -> None: ...


class HttpConnection(asyncio.Protocol):
    """A connection to one server. ``closed`` is set once it cannot be used for another request."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.closed = False
        self.transport: asyncio.Transport
        self._loop = loop
        self._receiver: HttpResponseCallbacks | None = None
        self._writable: asyncio.Future[None] | None = None
        self._writing_paused = False
        self._reset_parser()

    def _reset_parser(self) -> None:
        self._parser = HttpResponseParser(self)
        self._chunks: list[bytes] = []
        self._status = 0
        self._headers: dict[str, str] = {}
        self._header_bytes = 0
        self._in_headers = True

    # --- public interface --------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        return self._receiver is not None

    def start_request(self, receiver: HttpResponseCallbacks, data: bytes) -> None:
        """Send ``data``, which contains the headers of a request and optionally its body. The
        response is passed to ``receiver``.

        Raises ConnectionResetError if the connection is closed.
        """
        assert self._receiver is None, "one request at a time"
        if self.closed:
            raise ConnectionResetError("connection is closed")
        self._reset_parser()
        self._receiver = receiver
        self.transport.write(data)

    async def write(self, *parts: bytes) -> None:
        """Send a part of the request's body, and wait if too many bytes are unsent.

        Raises ConnectionResetError if the connection is closed.
        """
        if self.closed:
            raise ConnectionResetError("connection is closed")
        self.transport.writelines(parts)
        if self._writing_paused:
            self._writable = self._writable or self._loop.create_future()
            await shield(self._writable)

    def abort(self) -> None:
        """Close the connection immediately. If a response is incomplete, ``on_error`` is called."""
        self.closed = True
        self.transport.abort()

    # --- asyncio callbacks ----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(_MAX_WRITE_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        if self._receiver is None:
            # Nothing was requested, so this could be mistaken for the response to the next request.
            self.abort()
            return
        try:
            self._parser.feed_data(data)
            self._deliver_body_chunks()
            if self._in_headers:
                self._header_bytes += len(data)
                if self._header_bytes > MAX_HEADER_BYTES:
                    raise HttpClientError(
                        f"the response headers are larger than {MAX_HEADER_BYTES} bytes"
                    )
        except HttpParserUpgrade:
            self._abort_with_error(HttpClientError("unexpected protocol upgrade in the response"))
        except HttpParserError as error:
            # The parser replaces exceptions from these callbacks with its own.
            cause = error.__context__
            os_error = cause if isinstance(cause, OSError) else None
            self._abort_with_error(os_error or HttpClientError(f"malformed HTTP response: {error}"))
            if cause is not None and os_error is None:
                raise cause from None  # a bug in the receiver, not a server error
        except HttpClientError as error:
            self._abort_with_error(error)

    def eof_received(self) -> bool:
        self.closed = True
        # asyncio calls `connection_lost` next, which would report this response as lost.
        if self._is_body_close_delimited():
            self._finish_response()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        self.transport = CLOSED_TRANSPORT
        # Wake up callers that wait in `write`. Their next call reports that the connection is
        # closed.
        self._wake_writers()
        error = exc if isinstance(exc, OSError) else None
        self._notify_error(error or ConnectionResetError("connection closed by the other side"))

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False
        self._wake_writers()

    def _wake_writers(self) -> None:
        waiter, self._writable = self._writable, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    # --- parser callbacks ---------------------------------------------------------------------

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._in_headers:
            return  # a trailer of a chunked body, which is not used
        key = name.decode("latin-1").lower()
        text = value.decode("latin-1").strip(" \t")
        previous = self._headers.get(key)
        self._headers[key] = text if previous is None else f"{previous}, {text}"

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status < 200:
            return  # an interim response; the final response follows
        if self._receiver is None:
            raise HttpClientError("received a response without a request")
        self._status = status
        self._in_headers = False
        self._receiver.on_headers(status, self._headers)

    def on_body(self, body: bytes) -> None:
        self._chunks.append(body)

    def on_message_complete(self) -> None:
        self._deliver_body_chunks()
        if self._in_headers:
            # An interim response (100, 103) is complete. Its headers do not apply to the final one.
            self._headers = {}
            return
        if not self._parser.should_keep_alive():
            self.closed = True
        self._finish_response()

    def _deliver_body_chunks(self) -> None:
        """Pass all data from one read of the socket to the receiver at once. etcd sends a chunk for
        every message, and decoding is faster with many messages at a time."""
        chunks = self._chunks
        if chunks:
            self._chunks = []
            if self._receiver is not None:
                self._receiver.on_data(chunks[0] if len(chunks) == 1 else b"".join(chunks))

    # --- completion -----------------------------------------------------------------------------

    def _is_body_close_delimited(self) -> bool:
        """Whether the response's body ends when the connection is closed, because it has neither a
        length nor chunks (RFC 9112, section 6.3)."""
        headers = self._headers
        framed = "content-length" in headers or "transfer-encoding" in headers
        return not (self._in_headers or framed or self._status in _NO_BODY_STATUSES)

    def _finish_response(self) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.on_complete()

    def _abort_with_error(self, error: OSError) -> None:
        self.abort()
        self._notify_error(error)

    def _notify_error(self, error: OSError) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.on_error(error)


def encode_request_headers(
    method: str, url: URL, path: str, headers: Iterable[tuple[str, str]], length: int | None
) -> bytes:
    """Return the encoded headers of a request. ``length`` is the length of the body in bytes, or
    None for a chunked body.

    Raises ValueError for a header or path that could add another line.
    """
    host = "localhost" if url.is_unix else url.netloc
    lines = [f"{method} {path} HTTP/1.1", f"Host: {host}"]
    lines += [f"{name}: {value}" for name, value in headers]
    if length is None:
        lines.append("Transfer-Encoding: chunked")
    # RFC 9110 section 8.6: requests such as POST should specify their length even if it is 0.
    elif length or method not in ("GET", "HEAD"):
        lines.append(f"Content-Length: {length}")
    for line in lines:
        if "\r" in line or "\n" in line or "\0" in line:
            raise ValueError(f"invalid line break or NUL in {line!r}")
    if " " in path:
        raise ValueError(f"invalid space in the path {path!r}")
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")
