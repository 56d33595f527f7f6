"""State shared by all connections of a server: its methods, and the cached request headers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvorum.common.errors import Report
from kvorum.common.h2.core.deadlines import Deadlines
from kvorum.common.h2.core.hpack import Field
from kvorum.common.h2.core.status import decode_timeout
from kvorum.common.h2.server.heads import RequestHead, build_head
from kvorum.common.h2.server.http import HttpRequest, ResponseWriter
from kvorum.common.h2.server.method import Method

# Number of request headers to cache for all connections, and the maximum size of their fields.
_SHARED_HEADS: Final = 1024
_SHARED_HEAD_SIZE: Final = 2048


def standing_still() -> float:
    """A clock for tests and for servers without time limits, on which no time passes."""
    return 0.0


class Service:
    """The methods and functions that a server's calls need.

    ``http`` handles requests that are not gRPC. ``report`` receives exceptions from handlers,
    except for ``EtcdError``, which is a regular response. ``clock`` returns the current time.
    Connections use it to check whether their time in a turn is used up. ``defer`` runs a function
    in a later turn. Without it, all work is done at once.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        deadlines: Deadlines,
        *,
        http: Callable[[ResponseWriter, HttpRequest], None] | None = None,
        report: Report,
        clock: Callable[[], float] = standing_still,
        defer: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        self.defer = defer
        self.clock = clock
        self.methods = methods
        self.deadlines = deadlines
        self.http = http
        self.report = report
        self._heads: dict[tuple[Field, ...], RequestHead] = {}

    def head(self, sid: int, fields: list[Field]) -> RequestHead:
        """Return the validated headers for these fields, from the cache if possible.

        The cache ignores grpc-timeout, because clients with a deadline send a different value with
        each call. Raises StreamFault for malformed headers.
        """
        at = len(fields) - 1
        while at >= 0 and fields[at][0] != b"grpc-timeout":
            at -= 1
        if at < 0:
            return self._known(sid, fields)
        # A pseudo-header field after grpc-timeout is malformed, but would be valid if grpc-timeout
        # was removed. So such fields are checked in their original form.
        if at + 1 == len(fields) or fields[at + 1][0][:1] != b":":
            rest = fields[:at] + fields[at + 1 :]
            head = self._heads.get(tuple(rest)) or self._known(sid, rest)
            if head.method is not None and head.timeout is None:
                timeout = decode_timeout(fields[at][1])
                if timeout is not None and timeout > 0:
                    return head.with_timeout(timeout)
        return self._build(sid, fields)

    def _known(self, sid: int, fields: list[Field]) -> RequestHead:
        key = tuple(fields)
        head = self._heads.get(key)
        if head is None:
            head = self._build(sid, fields)
            if sum(len(name) + len(value) for name, value in fields) <= _SHARED_HEAD_SIZE:
                if len(self._heads) >= _SHARED_HEADS:
                    self._heads.clear()
                self._heads[key] = head
        return head

    def _build(self, sid: int, fields: list[Field]) -> RequestHead:
        return build_head(sid, fields, self.methods, http=self.http is not None)
