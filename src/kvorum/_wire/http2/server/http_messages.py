"""Non-gRPC HTTP requests and responses, for both HTTP/1.1 and HTTP/2."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple, Protocol

from kvorum._common.types import Certificate
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server.memory_budget import MemoryAccount
from kvorum._wire.http2.server.upload_admission import Upload

Headers = list[tuple[str, str]]

NO_BODY_STATUSES: Final = frozenset((204, 304))
SWITCHING_PROTOCOLS: Final = 101


class RemotePeerInfo(NamedTuple):
    """The other side of a connection: its address as text, whether the connection uses TLS, and the
    client's verified certificate, in the form of ``SSLSocket.getpeercert``."""

    peer: str = ""
    secure: bool = False
    certificate: Certificate | None = None


UNKNOWN_REMOTE: Final = RemotePeerInfo()


_BODY_CHUNK_BYTES: Final = 64 << 10


class RequestBodyBuffer:
    """A request body that is arriving. It is kept in pieces of a medium size: many small ones would
    use a multiple of their size, and a single growing one would fragment the heap."""

    def __init__(self) -> None:
        self.size = 0
        self._chunks: list[bytes] = []
        self._last = bytearray()

    def add(self, data: bytes) -> None:
        self.size += len(data)
        self._last += data
        if len(self._last) >= _BODY_CHUNK_BYTES:
            self._chunks.append(bytes(self._last))
            self._last.clear()

    def take(self) -> bytes:
        """Return the buffered body, and clear the buffer."""
        self._chunks.append(bytes(self._last))
        body = b"".join(self._chunks)
        self.clear()
        return body

    def clear(self) -> None:
        self.size = 0
        self._chunks.clear()
        self._last.clear()


def get_body_reservation(content_length: int | None, limits: Limits) -> int:
    """Return the size of a body's `Upload`. JSON needs twice as many copies as a gRPC message.
    Hardly any body is longer than the largest message. A few that reserved ``Limits.max_http_body``
    would block all other uploads."""
    return 2 * min(content_length or limits.max_http_body, limits.max_receive_message)


class RequestBodyStream:
    """A request body that is read as it arrives, for requests that are too large for memory.

    ``read`` returns the bytes that have arrived since the last call, which may be none. ``ended``
    is set when the whole body has arrived, and ``aborted`` if the rest will never arrive.
    ``on_ready`` is called when any of these changes. ``unread_bytes`` is the number of bytes that
    wait for ``read``. If it is too high, the connection stops reading from its socket. The handler
    sets ``unprocessed_bytes`` to the number of bytes that it has read but not processed yet.
    """

    def __init__(self, on_read: Callable[[], None]) -> None:
        self.unread_bytes = 0
        self.unprocessed_bytes = 0
        self.ended = False
        self.aborted = False
        self.on_ready: Callable[[], None] | None = None
        self._on_read = on_read
        # A single buffer, because many small pieces would use a multiple of their size.
        self._data = bytearray()

    def read(self) -> bytes:
        data = bytes(self._data)
        self._data.clear()
        self.unread_bytes = 0
        if data:
            # The connection may have stopped reading because of these bytes.
            self._on_read()
        return data

    def feed(self, data: bytes) -> None:
        self._data += data
        self.unread_bytes = len(self._data)
        self._notify_ready()

    def end(self) -> None:
        self.ended = True
        self._notify_ready()

    def abort(self) -> None:
        self.aborted = not self.ended
        self._notify_ready()

    def _notify_ready(self) -> None:
        if self.on_ready is not None:
            self.on_ready()


NO_SNIFF: Final = ("X-Content-Type-Options", "nosniff")
"""A header that keeps browsers from guessing the type of a response."""


