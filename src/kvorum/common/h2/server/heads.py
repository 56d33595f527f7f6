"""Check a request's headers, and find the requested method.

Clients send the same headers repeatedly. They are checked when they are first received, and then
cached, by their encoded block (``connection``) or by their fields (``service``). So many calls
share a ``RequestHead``, which never changes after its creation.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvorum.common.errors import Code
from kvorum.common.gotext import quote
from kvorum.common.h2.core.fields import check_fields, malformed
from kvorum.common.h2.core.frames import ErrorCode, StreamFault
from kvorum.common.h2.core.hpack import Field, encode
from kvorum.common.h2.core.status import (
    decode_binary,
    decode_timeout,
    encode_message,
    is_grpc,
    timeout_problem,
)
from kvorum.common.h2.server.method import Method, Tally

_PSEUDO: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
# gRPC's own fields, which are not passed to handlers as metadata (as in grpc-go).
_RESERVED: Final = frozenset(
    (
        b"grpc-message-type",
        b"grpc-encoding",
        b"grpc-message",
        b"grpc-status",
        b"grpc-timeout",
        b"te",
    )
)

_FIELD_OVERHEAD: Final = 128  # the bytes of the Python objects for a field
_USUAL_SIZE: Final = 4096

_CLIENT_VERSION: Final = b"client-api-version"
"""The field in which etcd's clients send their version."""
_NO_TALLY: Final = Tally()
"""Used in headers that do not start a call, such as those of plain HTTP."""
GRPC_ACCEPT_ENCODING: Final = (b"grpc-accept-encoding", b"gzip")
_GRPC_TYPE: Final = (b"content-type", b"application/grpc")


class CallRefusal:
    """The response to a call that is rejected based on its headers. ``block`` is its encoded
    form."""

    def __init__(
        self, code: Code, message: str, *, http: int = 200, extra: tuple[Field, ...] = ()
    ) -> None:
        self.message = message
        self.block = refusal_block(code, message, http=http, extra=extra)


def refusal_block(
    code: int, message: str, *, http: int = 200, extra: tuple[Field, ...] = ()
) -> bytes:
    """Return the encoded headers of a response that consists only of a status (Trailers-Only in
    gRPC)."""
    return encode(
        [
            (b":status", b"%d" % http),
            _GRPC_TYPE,
            (b"grpc-status", b"%d" % code),
            (b"grpc-message", encode_message(message)),
            *extra,
        ]
    )


class RequestHead:
    """The validated headers of a request.

    ``method`` is set for a gRPC call, ``refusal`` for one that is rejected, and neither for plain
    HTTP. ``short_method`` is the method if its calls may use the short path (see ``connection``),
    which means that it is unary. ``timeout`` is in seconds. ``tally`` counts the
    calls with these headers. ``token`` is the client's authentication token, or None.
    """

    def __init__(self, fields: tuple[Field, ...], path: str) -> None:
        self.fields = fields
        self.path = path
        self.extra_memory = 0
        """The bytes that a stream needs for unusually large headers. 0 for all others."""
        self.method: Method | None = None
        self.refusal: CallRefusal | None = None
        self.tally = _NO_TALLY
        self.short_method: Method | None = None
        self.timeout: float | None = None
        self.gzip = False
        self.content_length: int | None = None
        self.token: str | None = None
        # The headers without a timeout that this object was copied from. Both have the same
        # metadata.
        self._base: RequestHead | None = None
        self._metadata: list[tuple[str, str]] | None = None

    def with_timeout(self, timeout: float) -> RequestHead:
        """Return a copy with another timeout. Clients with a deadline send a new value each time,
        and nothing else has to be checked again."""
        twin = RequestHead(self.fields, self.path)
        twin.extra_memory = self.extra_memory
        twin.method = self.method
        twin.refusal = self.refusal
        twin.short_method = self.short_method
        twin.tally = self.tally
        twin.timeout = timeout
        twin.gzip = self.gzip
        twin.content_length = self.content_length
        twin.token = self.token
        twin._base = self
        return twin

    @property
    def metadata(self) -> list[tuple[str, str]]:
        """All fields except gRPC's own. Calls share the list, so do not change it.

        Values of fields whose name ends with -bin are decoded. Each character of the text
        represents a byte (latin-1).
        """
        if self._base is not None:
            return self._base.metadata
        found = self._metadata
        if found is None:
            found = self._metadata = [_metadata_pair(f) for f in self.fields if _is_metadata(f[0])]
        return found

    def get(self, name: bytes) -> bytes:
        """Return the value of a field, or an empty value."""
        for key, value in self.fields:
            if key == name:
                return value
        return b""


def _is_metadata(name: bytes) -> bool:
    if name[:1] == b":":
        return name == b":authority"
    return name not in _RESERVED


def _metadata_pair(field: Field) -> tuple[str, str]:
    name, value = field
    if name.endswith(b"-bin"):
        return name.decode("ascii"), decode_binary(value).decode("latin-1")
    return name.decode("ascii"), value.decode("utf-8", "surrogateescape")


