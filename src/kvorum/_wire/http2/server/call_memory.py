"""Accounts for the memory of one call."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum._common.errors import MemoryBudgetExhausted
from kvorum._wire.http2.core.endpoint import BaseHttp2Connection
from kvorum._wire.http2.core.limits import CALL_OVERHEAD_BYTES, Limits
from kvorum._wire.http2.server.memory_budget import MemoryAccount

CALL_MEMORY_BYTES: Final = 4096
"""The bytes that a running call needs, in addition to its request."""
REQUEST_COPIES: Final = 3
"""The number of copies of a request in memory: as received, parsed, and in its log entry."""


class MeteredConnection(BaseHttp2Connection):
    """A connection on which unary calls count themselves while they are in flight."""

    def __init__(self, limits: Limits, wake: Callable[[], None], now: float) -> None:
        super().__init__(limits, wake, now)
        # The total cost of all in-flight unary calls. See ``Limits.max_inflight_bytes``.
        self.inflight_bytes = 0
        # Their number. The memory of their streams is a part of what they have reserved.
        self.inflight_calls = 0


class CallMemory:
    """What a call counts toward the memory budget, and toward ``Limits.max_inflight_bytes``.

    A unary call is *running* at first: the server will free its memory by itself, so other requests
    may wait for it. After `wait`, and for a stream from the start, the memory is *retained*: see
    ``memory_budget``. Handlers call `add` and `release` in either state. Everything is released
    when the call ends.
    """

    def __init__(self, account: MemoryAccount) -> None:
        self._account = account
        self._running = 0
        self._retained = 0
        self._waiting = 0  # the part of ``_retained`` that was running
        self._conn: MeteredConnection | None = None  # while the call is in flight
        self._inflight = 0
        self._charged = 0  # the part of ``_inflight`` that comes from `charge`
        self._cancel_token: object = None
        self._is_pinned = False
        self._has_ended = False

    def start(self, request_bytes: int, conn: MeteredConnection | None) -> None:
        """Begin to run a unary request. Raises MemoryBudgetExhausted."""
        if conn is not None:
            self._conn = conn
            self._inflight = request_bytes + CALL_OVERHEAD_BYTES
            conn.inflight_bytes += self._inflight
            conn.inflight_calls += 1
        self._reserve(CALL_MEMORY_BYTES + REQUEST_COPIES * request_bytes)
        self._account.budget.calls += 1

    def _reserve(self, size: int) -> None:
        if not self._account.budget.reserve(size):
            raise MemoryBudgetExhausted
        self._running += size

    def add(self, size: int, *, may_refuse: bool = True) -> None:
        """Count ``size`` more bytes. Raises MemoryBudgetExhausted, but for retained memory only if
        it ``may_refuse``."""
        if self._has_ended:
            return
        if self._running:
            self._reserve(size)
        else:
            self._retain(size, may_refuse)

    def _retain(self, size: int, may_refuse: bool) -> None:
        if not may_refuse:
            self._account.add_retained(size)
        elif not self._account.retain(size):
            raise MemoryBudgetExhausted
        self._retained += size

    def release(self, size: int) -> None:
        """Return retained bytes before the call ends."""
        size = min(size, self._retained)  # 0 once the call has ended
        self._retained -= size
        self._account.release(size)

    def wait(self, *, for_client: bool = False, may_refuse: bool = True) -> None:
        """Stop running, because the call may wait for a long time. Raises like `add`.

        ``for_client`` means that it may depend on more input from its client, such as an Unlock or
        a window update. It then no longer holds back the connection's input.
        """
        if self._has_ended:
            return
        self._retain(self._running, may_refuse)
        self._waiting += self._running
        self._stop_running()
        if for_client:
            self._resume_input()

    def charge(self, size: int) -> None:
        """Count the request as ``size`` bytes larger, because it takes long to execute. Its client
        then cannot queue as many such calls ahead of everybody else's."""
        conn = self._conn
        if conn is not None:
            size = min(size, conn.limits.max_inflight_bytes)
            self._inflight += size
            conn.inflight_bytes += size
            self._charged += size
            self._account.budget.charged += size

    def pin(self) -> None:
        """Keep running until `unpin`, even if the call is canceled, because its work can no longer
        be dropped. Otherwise, a client could queue any amount of work by canceling."""
        self._is_pinned = True

    def unpin(self) -> None:
        self._is_pinned = False
        if self._has_ended:
            self._stop_running()
            self._resume_input()

    def cancel(self) -> None:
        """Keep counting the request until this object is freed, because it may be in a queue."""
        size = self._running + self._waiting
        if size and not self._is_pinned:
            self._cancel_token = self._account.budget.track_canceled_request(self._account, size)

    def end(self) -> None:
        self._has_ended = True
        if self._retained:
            self.release(self._retained)
        if not self._is_pinned:
            self._stop_running()
            self._leave_connection()

    def _stop_running(self) -> None:
        if self._running:
            budget = self._account.budget
            budget.requests -= self._running
            budget.calls -= 1
            self._running = 0

    def _resume_input(self) -> None:
        conn = self._conn
        self._leave_connection()
        if conn is not None and conn.needs_wake:
            conn.wake()

    def _leave_connection(self) -> None:
        conn, self._conn = self._conn, None
        if conn is not None:
            conn.inflight_bytes -= self._inflight
            conn.inflight_calls -= 1
            self._account.budget.charged -= self._charged
