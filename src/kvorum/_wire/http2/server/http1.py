"""The server side of HTTP/1.1, without I/O. httptools parses the requests, and this module enforces
limits and sends responses.

The owner of the socket uses such a connection like an HTTP/2 connection, as described in
``core.endpoint``.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from kvorum._wire.http2.core.limits import KIB, Limits
from kvorum._wire.http2.server.bare_lf_health_checks import normalize_bare_lf_request
from kvorum._wire.http2.server.http_messages import (
    NO_BODY_STATUSES,
    SWITCHING_PROTOCOLS,
    UNKNOWN_REMOTE,
    Headers,
    HttpRequest,
    HttpResponse,
    RemotePeerInfo,
    RequestBodyBuffer,
    RequestBodyStream,
    RequestPredicate,
    ResponseWriter,
    encode_response_headers,
    get_body_reservation,
    split_request_target,
    text_response,
)
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from kvorum._wire.http2.server.server_context import frozen_clock
from kvorum._wire.http2.server.upload_admission import Upload

_NEVER: Final = float("inf")
_PARSE_CHUNK_BYTES: Final = 8 * KIB
"""Bytes of input to parse before checking the time. They contain at most 300 requests, which take 2
ms."""

_EMPTY_VIEW: Final = memoryview(b"")

MAX_HEADER_FIELDS: Final = 1000
"""Maximum number of header fields per request. A short field uses forty times its size in
memory."""
HEADER_CACHE_ENTRIES: Final = 256
MAX_CACHED_HEADER_BYTES: Final = 2 * KIB
"""Number of request headers to cache, and their maximum size. Clients repeat the same few."""
_header_cache: dict[bytes, tuple[str, str, str, Headers, str, int]] = {}
"""Method, path, query, headers, version and size of the body, by the original bytes of a request's
headers. Only headers that keep the connection open are cached."""
_INVALID_ESCAPE: Final = re.compile(b"%(?![0-9A-Fa-f]{2})")
_UNCACHEABLE_FIELDS: Final = re.compile(b"transfer-encoding|expect|upgrade", re.IGNORECASE)
"""Fields that make a request more than headers and a body of known length. Such headers are always
parsed."""


class _RequestRejectedError(Exception):
    """Raised for a request that gets this status instead of being run. The connection is closed
    afterwards."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.response = text_response(status, text)