def check_trailers(sid: int, fields: list[Field] | None, end: bool) -> None:
    """Raise StreamFault unless these fields are valid trailers of a request (RFC 9113 section 8.1):
    they must end the stream, and have no pseudo-header fields."""
    if fields is None:
        raise StreamFault(sid, ErrorCode.FRAME_SIZE_ERROR, "trailers too large")
    if not end:
        raise malformed(sid, "trailers without END_STREAM")
    check_fields(sid, fields, frozenset())


def build_head(
    sid: int, fields: list[Field], methods: Mapping[str, Method], *, http: bool
) -> RequestHead:
    """Validate request headers, and find their method. ``http`` says whether plain HTTP is served.

    Raises StreamFault if they violate RFC 9113 section 8.3.1. If only gRPC's rules are violated,
    the result has a ``refusal``, which the client receives as the status of its call.
    """
    pseudo = check_fields(sid, fields, _PSEUDO)
    verb = pseudo.get(b":method")
    path = pseudo.get(b":path")
    if not verb or not path or b":scheme" not in pseudo:
        raise malformed(sid, "missing pseudo-header field")
    head = RequestHead(tuple(fields), path.decode("utf-8", "surrogateescape"))
    head.content_length = _content_length(sid, fields)
    size = sum(len(name) + len(value) + _FIELD_OVERHEAD for name, value in fields)
    if size > _USUAL_SIZE:
        head.extra_memory = 2 * size  # the token and the metadata are copies
    if not is_grpc(head.get(b"content-type")):
        # The paths of gRPC methods accept only gRPC. grpc-go returns 415 for other content types.
        if not http or head.path in methods:
            head.refusal = _not_grpc(head)
        return head
    head.refusal = _refusal(head, verb, methods)
    if head.refusal is None:
        head.method = methods[head.path]
        head.token = _token(head)
        version = head.get(_CLIENT_VERSION).decode("utf-8", "replace")
        head.tally = head.method.tally(version or "unknown")
        if not head.method.streaming and not head.extra_memory:
            head.short_method = head.method
    return head


def _token(head: RequestHead) -> str | None:
    """Return the client's authentication token. etcd's clients send it as ``token``.
    ``authorization`` is for clients that only support HTTP's standard header."""
    for wanted in (b"token", b"authorization"):
        for name, value in head.fields:
            if name == wanted:
                return value.decode("utf-8", "surrogateescape").removeprefix("Bearer ")
    return None


def _content_length(sid: int, fields: list[Field]) -> int | None:
    values = {value for name, value in fields if name == b"content-length"}
    if not values:
        return None
    # Any number with 18 digits fits into 64 bits.
    text = values.pop()
    if values or not text.isdigit() or len(text) > 18:
        raise malformed(sid, "invalid content-length")
    return int(text)


def _not_grpc(head: RequestHead) -> CallRefusal:
    kind = quote(head.get(b"content-type").decode("utf-8", "replace"))
    return CallRefusal(Code.INVALID_ARGUMENT, f"invalid gRPC request content-type {kind}", http=415)


def _refusal(head: RequestHead, verb: bytes, methods: Mapping[str, Method]) -> CallRefusal | None:
    """Return why this gRPC request is rejected, or None. The checks have the same order and
    messages as in grpc-go, because a request may violate several."""
    problem = _bad_field(head)
    if problem:
        return CallRefusal(Code.INTERNAL, problem, http=400)
    if verb != b"POST":
        name = quote(verb.decode("latin-1"))
        text = f"Received a HEADERS frame with :method {name} which should be POST"
        return CallRefusal(Code.INTERNAL, text, http=405)
    if head.timeout is not None and head.timeout <= 0:
        return CallRefusal(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
    if head.path not in methods:
        return CallRefusal(Code.UNIMPLEMENTED, _unknown(head.path, methods))
    encoding = head.get(b"grpc-encoding")
    head.gzip = encoding == b"gzip"
    if encoding not in (b"", b"identity", b"gzip"):
        name = quote(encoding.decode("utf-8", "replace"))
        text = f"grpc: Decompressor is not installed for grpc-encoding {name}"
        return CallRefusal(Code.UNIMPLEMENTED, text, extra=(GRPC_ACCEPT_ENCODING,))
    return None


def _bad_field(head: RequestHead) -> str:
    """Return what is wrong with a grpc-timeout or -bin field; empty if all are valid. Sets
    ``head.timeout``."""
    for name, value in head.fields:
        if name == b"grpc-timeout":
            head.timeout = decode_timeout(value)
            if head.timeout is None:
                return f"malformed grpc-timeout: {timeout_problem(value)}"
        elif name.endswith(b"-bin") and name not in _RESERVED:
            try:
                decode_binary(value)
            except ValueError as error:
                text, key = (quote(raw.decode("utf-8", "replace")) for raw in (value, name))
                return f"malformed binary metadata {text} in header {key}: {error}"
    return ""


def _unknown(path: str, methods: Mapping[str, Method]) -> str:
    """Return why the method does not exist, in grpc-go's words. A path without the leading slash
    must not match a method, because the rules of proxies would not match it (CVE-2026-33186)."""
    service, slash, method = path[1:].rpartition("/")
    if path[0] != "/" or not slash:
        return f"malformed method name: {quote(path)}"
    if any(known.startswith(f"/{service}/") for known in methods):
        return f"unknown method {method} for service {service}"
    return f"unknown service {service}"
