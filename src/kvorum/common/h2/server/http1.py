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

from kvorum.common.h2.core.limits import KIB, Limits
from kvorum.common.h2.server.budget import Account, MemoryBudget
from kvorum.common.h2.server.handwritten import corrected
from kvorum.common.h2.server.http import (
    BODILESS,
    SWITCHING,
    UNKNOWN_END,
    Body,
    BodySource,
    Headers,
    HttpRequest,
    HttpResponse,
    OtherEnd,
    ResponseWriter,
    WantsSource,
    encode_head,
    split_target,
    text_response,
)
from kvorum.common.h2.server.service import standing_still

_NEVER: Final = float("inf")
_PIECE: Final = 8 * KIB
"""Bytes of input to parse before checking the time. They contain at most 300 requests, which take 2
ms."""

_NOTHING: Final = memoryview(b"")

MAX_FIELDS: Final = 1000
"""Maximum number of header fields per request. A short field uses forty times its size in
memory."""
MAX_KNOWN: Final = 256
MAX_KNOWN_SIZE: Final = 2 * KIB
"""Number of request headers to cache, and their maximum size. Clients repeat the same few."""
_known: dict[bytes, tuple[str, str, str, Headers, str, int]] = {}
"""Method, path, query, headers, version and size of the body, by the original bytes of a request's
headers. Only headers that keep the connection open are cached."""
_BROKEN_ESCAPE: Final = re.compile(b"%(?![0-9A-Fa-f]{2})")
_SPECIAL: Final = re.compile(b"transfer-encoding|expect|upgrade", re.IGNORECASE)
"""Fields that make a request more than headers and a body of known length. Such headers are always
parsed."""


