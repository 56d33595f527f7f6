"""Functions shared by the HTTP handlers."""

from __future__ import annotations

from typing import Final
from urllib.parse import parse_qs

from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResult,
    method_not_allowed_response,
)

TEXT_CONTENT_TYPE: Final = ("Content-Type", "text/plain; charset=utf-8")
MAX_QUERY_FIELDS: Final = 100


def require_get_method(handler: HttpHandler) -> HttpHandler:
    """Wrap a handler so that methods other than GET return 405. As in etcd, this includes HEAD."""

    def check_method(request: HttpRequest) -> HttpResult:
        if request.method != "GET":
            return method_not_allowed_response("GET")
        return handler(request)

    return check_method


def parse_query(request: HttpRequest) -> dict[str, list[str]]:
    """Return the query parameters, including those without a value. The result is empty if there
    are too many."""
    try:
        return parse_qs(request.query, keep_blank_values=True, max_num_fields=MAX_QUERY_FIELDS)
    except ValueError:
        return {}