@dataclass(slots=True, eq=False, repr=False)
class HttpRequest:
    """A request whose body has arrived, or arrives as ``body_stream``. ``path`` is in its original,
    percent-encoded form, without the query. Header names are in lower case. ``peer`` is the
    client's address as text."""

    method: str
    path: str
    query: str
    headers: Headers
    body: bytes
    version: str
    peer: str = ""
    secure: bool = False
    certificate: Certificate | None = None
    """The client's verified TLS certificate, in the form of ``SSLSocket.getpeercert``."""
    body_stream: RequestBodyStream | None = None
    """The body, for handlers that read it as it arrives. In this case, ``body`` is empty."""
    half_closed: bool = False
    """Whether the client of an HTTP/1.1 connection has closed its sending side. It may be waiting
    for the response, or have disconnected, which looks the same until something is written. Like
    etcd, handlers that would wait for a long time should give up."""
    on_half_close: Callable[[], None] | None = None
    """Called when ``half_closed`` becomes true."""
    oversized_body_bytes: int = 0
    """The size of a body that exceeds ``Limits.max_http_body``, as far as it is known. ``body`` is
    then empty. 0 for all other requests."""
    account: MemoryAccount | None = None
    """The memory of the request's connection. It is set until the response has ended."""
    buffered: int = 0
    upload: Upload | None = None
    """The reservation for a large HTTP/1.1 body."""

    def add_buffered_bytes(self, size: int) -> None:
        """Count ``size`` bytes that the handler keeps until its response has ended."""
        if self.account is not None:
            self.buffered += size
            self.account.add_buffered(size)

    def release_memory(self) -> None:
        """Called by the connection when the response has ended."""
        if self.buffered:
            self.add_buffered_bytes(-self.buffered)
        if self.upload is not None:
            self.upload.close()
        self.account = self.on_half_close = self.upload = None

    def mark_half_closed(self) -> None:
        self.half_closed = True
        if self.on_half_close is not None:
            self.on_half_close()

    def header(self, name: str, default: str = "") -> str:
        """Return the first value of a header. ``name`` must be in lower case."""
        for key, value in self.headers:
            if key == name:
                return value
        return default


@dataclass(slots=True, eq=False, repr=False)
class HttpResponse:
    """The response of a handler. ``body`` is bytes, an iterator that yields bytes, or a function.
    The function is called with the ``ResponseWriter`` once the headers are sent, and writes the
    body to it, immediately or later. The headers for length and connection are added
    automatically."""

    status: int = 200
    body: bytes | Iterator[bytes] | Callable[[ResponseWriter], None] = b""
    headers: Headers = field(default_factory=list)


def too_large_response(request: HttpRequest) -> HttpResponse:
    """Return the response to a request whose body is too large."""
    return text_response(413, "Request Entity Too Large")


class DeferredHttpResponse:
    """A response that is completed after the handler has returned. Unlike an awaitable, it does not
    need a task.

    Call ``mark_ready`` once when the result is available. The response itself is built later, by
    ``_create_response``, because the caller may be busy with other work, such as responding to
    other clients. ``cancel`` is called if the client has disconnected.
    """

    def __init__(self) -> None:
        self.is_ready = False
        self.on_ready: Callable[[], None] | None = None
        self.on_abort: Callable[[], None] | None = None
        self._headers: Headers = []

    def add_headers(self, headers: Headers) -> None:
        """Add headers to the response's own."""
        self._headers = headers

    def mark_ready(self) -> None:
        self.is_ready = True
        # It refers to this object, and a cycle would keep the request and response in memory.
        on_ready, self.on_ready = self.on_ready, None
        if on_ready is not None:
            on_ready()

    def abort(self) -> None:
        """Notify the server that there will be no response, because ``mark_ready`` has failed."""
        if self.on_abort is not None:
            self.on_abort()

    def build(self) -> HttpResponse:
        """Build the response, for the server to send."""
        response = self._create_response()
        response.headers = [*response.headers, *self._headers]
        return response

    def _create_response(self) -> HttpResponse:
        raise NotImplementedError

    def cancel(self) -> None:
        """Called when nothing waits for the response any more."""


HttpResult = HttpResponse | DeferredHttpResponse | Awaitable[HttpResponse]
HttpHandler = Callable[[HttpRequest], HttpResult]
RequestPredicate = Callable[[HttpRequest], bool]
"""Called when the headers of a request have arrived, to decide whether its body is streamed or its
connection is upgraded."""