class _Refused(Exception):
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
        push: Callable[[], None] | None = None,
        stuck: Callable[[], bool] = lambda: False,
        end: OtherEnd = UNKNOWN_END,
        wants_body_stream: WantsSource | None = None,
        takes_upgrade: WantsSource | None = None,
        clock: Callable[[], float] = standing_still,
        account: Account | None = None,
    ) -> None:
        self.account = account or Account(MemoryBudget())
        self._clock = clock
        self.limits = limits
        self.closed = False
        self.next_check = now + limits.header_timeout
        self._run = run
        self._wake = wake
        self._push = push  # writes the output immediately; without it, output is sent as usual
        self.stuck = stuck  # see ``ResponseWriter.stuck``
        self._end = end
        self.out: list[bytes] = []
        self._asleep = True
        self._draining = False
        self._held = False
        self._now = self._progress_at = now
        self._parser = HttpRequestParser(self)
        self._wants_source = wants_body_stream
        self._takes_upgrade = takes_upgrade
        # Whether the connection was upgraded, for example to WebSocket. All further input belongs
        # to the last request's handler, which reads it from ``_source``.
        self._upgraded = False
        # The body that is arriving, if its request is already running.
        self._source: BodySource | None = None
        self._running = False
        # Whether the next byte belongs to headers, and not to a body.
        self._in_head = True
        # Whether the next byte is the first of a request.
        self._between = True
        # All input until the first headers of the connection were parsed (see `handwritten`).
        self._opening: bytes | None = b""
        # The headers of the current request, if they arrived in one piece. Only these are cached.
        self._raw_head = b""
        # Bytes since the end of the last body data: headers, chunk sizes and trailers, which share
        # one limit.
        self._head_size = 0
        self._url = b""
        self._headers: Headers = []
        self._body = Body()
        # Requests that wait for the response to an earlier one, and the total size of their bodies.
        # The flag says whether the connection may stay open after the request.
        self._waiting: deque[tuple[HttpRequest, bool]] = deque()
        self._waiting_size = 0
        # The request whose body is arriving, if it needs the complete body to run.
        self._incoming: HttpRequest | None = None
        # The current response.
        self._answer: _Http1Answer | None = None
        # The status that ends the connection, once all earlier requests have their response. Later
        # input is dropped.
        self._refusal: _Refused | None = None
        # Input that was not parsed yet.
        self._rest = _NOTHING

    # --- what the owner of the socket calls -----------------------------------------------------

    def receive(self, data: bytes, now: float, until: float = _NEVER) -> None:
        if self.closed or self._refusal is not None:
            return
        self._asleep = False
        self._now = now
        if self._upgraded:
            if self._source is not None:
                self._source.feed(data)
            return
        if self._opening is not None:
            self._opening += data
        if not self._in_head:
            self._progress_at = now
        # Cached headers can be used only at the start of a request, because the parser does not see
        # this input.
        if self._between and not self._rest and self._wants_source is None:
            self._raw_head = data[: data.find(b"\r\n\r\n", 0, MAX_KNOWN_SIZE) + 4]
            if self._take_known(data):
                self._next()
                return
        self._rest = memoryview(bytes(self._rest) + data)
        while self.behind:
            piece, self._rest = self._rest[:_PIECE], self._rest[_PIECE:]
            self._parse(piece)
            self._next()
            if (self.choked and self._in_head) or self._clock() >= until:
                break

    @property
    def behind(self) -> bool:
        """Whether input is left for a later turn of the event loop."""
        return not self.closed and len(self._rest) > 0

    def _take_known(self, data: bytes) -> bool:
        """Accept a complete request without parsing it, if its headers are cached. Return whether
        this was possible."""
        known = _known.get(self._raw_head)
        if known is None:
            return False
        method, path, query, headers, version, size = known
        body = data[len(self._raw_head) :]
        # If the body is incomplete or followed by another request, the parser is needed.
        if len(body) != size or size > self.limits.max_http_body:
            return False
        request = HttpRequest(method, path, query, headers, body, version, *self._end)
        self._opening = None
        self._progress_at = self._now
        self._waiting_size += size
        self._waiting.append((request, True))
        return True

    def _remember(self, request: HttpRequest) -> None:
        """Cache the headers of a parsed request. This requires that ``request`` contains all
        relevant information, and that the parser has certainly found the end of the headers at the
        same position, because it also accepts other line endings and leading empty lines."""
        head, self._raw_head = self._raw_head, b""
        if (
            head[:1].isalpha()
            and head.endswith(b"\r\n\r\n")
            and head.count(b"\n") == head.count(b"\r") == head.count(b"\r\n")
            and not _SPECIAL.search(head)
        ):
            if len(_known) >= MAX_KNOWN:
                _known.clear()
            size = int(request.header("content-length", "0"))
            _known[head] = (
                request.method,
                request.path,
                request.query,
                request.headers,
                request.version,
                size,
            )

    def _parse(self, data: memoryview) -> None:
        self._head_size += len(data)
        try:
            self._feed(data)
            if self._head_size > self.limits.max_http_head:
                raise _Refused(431, "Request Header Fields Too Large")
        except _Refused as refusal:
            self._refuse(refusal)
        except HttpParserError as error:
            # The parser replaces exceptions from its callbacks with its own.
            cause = error.__context__
            if isinstance(cause, _Refused):
                self._refuse(cause)
            elif not self._parse_handwritten():
                self._refuse(_Refused(400, "Bad Request"))

    def _parse_handwritten(self) -> bool:
        """Accept a health check that the parser has rejected because of its line endings. Return
        False if this is not one. Until it is complete, the parser rejects all input, and this is
        called again."""
        head = None if self._opening is None else corrected(self._opening)
        if head:
            self._opening = None
            self._parser = HttpRequestParser(self)
            self._parse(memoryview(head))
            if self._refusal is None:
                request, _ = self._waiting.pop()
                self._waiting.append((request, False))
                self._refuse(_Refused(400, "Bad Request"))  # anything that follows
        return head is not None

    def _refuse(self, refusal: _Refused) -> None:
        self._refusal = refusal
        self._rest = _NOTHING
        self._lose_source()

    def _lose_source(self) -> None:
        source, self._source = self._source, None
        if source is not None:
            source.lose()

    def take(self) -> bytes:
        data = b"".join(self.out)
        self.out.clear()
        self._asleep = True
        if self._draining and not self._unanswered:
            self.closed = True
        return data

    def hold(self) -> None:
        self._held = True

    def release(self) -> None:
        self._held = False
        if self._answer is not None:
            self._answer.writable()
        else:
            self._next()

    @property
    def _unanswered(self) -> bool:
        return (
            self._answer is not None
            or bool(self._waiting)
            or self._refusal is not None
            or self.behind
        )

    def drop_input(self) -> None:
        """Close the connection, and free its buffers without notifying any handler."""
        self.closed = True
        self.out.clear()
        self._waiting.clear()
        self._waiting_size = 0
        self._body.clear()
        self._rest = _NOTHING

    def lost(self) -> None:
        # This object may be part of a reference cycle, and stay in memory until the next garbage
        # collection.
        self.drop_input()
        self._incoming = self._opening = None
        self._lose_source()
        answer, self._answer = self._answer, None
        if answer is not None:
            answer.cancelled()

    def finish(self) -> bool:
        """Called when the client has half-closed its socket. Return whether responses still have to
        be sent."""
        self._draining = True
        self._lose_source()
        # A client that waits for its response cannot be distinguished from one that has
        # disconnected: see ``HttpRequest.left``.
        for request, _ in self._waiting:
            request.leave()
        if self._answer is not None:
            self._answer.request.leave()
        return self._unanswered or bool(self.out)

    def drain(self, now: float) -> None:
        """Respond to the requests that have arrived, then close the connection."""
        self._now = now
        self._draining = True
        self._notify()

    @property
    def recv_backlog(self) -> int:
        """The request bytes in memory, including those of the current request."""
        held = len(self._rest) + self._body.size + self._waiting_size
        if self._answer is not None:
            held += len(self._answer.request.body)
        return held if self._source is None else held + self._source.held + self._source.kept

    def report_memory(self, unsent: int, transferred: int) -> None:
        """See ``ServerConnection.report_memory``."""
        # Twice, because the memory of a body's pieces is of no use for the joined one.
        self.account.report(2 * self.recv_backlog + self._head_size + unsent, 0, transferred)

    @property
    def choked(self) -> bool:
        """Whether to stop reading from the socket, because too many requests or bytes are
        waiting."""
        limits = self.limits
        source = self._source
        return (
            len(self._waiting) > limits.max_pipelined
            or self._waiting_size > limits.max_http_body
            or (source is not None and source.held > limits.stream_window)
        )

    def tick(self, now: float) -> None:
        """Close a connection that has been idle for too long, or whose headers or body have stopped
        arriving."""
        limits = self.limits
        source = self._source
        # While a response is in progress, the client does not have to send anything. Nor is it to
        # blame for a body that the handler has not read yet.
        if self._answer is not None and (source is None or source.held or self._upgraded):
            self._progress_at = now
            self.next_check = now + limits.header_timeout
            return
        started = self._head_size > 0 and self._in_head
        due = self._progress_at + (limits.header_timeout if started else limits.http_idle_timeout)
        if due > now:
            self.next_check = min(due, now + limits.header_timeout)
            return
        self._lose_source()
        self.closed = True
        if self._answer is None and (started or not self._in_head):
            self.answer_last(_Refused(408, "Request Timeout").response)

    # --- the parser's callbacks -----------------------------------------------------------------

    def _feed(self, rest: memoryview) -> None:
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
            if self._hand_over(bytes(rest)):
                return
            # Not inside ``except``, because the upgrade would become the context of an exception
            # raised here, where ``receive`` looks for a refusal.
            head = self._plain_head()
            self._parser = HttpRequestParser(self)
            self._parser.feed_data(head)

    def _hand_over(self, rest: bytes) -> bool:
        """Let the request's handler use another protocol on the connection, if it supports this.
        ``rest`` is the input after the headers."""
        request = self._request(self._parser.get_http_version())
        if self._takes_upgrade is None or not self._takes_upgrade(request):
            return False
        self._upgraded = True
        self._in_head = False
        self._head_size = 0
        self._source = request.source = BodySource(self._notify)
        self._source.feed(rest + bytes(self._rest))
        self._rest = _NOTHING
        self._waiting.append((request, False))
        return True

    def _plain_head(self) -> bytes:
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
        self._in_head = True
        self._between = False
        self._progress_at = self._now
        self._url = b""
        self._headers = []

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._in_head:
            return  # a trailer of a chunked body, which no handler needs
        if len(self._headers) >= MAX_FIELDS:
            raise _Refused(431, "Request Header Fields Too Large")
        text = value.decode("latin-1").rstrip(" \t")  # the parser keeps trailing whitespace
        self._headers.append((name.decode("latin-1").lower(), text))

    def on_headers_complete(self) -> None:
        self._opening = None
        self._in_head = False
        self._head_size = 0
        if self._parser.get_method() == b"CONNECT":
            raise _Refused(405, "Method Not Allowed")
        if self._parser.should_upgrade():
            return  # ``_feed`` has these headers parsed again
        fields = dict(self._headers)
        version = self._parser.get_http_version()
        if version not in ("1.0", "1.1"):
            raise _Refused(505, "HTTP Version Not Supported")
        # Go's net/http rejects such a path before any handler is called.
        if _BROKEN_ESCAPE.search(self._url.partition(b"?")[0]):
            raise _Refused(400, "400 Bad Request")
        # RFC 9112 section 3.2: an HTTP/1.1 request must have exactly one Host field.
        if version == "1.1" and sum(name == "host" for name, _ in self._headers) != 1:
            raise _Refused(400, "400 Bad Request: missing required Host header")
        request = self._request(version)
        if version == "1.0" and "transfer-encoding" in fields:
            # A proxy in front of this server may not support chunks in HTTP/1.0, and find a
            # different end of the body. What follows could then be a request that the proxy has
            # never checked (RFC 9112 section 6.1). As in etcd, the request is handled without a
            # body, and nothing after it.
            self._waiting.append((request, self._parser.should_keep_alive()))
            raise _Refused(400, "Bad Request")
        if self._wants_source is not None and self._wants_source(request):
            self._source = request.source = BodySource(self._notify)
            self._waiting.append((request, self._parser.should_keep_alive()))
        elif int(fields.get("content-length", "0")) > self.limits.max_http_body:
            self._refuse_size(request, int(fields["content-length"]))
        else:
            self._incoming = request
        if version == "1.1" and fields.get("expect", "").lower() == "100-continue":
            self._continue()

    def _request(self, version: str) -> HttpRequest:
        path, query = split_target(self._url.decode("latin-1"))
        method = self._parser.get_method().decode("ascii")
        return HttpRequest(method, path, query, self._headers, b"", version, *self._end)

    def _continue(self) -> None:
        """Send "100 Continue", which asks the client for the body. This is skipped while the
        response to an earlier request is pending, because the client would mistake it for that
        response."""
        if self._answer is None and len(self._waiting) <= (self._source is not None):
            self.out.append(b"HTTP/1.1 100 Continue\r\n\r\n")

    def on_body(self, body: bytes) -> None:
        self._head_size = 0
        if self._source is not None:
            self._source.feed(body)
            return
        self._body.add(body)
        if self._body.size > self.limits.max_http_body:
            assert self._incoming is not None, "a body follows headers"
            self._refuse_size(self._incoming, self._body.size)

    def _refuse_size(self, request: HttpRequest, size: int) -> None:
        """Respond to a request whose body is too large, and ignore everything after it."""
        request.too_large = size
        self._body.clear()
        self._waiting.append((request, False))
        raise _Refused(413, "Request Entity Too Large")

    def on_message_complete(self) -> None:
        if self._parser.should_upgrade():
            return
        self._in_head = True
        self._head_size = 0
        self._progress_at = self._now
        if self._source is not None:
            source, self._source = self._source, None
            source.end()
            return
        request, self._incoming = self._incoming, None
        assert request is not None
        keep = self._parser.should_keep_alive()
        self._between = keep
        if keep and self._raw_head:
            self._remember(request)
        request.body = self._body.take()
        self._waiting_size += len(request.body)
        self._waiting.append((request, keep))

    # --- answers --------------------------------------------------------------------------------

    def _next(self) -> None:
        """Run the waiting requests, each after the response to the previous one is complete, and
        only while the client reads its responses. Finally, send the refusal, if there is one."""
        if self._running:
            return  # called by a response that was completed immediately: the loop below continues
        self._running = True
        while self._waiting and self._answer is None and not self._held and not self.closed:
            request, keep = self._waiting.popleft()
            self._waiting_size -= len(request.body)
            request.account = self.account
            last = self._draining and not (self._waiting or self.behind)
            self._answer = _Http1Answer(self, request, keep and not last)
            self._run(self._answer, request)
        self._running = False
        if (
            self._refusal is not None
            and self._answer is None
            and not (self._waiting or self.closed)
        ):
            self.answer_last(self._refusal.response)

    def answer_last(self, response: HttpResponse) -> None:
        """Send a response without having run a request, and close the connection."""
        body = response.body
        assert isinstance(body, bytes)
        head = encode_head(response.status, response.headers, len(body), "close")
        self.out.append(head + body)
        self.closed = True
        self._notify()

    def answered(self, keep: bool) -> None:
        """Called when the current response is complete. ``keep`` says whether the connection may
        stay open."""
        answer, self._answer = self._answer, None
        if answer is not None:
            answer.release()
        self._progress_at = self._now
        self.next_check = self._now + self.limits.header_timeout
        # If the handler has responded without reading the whole body, the rest of it would be
        # mistaken for headers.
        if not keep or self._source is not None:
            self.closed = True
        self._notify()
        self._next()

    def break_off(self) -> None:
        """Close the connection because a response has failed halfway, so it is unclear where the
        next one would start."""
        self.closed = True
        self._notify()

    def emit(self, data: bytes) -> bool:
        """Queue output. Return False if the socket currently accepts no more."""
        self.out.append(data)
        self._notify()
        return not self._held

    def emit_now(self, data: bytes) -> bool:
        """Like `emit`, but write the output before this returns. Inside `receive`, this is not
        possible, because the owner of the socket writes only afterwards."""
        if self._push is None or not self._asleep:
            return self.emit(data)
        self.out.append(data)
        self._push()
        return not self._held

    def _notify(self) -> None:
        if self._asleep:
            self._asleep = False
            self._wake()


