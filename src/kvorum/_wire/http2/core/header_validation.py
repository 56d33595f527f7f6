"""Validate the header fields of a request or response (RFC 9113 sections 8.2 and 8.3)."""

from __future__ import annotations

import re
from typing import Final

from kvorum._wire.http2.core.frames import ErrorCode, Http2StreamError
from kvorum._wire.http2.core.hpack import HeaderField

# RFC 9113 section 8.2.1, with the token characters of RFC 9110 section 5.6.2 in lower case.
_VALID_NAME: Final = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
# If a proxy converted the headers to HTTP/1.1, a line break or NUL in a value could become a second
# field (sections 8.2.1 and 10.3).
_INVALID_VALUE: Final = re.compile(rb"[\x00\r\n]|\A[ \t]|[ \t]\Z")
# Section 8.2.2: connection-specific fields, which are only valid in HTTP/1.1.
CONNECTION_FIELDS: Final = frozenset(
    (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")
)


def make_malformed_headers_error(sid: int, reason: str) -> Http2StreamError:
    """Return the error for a stream with malformed headers."""
    return Http2StreamError(sid, ErrorCode.PROTOCOL_ERROR, f"malformed request: {reason}")


def validate_header_fields(
    sid: int, fields: list[HeaderField], allowed: frozenset[bytes]
) -> dict[bytes, bytes]:
    """Validate all fields, and return the pseudo-header fields by name.

    ``allowed`` contains the pseudo-header fields that are permitted here. Raises Http2StreamError.
    """
    pseudo: dict[bytes, bytes] = {}
    seen_regular = False
    for name, value in fields:
        if name[:1] == b":":
            # Section 8.3: pseudo-header fields must come before all others, and must not be
            # repeated.
            if seen_regular or name not in allowed or name in pseudo:
                raise make_malformed_headers_error(sid, f"unexpected {name.decode('latin-1')}")
            pseudo[name] = value
        else:
            seen_regular = True
            if not _VALID_NAME.fullmatch(name) or name in CONNECTION_FIELDS:
                raise make_malformed_headers_error(sid, "invalid field name")
            if name == b"te" and value != b"trailers":  # section 8.2.2
                raise make_malformed_headers_error(sid, "invalid te field")
        if _INVALID_VALUE.search(value):
            raise make_malformed_headers_error(sid, "invalid field value")
    return pseudo