class ResponseWriter(Protocol):
    """Writes a response. ``backlog`` is the number of bytes that wait for the client.
    ``on_writable`` is called when few are left, and ``on_cancel`` when the client has disconnected.
    After that, the methods have no effect."""

    backlog: int
    on_writable: Callable[[], None] | None
    on_cancel: Callable[[], None] | None

    @property
    def is_retransmitting(self) -> bool:
        """Whether TCP waits for an acknowledgment before it retransmits data. New data has to wait,
        too, even if the network works again. Always False on systems that do not report this."""

    def write_headers(self, status: int, headers: Headers, length: int | None) -> None:
        """Send the headers. ``length`` is the body's size in bytes, or None if it is not known
        yet."""

    def write(self, data: bytes) -> None: ...

    def write_now(self, data: bytes) -> None:
        """Like `write`, but pass the data to the socket before this call returns, if the socket
        accepts any. Use this for urgent data. Data from `write` is sent at the end of the event
        loop iteration."""

    def end(self) -> None: ...

    def abort(self) -> None:
        """End the response in a way that shows the client that its body is incomplete."""


def reason_phrase(status: int) -> str:
    """Return the reason phrase of a status, or "Status" for an unknown one."""
    from http import HTTPStatus

    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return "Status"


def encode_response_headers(
    status: int, headers: Headers, length: int | None, connection: str
) -> bytes:
    """Return the headers of an HTTP/1.1 response. Without a ``length``, its body is chunked."""
    start = _encode_status_and_headers(status, tuple(headers))
    if status in NO_BODY_STATUSES or status == SWITCHING_PROTOCOLS:
        size = b""
    elif length is None:
        size = b"transfer-encoding: chunked\r\n"
    else:
        size = b"content-length: %d\r\n" % length
    end = b"connection: %b\r\n\r\n" % connection.encode() if connection else b"\r\n"
    return start + size + end


@lru_cache(maxsize=256)
def _encode_status_and_headers(status: int, headers: tuple[tuple[str, str], ...]) -> bytes:
    """Return the first lines of the response headers. They are cached, because most responses
    within a second have the same lines, including the date."""
    lines = [f"HTTP/1.1 {status} {reason_phrase(status)}"]
    lines += [f"{name}: {value}" for name, value in headers]
    return ("\r\n".join(lines) + "\r\n").encode("latin-1")


def split_request_target(target: str) -> tuple[str, str]:
    """Return the path and query of a request target. If it is in absolute form
    (``http://host/path``, RFC 9112 section 3.2.2), the scheme and authority are removed."""
    if not target.startswith(("/", "*")):
        _, _, rest = target.partition("://")
        target = "/" + rest.partition("/")[2]
    path, _, query = target.partition("?")
    return path, query


PLAIN_TEXT: Final = "text/plain; charset=utf-8"


def text_response(status: int, text: str) -> HttpResponse:
    """Return an error response in plain text, in the form of Go's net/http, including the final
    newline."""
    headers = [("content-type", PLAIN_TEXT), ("x-content-type-options", "nosniff")]
    return HttpResponse(status, text.encode() + b"\n", headers)


def not_found_response() -> HttpResponse:
    """Return the response for an unknown path, with Go's wording."""
    return text_response(404, "404 page not found")


def method_not_allowed_response(allowed: str) -> HttpResponse:
    """Return the response to a request whose HTTP method is not ``allowed`` for its path."""
    response = text_response(405, "Method Not Allowed")
    response.headers.append(("Allow", allowed))
    return response


def accepts_gzip(accept_encoding: str) -> bool:
    """Whether an Accept-Encoding header allows gzip: it must list gzip, and not with ``q=0``."""
    for part in accept_encoding.split(","):
        coding, _, parameters = part.strip().partition(";")
        if coding.strip().lower() == "gzip":
            weight = parameters.strip().lower().removeprefix("q=")
            return weight.strip("0.") != "" or weight == ""
    return False
