"""Redirect paths to their normalized form, like Go's ServeMux, with which etcd serves non-gRPC
HTTP."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection
from typing import Final
from urllib.parse import quote, unquote, unquote_to_bytes

from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse

_SAFE_PATH_CHARS: Final = "$&+,/:;=@"
"""Characters that Go does not escape in a path, in addition to letters, digits and ``-_.~``."""
_VALID_ESCAPED_PATH: Final = re.compile(r"([A-Za-z0-9\-_.~!$&'()*+,;=:@/\[\]]|%[0-9A-Fa-f]{2})*")


def redirect_to_clean_path(
    request: HttpRequest, directories: Collection[str]
) -> HttpResponse | None:
    """Return a redirect for a path that can be normalized, or that is one of the ``directories``
    without its trailing slash. Return None for any other path. For example, ``//version`` redirects
    to ``/version``."""
    path = _ensure_path_escaped(request.path)
    if not path.startswith("/"):
        return None
    cleaned = _clean_path(path)
    if f"{cleaned}/" in directories:
        cleaned += "/"
    if cleaned == path:
        return None
    query = f"?{request.query}" if request.query else ""
    location = quote(cleaned, _SAFE_PATH_CHARS) + query
    response = HttpResponse(307, b"", [("Location", location)])
    if request.method in ("GET", "HEAD"):
        from html import escape

        response.headers.append(("Content-Type", "text/html; charset=utf-8"))
        response.body = f'<a href="{escape(location)}">Temporary Redirect</a>.\n\n'.encode()
    return response


def decode_path_for_routing(path: str) -> str:
    """Return the path by which etcd finds the handler. Unnecessary escapes are decoded, but an
    escaped slash is not a separator."""
    escaped = _ensure_path_escaped(path)
    if "%" not in escaped:
        return escaped
    return "/".join(unquote(part).replace("/", "%2F") for part in escaped.split("/"))


def _ensure_path_escaped(path: str) -> str:
    """Return the original path if it is escaped correctly; otherwise, escape it again. etcd
    normalizes this form, and escapes it once more for the ``Location`` header."""
    return path if _VALID_ESCAPED_PATH.fullmatch(path) else normalize_escapes(path)


def normalize_escapes(path: str) -> str:
    """Decode a path and escape it again, as Go does after a handler has changed the path."""
    return quote(unquote_to_bytes(path.encode("latin-1")), _SAFE_PATH_CHARS)


def _clean_path(path: str) -> str:
    """Return the path without empty segments, ``.`` and ``..``."""
    # In POSIX, two leading slashes have a special meaning, so ``normpath`` keeps them.
    cleaned = "/" + posixpath.normpath(path).lstrip("/")
    return f"{cleaned}/" if path.endswith("/") and cleaned != "/" else cleaned
