"""Check a request's headers, and find the requested method.

Clients send the same headers repeatedly. They are checked when they are first received, and then
cached, by their encoded block (``connection``) or by their fields (``server_context``). Many calls
therefore share one ``RequestHeaders`` object, which never changes after its creation.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvorum._common.errors import Code
from kvorum._common.gocompat.text_format import quote
from kvorum._wire.http2.core.frames import ErrorCode, Http2StreamError
from kvorum._wire.http2.core.grpc_headers import (
    decode_binary_metadata,
    decode_timeout,
    describe_malformed_timeout,
    encode_status_message,
    is_grpc_content_type,
)
from kvorum._wire.http2.core.header_validation import (
    make_malformed_headers_error,
    validate_header_fields,
)
from kvorum._wire.http2.core.hpack import HeaderField, encode_header_block
from kvorum._wire.http2.server.grpc_method import CallCounter, GrpcMethod

_PSEUDO_HEADERS: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
# gRPC's own fields, which are not passed to handlers as metadata (as in grpc-go).
_RESERVED_HEADERS: Final = frozenset(
    (
        b"grpc-message-type",
        b"grpc-encoding",
        b"grpc-message",
        b"grpc-status",
        b"grpc-timeout",
        b"te",
    )
)

_FIELD_OVERHEAD_BYTES: Final = 128  # the bytes of the Python objects for a field
_MAX_TYPICAL_BYTES: Final = 4096

_CLIENT_VERSION_HEADER: Final = b"client-api-version"
"""The field in which etcd's clients send their version."""
_UNUSED_COUNTER: Final = CallCounter()
"""Used in headers that do not start a call, such as those of non-gRPC HTTP."""
GRPC_ACCEPT_ENCODING: Final = (b"grpc-accept-encoding", b"gzip")
_GRPC_CONTENT_TYPE: Final = (b"content-type", b"application/grpc")


class CallRejection:
    """The response to a call that is rejected based on its headers. ``block`` is its encoded
    form."""

    def __init__(
        self,
        code: Code,
        message: str,
        *,
        http_status: int = 200,
        extra: tuple[HeaderField, ...] = (),
    ) -> None:
        self.message = message
        self.block = encode_trailers_only(code, message, http_status=http_status, extra=extra)


def encode_trailers_only(
    code: int, message: str, *, http_status: int = 200, extra: tuple[HeaderField, ...] = ()
) -> bytes:
    """Return the encoded headers of a response that consists only of a status (Trailers-Only in
    gRPC)."""
    return encode_header_block(
        [
            (b":status", b"%d" % http_status),
            _GRPC_CONTENT_TYPE,
            (b"grpc-status", b"%d" % code),
            (b"grpc-message", encode_status_message(message)),
            *extra,
        ]
    )


class RequestHeaders:
    """The validated headers of a request.

    ``method`` is set for a gRPC call, ``rejection`` for one that is rejected, and neither for
    non-gRPC HTTP. ``fast_path_method`` is the method if its calls may use the fast path (see
    ``connection``), which means that it is unary. ``timeout`` is in seconds. ``counter`` counts the
    calls with these headers. ``token`` is the client's authentication token, or None.
    """

    def __init__(self, fields: tuple[HeaderField, ...], path: str) -> None:
        self.fields = fields
        self.path = path
        self.extra_memory = 0
        """The bytes that a stream needs for unusually large headers. 0 for all others."""
        self.method: GrpcMethod | None = None
        self.rejection: CallRejection | None = None
        self.counter = _UNUSED_COUNTER
        self.fast_path_method: GrpcMethod | None = None
        self.timeout: float | None = None
        self.gzip = False
        self.content_length: int | None = None
        self.token: str | None = None
        # The headers without a timeout that this object was copied from. Both have the same
        # metadata.
        self._base: RequestHeaders | None = None
        self._metadata: list[tuple[str, str]] | None = None

    def with_timeout(self, timeout: float) -> RequestHeaders:
        """Return a copy with another timeout. Clients with a deadline send a new value each time,
        and nothing else has to be checked again."""
        clone = RequestHeaders(self.fields, self.path)
        clone.extra_memory = self.extra_memory
        clone.method = self.method
        clone.rejection = self.rejection
        clone.fast_path_method = self.fast_path_method
        clone.counter = self.counter
        clone.timeout = timeout
        clone.gzip = self.gzip
        clone.content_length = self.content_length
        clone.token = self.token
        clone._base = self
        return clone

    @property
    def metadata(self) -> list[tuple[str, str]]:
        """All fields except gRPC's own. Calls share the list, so do not change it.

        Values of fields whose name ends with -bin are decoded. Each character of the text
        represents a byte (latin-1).
        """
        if self._base is not None:
            return self._base.metadata
        metadata = self._metadata
        if metadata is None:
            metadata = self._metadata = [
                _decode_metadata_field(f) for f in self.fields if _is_metadata(f[0])
            ]
        return metadata

    def get(self, name: bytes) -> bytes:
        """Return the value of a field, or an empty value."""
        for key, value in self.fields:
            if key == name:
                return value
        return b""


def _is_metadata(name: bytes) -> bool:
    if name[:1] == b":":
        return name == b":authority"
    return name not in _RESERVED_HEADERS


def _decode_metadata_field(field: HeaderField) -> tuple[str, str]:
    name, value = field
    if name.endswith(b"-bin"):
        return name.decode("ascii"), decode_binary_metadata(value).decode("latin-1")
    return name.decode("ascii"), value.decode("utf-8", "surrogateescape")