class _Http1Answer:
    """The response to one request. Once it has ended or was aborted, its methods have no effect."""

    def __init__(self, conn: Http1Connection, request: HttpRequest, keep: bool) -> None:
        self.request = request
        self.backlog = 0
        self.on_writable: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None
        self._conn: Http1Connection | None = conn
        self._is_http10 = request.version == "1.0"
        self._bodiless = request.method == "HEAD"
        self._keep_alive = keep
        self._chunked = False

    @property
    def stuck(self) -> bool:
        return self._conn is not None and self._conn.stuck()

    def begin(self, status: int, headers: Headers, length: int | None) -> None:
        conn = self._conn
        if conn is None:
            return
        self._chunked = length is None and status != SWITCHING
        if self._chunked and self._is_http10:
            self._keep_alive = False  # the body ends when the connection is closed
        connection = "close" if not self._keep_alive else "keep-alive" if self._is_http10 else ""
        if status == SWITCHING:
            connection = "upgrade"
        head = encode_head(status, headers, length, connection)
        if self._chunked and self._is_http10:
            head = head.replace(b"transfer-encoding: chunked\r\n", b"")
        self._bodiless = self._bodiless or status in BODILESS
        conn.emit(head)

    def write(self, data: bytes) -> None:
        self._write(data, now=False)

    def write_now(self, data: bytes) -> None:
        self._write(data, now=True)

    def _write(self, data: bytes, *, now: bool) -> None:
        conn = self._conn
        if conn is None or self._bodiless or not data:
            return
        if self._chunked and not self._is_http10:
            data = b"%x\r\n%b\r\n" % (len(data), data)
        if not (conn.emit_now(data) if now else conn.emit(data)):
            # Everything that the socket has not accepted since it was last writable.
            self.backlog += len(data)
            if self.backlog > conn.limits.max_send_backlog:
                self.abort()

    def end(self) -> None:
        conn, self._conn = self._conn, None
        if conn is None:
            return
        if self._chunked and not self._is_http10 and not self._bodiless:
            conn.emit(b"0\r\n\r\n")
        try:
            conn.answered(self._keep_alive)
        except Exception:
            conn.break_off()
            raise

    def abort(self) -> None:
        """Close the connection in the middle of the body. The missing bytes, or the missing last
        chunk, show the client that the body is incomplete."""
        conn, self._conn = self._conn, None
        if conn is not None:
            conn.answered(keep=False)

    def writable(self) -> None:
        self.backlog = 0
        if self.on_writable is not None:
            self.on_writable()

    def cancelled(self) -> None:
        self._conn = None
        on_cancel = self.on_cancel
        self.release()
        if on_cancel is not None:
            on_cancel()

    def release(self) -> None:
        """Called when the response has ended, in whatever way."""
        self.request.release()
        # These refer to this object, and a cycle would keep the request in memory.
        self.on_writable = self.on_cancel = None
