"""Support health checks that are written manually in a shell, with bare line feeds instead of CRLF.

Container images without curl have no better way, and Go's server accepts them. Otherwise, bare line
feeds are rejected: if a proxy and this server disagree about the end of a request, a client can
smuggle a second request past the proxy (RFC 9112, section 2.2). That is not possible here, because
these requests change nothing, have no body, and are the only ones on their connection.
"""

from __future__ import annotations

import re
from typing import Final

MAX_REQUEST_BYTES: Final = 4096
"""Maximum size of such a request in bytes."""

_HEALTH_REQUEST_LINE: Final = re.compile(
    rb"GET /(?:health|livez|readyz|metrics)(?:[/?][!-~]*)? HTTP/1\.[01]\r?\n"
)
_END_OF_HEADERS: Final = re.compile(rb"\n\r?\n")
_FORBIDDEN_FIELDS: Final = re.compile(
    rb"\n(?:content-length|transfer-encoding|upgrade|expect)[ \t]*:", re.IGNORECASE
)


def normalize_bare_lf_request(data: bytes) -> bytes | None:
    """Return the headers of a handwritten request, with its line endings converted to CRLF. The
    result is empty if the request is still incomplete, and None if the connection does not start
    with such a request."""
    if len(data) > MAX_REQUEST_BYTES or not _HEALTH_REQUEST_LINE.match(data):
        return None
    end = _END_OF_HEADERS.search(data)
    if end is None:
        return b""
    headers = data[: end.end()]
    if _FORBIDDEN_FIELDS.search(headers):
        return None
    return headers.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