def check_trailers(sid: int, fields: list[HeaderField] | None, end: bool) -> None:
    """Raise Http2StreamError unless these fields are valid trailers of a request (RFC 9113 section
    8.1): they must end the stream, and have no pseudo-header fields."""
    if fields is None:
        raise Http2StreamError(sid, ErrorCode.FRAME_SIZE_ERROR, "trailers too large")
    if not end:
        raise make_malformed_headers_error(sid, "trailers without END_STREAM")
    validate_header_fields(sid, fields, frozenset())


def parse_request_headers(
    sid: int, fields: list[HeaderField], methods: Mapping[str, GrpcMethod], *, serves_http: bool
) -> RequestHeaders:
    """Validate request headers, and find their method. ``serves_http`` says whether non-gRPC
    requests are served.

    Raises Http2StreamError if the headers violate RFC 9113 section 8.3.1. If only gRPC's rules are
    violated, the result has a ``rejection``, which the client receives as the status of its call.
    """
    pseudo = validate_header_fields(sid, fields, _PSEUDO_HEADERS)
    http_method = pseudo.get(b":method")
    path = pseudo.get(b":path")
    if not http_method or not path or b":scheme" not in pseudo:
        raise make_malformed_headers_error(sid, "missing pseudo-header field")
    headers = RequestHeaders(tuple(fields), path.decode("utf-8", "surrogateescape"))
    headers.content_length = _parse_content_length(sid, fields)
    size = sum(len(name) + len(value) + _FIELD_OVERHEAD_BYTES for name, value in fields)
    if size > _MAX_TYPICAL_BYTES:
        headers.extra_memory = 2 * size  # the token and the metadata are copies
    if not is_grpc_content_type(headers.get(b"content-type")):
        # The paths of gRPC methods accept only gRPC. grpc-go returns 415 for other content types.
        if not serves_http or headers.path in methods:
            headers.rejection = _reject_content_type(headers)
        return headers
    headers.rejection = _validate_grpc_request(headers, http_method, methods)
    if headers.rejection is None:
        headers.method = methods[headers.path]
        headers.token = _extract_auth_token(headers)
        version = headers.get(_CLIENT_VERSION_HEADER).decode("utf-8", "replace")
        headers.counter = headers.method.counter_for_version(version or "unknown")
        if not headers.method.streaming and not headers.extra_memory:
            headers.fast_path_method = headers.method
    return headers


def _extract_auth_token(headers: RequestHeaders) -> str | None:
    """Return the client's authentication token. etcd's clients send it as ``token``.
    ``authorization`` is for clients that only support HTTP's standard header."""
    for header_name in (b"token", b"authorization"):
        for name, value in headers.fields:
            if name == header_name:
                return value.decode("utf-8", "surrogateescape").removeprefix("Bearer ")
    return None


def _parse_content_length(sid: int, fields: list[HeaderField]) -> int | None:
    values = {value for name, value in fields if name == b"content-length"}
    if not values:
        return None
    # Any number with 18 digits fits into 64 bits.
    text = values.pop()
    if values or not text.isdigit() or len(text) > 18:
        raise make_malformed_headers_error(sid, "invalid content-length")
    return int(text)


def _reject_content_type(headers: RequestHeaders) -> CallRejection:
    content_type = quote(headers.get(b"content-type").decode("utf-8", "replace"))
    return CallRejection(
        Code.INVALID_ARGUMENT, f"invalid gRPC request content-type {content_type}", http_status=415
    )


def _validate_grpc_request(
    headers: RequestHeaders, http_method: bytes, methods: Mapping[str, GrpcMethod]
) -> CallRejection | None:
    """Return why this gRPC request is rejected, or None. The checks have the same order and
    messages as in grpc-go, because a request may violate several."""
    problem = _find_malformed_field(headers)
    if problem:
        return CallRejection(Code.INTERNAL, problem, http_status=400)
    if http_method != b"POST":
        name = quote(http_method.decode("latin-1"))
        text = f"Received a HEADERS frame with :method {name} which should be POST"
        return CallRejection(Code.INTERNAL, text, http_status=405)
    if headers.timeout is not None and headers.timeout <= 0:
        return CallRejection(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
    if headers.path not in methods:
        return CallRejection(Code.UNIMPLEMENTED, _describe_unknown_method(headers.path, methods))
    encoding = headers.get(b"grpc-encoding")
    headers.gzip = encoding == b"gzip"
    if encoding not in (b"", b"identity", b"gzip"):
        name = quote(encoding.decode("utf-8", "replace"))
        text = f"grpc: Decompressor is not installed for grpc-encoding {name}"
        return CallRejection(Code.UNIMPLEMENTED, text, extra=(GRPC_ACCEPT_ENCODING,))
    return None


def _find_malformed_field(headers: RequestHeaders) -> str:
    """Return what is wrong with a grpc-timeout or -bin field; empty if all are valid. Sets
    ``headers.timeout``."""
    for name, value in headers.fields:
        if name == b"grpc-timeout":
            headers.timeout = decode_timeout(value)
            if headers.timeout is None:
                return f"malformed grpc-timeout: {describe_malformed_timeout(value)}"
        elif name.endswith(b"-bin") and name not in _RESERVED_HEADERS:
            try:
                decode_binary_metadata(value)
            except ValueError as error:
                text, key = (quote(raw.decode("utf-8", "replace")) for raw in (value, name))
                return f"malformed binary metadata {text} in header {key}: {error}"
    return ""


def _describe_unknown_method(path: str, methods: Mapping[str, GrpcMethod]) -> str:
    """Return why the method does not exist, with grpc-go's wording. A path without the leading
    slash must not match a method, because the rules of proxies would not match it
    (CVE-2026-33186)."""
    service, slash, method = path[1:].rpartition("/")
    if path[0] != "/" or not slash:
        return f"malformed method name: {quote(path)}"
    if any(method_path.startswith(f"/{service}/") for method_path in methods):
        return f"unknown method {method} for service {service}"
    return f"unknown service {service}"