class Http1Connection:
    """An HTTP/1.1 connection. Requests are handled in order, one at a time."""

    # gRPC does not use HTTP/1.1.
    message_bytes: Final = (0, 0)

    def __init__(
        self,
        run: Callable[[ResponseWriter, HttpRequest], None],
        limits: Limits,
        wake: Callable[[], None],
        now: float,
        *,
        flush: Callable[[], None] | None = None,
        is_retransmitting: Callable[[], bool] = lambda: False,
        remote: RemotePeerInfo = UNKNOWN_REMOTE,
        wants_body_stream: RequestPredicate | None = None,
        accepts_upgrade: RequestPredicate | None = None,
        clock: Callable[[], float] = frozen_clock,
        account: MemoryAccount | None = None,
    ) -> None:
        self.account = account or MemoryAccount(MemoryBudget())
        self._clock = clock
        self.limits = limits
        self.closed = False
        self.next_check = now + limits.header_timeout
        self._run = run
        self._wake = wake
        self._flush = flush  # writes the output immediately; without it, output is sent as usual
        self.is_retransmitting = is_retransmitting  # see ``ResponseWriter.is_retransmitting``
        self._remote = remote
        self.out: list[bytes] = []
        self._needs_wake = True
        self._draining = False
        self._writing_paused = False
        self._now = self._progress_at = now
        self._parser = HttpRequestParser(self)
        self._wants_body_stream = wants_body_stream
        self._accepts_upgrade = accepts_upgrade
        # Whether the connection was upgraded, for example to WebSocket. All further input belongs
        # to the last request's handler, which reads it from ``_body_stream``.
        self._upgraded = False
        # The body that is arriving, if its request is already running.
        self._body_stream: RequestBodyStream | None = None
        self._running = False
        # Whether the next byte belongs to headers, and not to a body.
        self._in_headers = True
        # Whether the next byte is the first of a request.
        self._between_requests = True
        # All input until the first headers of the connection were parsed (see
        # `bare_lf_health_checks`).
        self._initial_input: bytes | None = b""
        # The headers of the current request, if they arrived in one piece. Only these are cached.
        self._raw_headers = b""
        # Bytes since the end of the last body data: headers, chunk sizes and trailers, which share
        # one limit.
        self._header_bytes = 0
        self._url = b""
        self._headers: Headers = []
        self._body = RequestBodyBuffer()
        # Requests that wait for the response to an earlier one, and the total size of their bodies.
        # The flag says whether the connection may stay open after the request.
        self._waiting: deque[tuple[HttpRequest, bool]] = deque()
        self._waiting_size = 0
        # The request whose body is arriving, if it needs the complete body to run.
        self._incoming: HttpRequest | None = None
        # The current response.
        self._writer: _Http1ResponseWriter | None = None
        # The status that ends the connection, once all earlier requests have their response. Later
        # input is dropped.
        self._rejection: _RequestRejectedError | None = None
        # Input that was not parsed yet.
        self._unparsed = _EMPTY_VIEW

    # --- called by the owner of the socket -----------------------------------------------------

    def receive(self, data: bytes, now: float, yield_at: float = _NEVER) -> None:
        if self.closed or self._rejection is not None:
            return
        self._needs_wake = False
        self._now = now
        if self._upgraded:
            if self._body_stream is not None:
                self._body_stream.feed(data)
            return
        if self._initial_input is not None:
            self._initial_input += data
        if not self._in_headers:
            self._progress_at = now
        # Cached headers can be used only at the start of a request, because the parser does not see
        # this input.
        if self._between_requests and not self._unparsed and self._wants_body_stream is None:
            self._raw_headers = data[: data.find(b"\r\n\r\n", 0, MAX_CACHED_HEADER_BYTES) + 4]
            if self._accept_with_cached_headers(data):
                self._run_waiting_requests()
                return
        self._unparsed = memoryview(bytes(self._unparsed) + data)
        while self.has_pending_input:
            chunk, self._unparsed = (
                self._unparsed[:_PARSE_CHUNK_BYTES],
                self._unparsed[_PARSE_CHUNK_BYTES:],
            )
            self._parse(chunk)
            self._run_waiting_requests()
            is_blocked = self._is_upload_waiting or (self._in_headers and self.should_pause_reading)
            if is_blocked or self._clock() >= yield_at:
                break

    @property
    def _is_upload_waiting(self) -> bool:
        upload = None if self._incoming is None else self._incoming.upload
        return upload is not None and not upload.is_admitted

    @property
    def has_pending_input(self) -> bool:
        """Whether input is left for a later event loop iteration."""
        return not self.closed and len(self._unparsed) > 0

    def _accept_with_cached_headers(self, data: bytes) -> bool:
        """Accept a complete request without parsing it, if its headers are cached. Return whether
        this was possible."""
        cached = _header_cache.get(self._raw_headers)
        if cached is None:
            return False
        method, path, query, headers, version, size = cached
        body = data[len(self._raw_headers) :]
        # If the body is incomplete or followed by another request, the parser is needed.
        if len(body) != size or size > self.limits.max_http_body:
            return False
        request = HttpRequest(method, path, query, headers, body, version, *self._remote)
        self._initial_input = None
        self._progress_at = self._now
        self._waiting_size += size
        self._waiting.append((request, True))
        return True

    def _cache_headers(self, request: HttpRequest) -> None:
        """Cache the headers of a parsed request. This requires that ``request`` contains all
        relevant information, and that the parser has certainly found the end of the headers at the
        same position, because it also accepts other line endings and leading empty lines."""
        raw_headers, self._raw_headers = self._raw_headers, b""
        if (
            raw_headers[:1].isalpha()
            and raw_headers.endswith(b"\r\n\r\n")
            and raw_headers.count(b"\n") == raw_headers.count(b"\r") == raw_headers.count(b"\r\n")
            and not _UNCACHEABLE_FIELDS.search(raw_headers)
        ):
            if len(_header_cache) >= HEADER_CACHE_ENTRIES:
                _header_cache.clear()
            size = int(request.header("content-length", "0"))
            _header_cache[raw_headers] = (
                request.method,
                request.path,
                request.query,
                request.headers,
                request.version,
                size,
            )

    def _parse(self, data: memoryview) -> None:
        self._header_bytes += len(data)
        try:
            self._feed_parser(data)
            if self._header_bytes > self.limits.max_http_header_bytes:
                raise _RequestRejectedError(431, "Request Header Fields Too Large")
        except _RequestRejectedError as rejection:
            self._reject_request(rejection)
        except HttpParserError as error:
            # The parser replaces exceptions from its callbacks with its own.
            cause = error.__context__
            if isinstance(cause, _RequestRejectedError):
                self._reject_request(cause)
            elif not self._parse_bare_lf_request():
                self._reject_request(_RequestRejectedError(400, "Bad Request"))

    def _parse_bare_lf_request(self) -> bool:
        """Accept a health check that the parser has rejected because of its line endings. Return
        False if this is not one. Until it is complete, the parser rejects all input, and this is
        called again."""
        raw_headers = (
            None if self._initial_input is None else normalize_bare_lf_request(self._initial_input)
        )
        if raw_headers:
            self._initial_input = None
            self._parser = HttpRequestParser(self)
            self._parse(memoryview(raw_headers))
            if self._rejection is None:
                request, _ = self._waiting.pop()
                self._waiting.append((request, False))
                # This rejects anything that follows.
                self._reject_request(_RequestRejectedError(400, "Bad Request"))
        return raw_headers is not None

    def _reject_request(self, rejection: _RequestRejectedError) -> None:
        self._rejection = rejection
        self._unparsed = _EMPTY_VIEW
        self._abort_body_stream()

    def _abort_body_stream(self) -> None:
        body_stream, self._body_stream = self._body_stream, None
        if body_stream is not None:
            body_stream.abort()

    def take_output(self) -> bytes:
        data = b"".join(self.out)
        self.out.clear()
        self._needs_wake = True
        if self._draining and not self._has_pending_requests:
            self.closed = True
        return data

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False
        if self._writer is not None:
            self._writer.notify_writable()
        else:
            self._run_waiting_requests()

    @property
    def _has_pending_requests(self) -> bool:
        return (
            self._writer is not None
            or bool(self._waiting)
            or self._rejection is not None
            or self.has_pending_input
        )

    def close_and_drop_buffers(self) -> None:
        """Close the connection, and free its buffers without notifying any handler."""
        self.closed = True
        self.out.clear()
        self._waiting.clear()
        self._waiting_size = 0
        self._body.clear()
        self._unparsed = _EMPTY_VIEW

    def on_connection_lost(self) -> None:
        # This object may be part of a reference cycle, and stay in memory until the next garbage
        # collection.
        self.close_and_drop_buffers()
        self._incoming = self._initial_input = None
        self._abort_body_stream()
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.notify_canceled()

    def on_eof(self) -> bool:
        """Called when the client has half-closed its socket. Return whether responses still have to
        be sent."""
        self._draining = True
        self._abort_body_stream()
        # A client that waits for its response cannot be distinguished from one that has
        # disconnected: see ``HttpRequest.half_closed``.
        for request, _ in self._waiting:
            request.mark_half_closed()
        if self._writer is not None:
            self._writer.request.mark_half_closed()
        return self._has_pending_requests or bool(self.out)

    def drain(self, now: float) -> None:
        """Respond to the requests that have arrived, then close the connection."""
        self._now = now
        self._draining = True
        self._request_flush()

    @property
    def recv_backlog(self) -> int:
        """The request bytes in memory, including those of the current request."""
        size = len(self._unparsed) + self._body.size + self._waiting_size
        if self._writer is not None:
            size += len(self._writer.request.body)
        return (
            size
            if self._body_stream is None
            else size + self._body_stream.unread_bytes + self._body_stream.unprocessed_bytes
        )

    def report_memory(self, unsent: int, transferred: int) -> None:
        """See ``ServerConnection.report_memory``."""
        # Count the body twice, because joining its chunks cannot reuse their memory.
        copies = 1 if self._is_upload_waiting else 2
        incoming = copies * self.recv_backlog + self._header_bytes
        self.account.report_usage(incoming + unsent, 0, transferred, incoming)

    @property
    def should_pause_reading(self) -> bool:
        """Whether to stop reading from the socket, because too many requests or bytes are
        waiting."""
        limits = self.limits
        body_stream = self._body_stream
        return (
            self._is_upload_waiting
            or len(self._waiting) > limits.max_pipelined
            or self._waiting_size > limits.max_http_body
            or (body_stream is not None and body_stream.unread_bytes > limits.stream_window)
        )

    def check_timeouts(self, now: float) -> None:
        """Close a connection that has been idle for too long, or whose headers or body have stopped
        arriving."""
        limits = self.limits
        body_stream = self._body_stream
        # While a response is in progress, the client does not have to send anything. Nor is it to
        # blame for a body that the handler has not read yet, or that waits for its turn.
        if self._is_upload_waiting or (
            self._writer is not None
            and (body_stream is None or body_stream.unread_bytes or self._upgraded)
        ):
            self._progress_at = now
            self.next_check = now + limits.header_timeout
            return
        started = self._header_bytes > 0 and self._in_headers
        deadline = self._progress_at + (
            limits.header_timeout if started else limits.http_idle_timeout
        )
        if deadline > now:
            self.next_check = min(deadline, now + limits.header_timeout)
            return
        self._abort_body_stream()
        self.closed = True
        if self._writer is None and (started or not self._in_headers):
            self.respond_and_close(_RequestRejectedError(408, "Request Timeout").response)

    # --- the parser's callbacks -----------------------------------------------------------------

    def _feed_parser(self, rest: memoryview) -> None:
        """Parse input. A request for an upgrade is handled as a regular request, unless its handler
        accepts the upgrade.

        The parser does not expect a body after the headers of such a request. So the headers are
        parsed a second time, without the upgrade field.
        """
        while rest:
            try:
                self._parser.feed_data(rest)
                return
            except HttpParserUpgrade as upgrade:
                rest = rest[upgrade.args[0] :]
            if self._try_upgrade(bytes(rest)):
                return
            # Not inside ``except``, because the upgrade would become the context of an exception
            # raised here, where ``receive`` looks for a rejection.
            raw_headers = self._encode_headers_without_upgrade()
            self._parser = HttpRequestParser(self)
            self._parser.feed_data(raw_headers)

    def _try_upgrade(self, rest: bytes) -> bool:
        """Let the request's handler use another protocol on the connection, if it supports this.
        ``rest`` is the input after the headers."""
        request = self._build_request(self._parser.get_http_version())
        if self._accepts_upgrade is None or not self._accepts_upgrade(request):
            return False
        self._upgraded = True
        self._in_headers = False
        self._header_bytes = 0
        self._body_stream = request.body_stream = RequestBodyStream(self._request_flush)
        self._body_stream.feed(rest + bytes(self._unparsed))
        self._unparsed = _EMPTY_VIEW
        self._waiting.append((request, False))
        return True

    def _encode_headers_without_upgrade(self) -> bytes:
        """Return the last headers without the upgrade field, encoded to be parsed again."""
        parser = self._parser
        version = parser.get_http_version().encode()
        lines = [b"%b %b HTTP/%b" % (parser.get_method(), self._url, version)]
        lines += [
            f"{name}: {value}".encode("latin-1")
            for name, value in self._headers
            if name != "upgrade"
        ]
        return b"\r\n".join([*lines, b"", b""])

    def on_message_begin(self) -> None:
        self._in_headers = True
        self._between_requests = False
        self._progress_at = self._now
        self._url = b""
        self._headers = []

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._in_headers:
            return  # a trailer of a chunked body, which no handler needs
        if len(self._headers) >= MAX_HEADER_FIELDS:
            raise _RequestRejectedError(431, "Request Header Fields Too Large")
        text = value.decode("latin-1").rstrip(" \t")  # the parser keeps trailing whitespace
        self._headers.append((name.decode("latin-1").lower(), text))

    def on_headers_complete(self) -> None:
        self._initial_input = None
        self._in_headers = False
        self._header_bytes = 0
        if self._parser.get_method() == b"CONNECT":
            raise _RequestRejectedError(405, "Method Not Allowed")
        if self._parser.should_upgrade():
            return  # ``_feed_parser`` parses these headers again
        fields = dict(self._headers)
        version = self._parser.get_http_version()
        if version not in ("1.0", "1.1"):
            raise _RequestRejectedError(505, "HTTP Version Not Supported")
        # Go's net/http rejects such a path before any handler is called.
        if _INVALID_ESCAPE.search(self._url.partition(b"?")[0]):
            raise _RequestRejectedError(400, "400 Bad Request")
        # RFC 9112 section 3.2: an HTTP/1.1 request must have exactly one Host field.
        if version == "1.1" and sum(name == "host" for name, _ in self._headers) != 1:
            raise _RequestRejectedError(400, "400 Bad Request: missing required Host header")
        request = self._build_request(version)
        if version == "1.0" and "transfer-encoding" in fields:
            # A proxy in front of this server may not support chunks in HTTP/1.0, and find a
            # different end of the body. What follows could then be a request that the proxy has
            # never checked (RFC 9112 section 6.1). As in etcd, the request is handled without a
            # body, and nothing after it.
            self._waiting.append((request, self._parser.should_keep_alive()))
            raise _RequestRejectedError(400, "Bad Request")
        if self._wants_body_stream is not None and self._wants_body_stream(request):
            self._body_stream = request.body_stream = RequestBodyStream(self._request_flush)
            self._waiting.append((request, self._parser.should_keep_alive()))
        elif int(fields.get("content-length", "0")) > self.limits.max_http_body:
            self._reject_oversized_body(request, int(fields["content-length"]))
        else:
            self._incoming = request
        if version == "1.1" and fields.get("expect", "").lower() == "100-continue":
            self._send_100_continue()

    def _build_request(self, version: str) -> HttpRequest:
        path, query = split_request_target(self._url.decode("latin-1"))
        method = self._parser.get_method().decode("ascii")
        return HttpRequest(method, path, query, self._headers, b"", version, *self._remote)

    def _send_100_continue(self) -> None:
        """Send "100 Continue", which asks the client for the body. This is skipped while the
        response to an earlier request is pending, because the client would mistake it for that
        response."""
        if self._writer is None and len(self._waiting) <= (self._body_stream is not None):
            self.out.append(b"HTTP/1.1 100 Continue\r\n\r\n")

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        if self._body_stream is not None:
            self._body_stream.feed(body)
            return
        self._body.add(body)
        request, limits = self._incoming, self.limits
        assert request is not None, "a body follows headers"
        if self._body.size > limits.max_http_body:
            self._reject_oversized_body(request, self._body.size)
        elif request.upload is not None:
            request.upload.on_data(len(body))
        elif self._body.size > limits.request_window:
            size = get_body_reservation(int(request.header("content-length", "0")), limits)
            request.upload = Upload(self.account.uploads, size, self._request_flush)
            request.upload.start()

    def _reject_oversized_body(self, request: HttpRequest, size: int) -> None:
        """Respond to a request whose body is too large, and ignore everything after it."""
        request.oversized_body_bytes = size
        self._body.clear()
        self._waiting.append((request, False))
        raise _RequestRejectedError(413, "Request Entity Too Large")

    def on_message_complete(self) -> None:
        if self._parser.should_upgrade():
            return
        self._in_headers = True
        self._header_bytes = 0
        self._progress_at = self._now
        if self._body_stream is not None:
            body_stream, self._body_stream = self._body_stream, None
            body_stream.end()
            return
        request, self._incoming = self._incoming, None
        assert request is not None
        keep_alive = self._parser.should_keep_alive()
        self._between_requests = keep_alive
        if keep_alive and self._raw_headers:
            self._cache_headers(request)
        request.body = self._body.take()
        self._waiting_size += len(request.body)
        self._waiting.append((request, keep_alive))

    # --- responses ------------------------------------------------------------------------------

    def _run_waiting_requests(self) -> None:
        """Run the waiting requests, each after the response to the previous one is complete, and
        only while the client reads its responses. Finally, send the rejection, if there is one."""
        if self._running:
            return  # called by a response that was completed immediately: the loop below continues
        self._running = True
        while (
            self._waiting and self._writer is None and not self._writing_paused and not self.closed
        ):
            request, keep_alive = self._waiting.popleft()
            self._waiting_size -= len(request.body)
            request.account = self.account
            is_last = self._draining and not (self._waiting or self.has_pending_input)
            self._writer = _Http1ResponseWriter(self, request, keep_alive and not is_last)
            self._run(self._writer, request)
        self._running = False
        if (
            self._rejection is not None
            and self._writer is None
            and not (self._waiting or self.closed)
        ):
            self.respond_and_close(self._rejection.response)

    def respond_and_close(self, response: HttpResponse) -> None:
        """Send a response without having run a request, and close the connection."""
        body = response.body
        assert isinstance(body, bytes)
        raw_headers = encode_response_headers(response.status, response.headers, len(body), "close")
        self.out.append(raw_headers + body)
        self.closed = True
        self._request_flush()

    def on_response_complete(self, keep_alive: bool) -> None:
        """Called when the current response is complete. ``keep_alive`` says whether the connection
        may stay open."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.release_request()
        self._progress_at = self._now
        self.next_check = self._now + self.limits.header_timeout
        # If the handler has responded without reading the whole body, the rest of it would be
        # mistaken for headers.
        if not keep_alive or self._body_stream is not None:
            self.closed = True
        self._request_flush()
        self._run_waiting_requests()

    def abort(self) -> None:
        """Close the connection because a response has failed halfway, so it is unclear where the
        next one would start."""
        self.closed = True
        self._request_flush()

    def queue_output(self, data: bytes) -> bool:
        """Queue output. Return False if the socket currently accepts no more."""
        self.out.append(data)
        self._request_flush()
        return not self._writing_paused

    def write_output_now(self, data: bytes) -> bool:
        """Like `queue_output`, but write the output before this returns. Inside `receive`, this is
        not possible, because the owner of the socket writes only afterwards."""
        if self._flush is None or not self._needs_wake:
            return self.queue_output(data)
        self.out.append(data)
        self._flush()
        return not self._writing_paused

    def _request_flush(self) -> None:
        if self._needs_wake:
            self._needs_wake = False
            self._wake()


class _Http1ResponseWriter:
    """The response to one request. Once it has ended or was aborted, its methods have no effect."""

    def __init__(self, conn: Http1Connection, request: HttpRequest, keep_alive: bool) -> None:
        self.request = request
        self.backlog = 0
        self.on_writable: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None
        self._conn: Http1Connection | None = conn
        self._is_http10 = request.version == "1.0"
        self._omit_body = request.method == "HEAD"
        self._keep_alive = keep_alive
        self._chunked = False

    @property
    def is_retransmitting(self) -> bool:
        return self._conn is not None and self._conn.is_retransmitting()

    def write_headers(self, status: int, headers: Headers, length: int | None) -> None:
        conn = self._conn
        if conn is None:
            return
        self._chunked = length is None and status != SWITCHING_PROTOCOLS
        if self._chunked and self._is_http10:
            self._keep_alive = False  # the body ends when the connection is closed
        connection = "close" if not self._keep_alive else "keep-alive" if self._is_http10 else ""
        if status == SWITCHING_PROTOCOLS:
            connection = "upgrade"
        raw_headers = encode_response_headers(status, headers, length, connection)
        if self._chunked and self._is_http10:
            raw_headers = raw_headers.replace(b"transfer-encoding: chunked\r\n", b"")
        self._omit_body = self._omit_body or status in NO_BODY_STATUSES
        conn.queue_output(raw_headers)

    def write(self, data: bytes) -> None:
        self._write(data, flush=False)

    def write_now(self, data: bytes) -> None:
        self._write(data, flush=True)

    def _write(self, data: bytes, *, flush: bool) -> None:
        conn = self._conn
        if conn is None or self._omit_body or not data:
            return
        if self._chunked and not self._is_http10:
            data = b"%x\r\n%b\r\n" % (len(data), data)
        if not (conn.write_output_now(data) if flush else conn.queue_output(data)):
            # Everything that the socket has not accepted since it was last writable.
            self.backlog += len(data)

    def end(self) -> None:
        conn, self._conn = self._conn, None
        if conn is None:
            return
        if self._chunked and not self._is_http10 and not self._omit_body:
            conn.queue_output(b"0\r\n\r\n")
        try:
            conn.on_response_complete(self._keep_alive)
        except Exception:
            conn.abort()
            raise

    def abort(self) -> None:
        """Close the connection in the middle of the body. The missing bytes, or the missing last
        chunk, show the client that the body is incomplete."""
        conn, self._conn = self._conn, None
        if conn is not None:
            conn.on_response_complete(keep_alive=False)

    def notify_writable(self) -> None:
        self.backlog = 0
        if self.on_writable is not None:
            self.on_writable()

    def notify_canceled(self) -> None:
        self._conn = None
        on_cancel = self.on_cancel
        self.release_request()
        if on_cancel is not None:
            on_cancel()

    def release_request(self) -> None:
        """Called when the response has ended, in whatever way."""
        self.request.release_memory()
        # These refer to this object, and a cycle would keep the request in memory.
        self.on_writable = self.on_cancel = None
