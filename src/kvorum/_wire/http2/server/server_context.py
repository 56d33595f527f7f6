"""State shared by all connections of a server: its methods, and the cached request headers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvorum._common.errors import ErrorReporter
from kvorum._wire.http2.core.call_deadlines import CallDeadlineQueue
from kvorum._wire.http2.core.grpc_headers import decode_timeout
from kvorum._wire.http2.core.hpack import HeaderField
from kvorum._wire.http2.server.grpc_method import GrpcMethod
from kvorum._wire.http2.server.http_messages import HttpRequest, ResponseWriter
from kvorum._wire.http2.server.request_headers import RequestHeaders, parse_request_headers

# Number of request headers to cache for all connections, and the maximum size of their fields.
_HEADER_CACHE_ENTRIES: Final = 1024
_MAX_CACHED_HEADER_BYTES: Final = 2048


def frozen_clock() -> float:
    """A clock for tests and for servers without time limits, on which no time passes."""
    return 0.0


class SharedServerContext:
    """The methods and functions that a server's calls need.

    ``http`` handles requests that are not gRPC. ``report`` receives exceptions from handlers,
    except for ``EtcdError``, which is a regular response. ``clock`` returns the current time.
    Connections use it to check whether their time in an iteration is used up. ``defer`` runs a
    function in a later iteration. Without it, all work is done at once.
    """

    def __init__(
        self,
        methods: Mapping[str, GrpcMethod],
        deadlines: CallDeadlineQueue,
        *,
        http: Callable[[ResponseWriter, HttpRequest], None] | None = None,
        report: ErrorReporter,
        clock: Callable[[], float] = frozen_clock,
        defer: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        self.defer = defer
        self.clock = clock
        self.methods = methods
        self.deadlines = deadlines
        self.http = http
        self.report = report
        self._header_cache: dict[tuple[HeaderField, ...], RequestHeaders] = {}

    def get_request_headers(self, sid: int, fields: list[HeaderField]) -> RequestHeaders:
        """Return the validated headers for these fields, from the cache if possible.

        The cache ignores grpc-timeout, because clients with a deadline send a different value with
        each call. Raises Http2StreamError for malformed headers.
        """
        index = len(fields) - 1
        while index >= 0 and fields[index][0] != b"grpc-timeout":
            index -= 1
        if index < 0:
            return self._get_or_parse_headers(sid, fields)
        # A pseudo-header field after grpc-timeout is malformed, but would be valid if grpc-timeout
        # was removed. So such fields are checked in their original form.
        if index + 1 == len(fields) or fields[index + 1][0][:1] != b":":
            other_fields = fields[:index] + fields[index + 1 :]
            headers = self._header_cache.get(tuple(other_fields)) or self._get_or_parse_headers(
                sid, other_fields
            )
            if headers.method is not None and headers.timeout is None:
                timeout = decode_timeout(fields[index][1])
                if timeout is not None and timeout > 0:
                    return headers.with_timeout(timeout)
        return self._parse_headers(sid, fields)

    def _get_or_parse_headers(self, sid: int, fields: list[HeaderField]) -> RequestHeaders:
        key = tuple(fields)
        headers = self._header_cache.get(key)
        if headers is None:
            headers = self._parse_headers(sid, fields)
            if sum(len(name) + len(value) for name, value in fields) <= _MAX_CACHED_HEADER_BYTES:
                if len(self._header_cache) >= _HEADER_CACHE_ENTRIES:
                    self._header_cache.clear()
                self._header_cache[key] = headers
        return headers

    def _parse_headers(self, sid: int, fields: list[HeaderField]) -> RequestHeaders:
        return parse_request_headers(sid, fields, self.methods, serves_http=self.http is not None)
