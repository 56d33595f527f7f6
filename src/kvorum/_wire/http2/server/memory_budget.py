"""One limit for the memory of all requests and responses in progress, on all ports of a process.

Each connection has a `MemoryAccount`. Memory is of three kinds, which differ in who can
free it:

- *Requests* that are being executed. The server frees them by itself, so new ones wait in their
  sockets (`MemoryBudget.is_congested`), and are refused only if that is not enough. Large ones
  wait before they are received (`upload_admission`).
- *Retained* memory, which a client keeps for as long as it likes: open streams, watches, calls that
  wait for a lock. More of it is refused, unless another client has far more.
- *Buffered* bytes: incomplete requests and unsent responses. Large responses wait until memory is
  available (`MemoryAccount.can_buffer`), and streams that make no progress meanwhile
  are ended. As long as nobody waits, a client may pause for any length of time.

Every connection may always use `GUARANTEED_BYTES` bytes, so small requests are served whatever
others do. If the total still exceeds the limit, connections are closed at once, as with Redis's
``maxmemory-clients``.

The first two kinds are mostly small objects. Python cannot return a megabyte in which one of them
has survived, nor use it for a large buffer. So buffers get less until the process has shrunk again
(`MemoryBudget.unreturned_heap_bytes`).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final

from kvorum._wire.http2.server.budget_shares import BudgetShares
from kvorum._wire.http2.server.canceled_request_memory import CanceledRequestMemory
from kvorum._wire.http2.server.upload_admission import (
    LONG_STALL_SECONDS,
    STALL_SECONDS,
    ConnectionUploads,
    UploadQueue,
)

UNLIMITED_BYTES: Final = 1 << 50
GUARANTEED_BYTES: Final = 64 << 10
"""Bytes that a connection may retain, and also buffer, even if the budget is used up."""
MIN_PROGRESS_BYTES: Final = 256 << 10
"""A connection that holds memory has stalled if it has not transferred this many bytes in
`STALL_SECONDS`."""
CONGESTION_CALLS: Final = 2048
"""With more running calls than this, the budget is congested however small they are, because a new
call may have to wait for all of them."""
CONGESTION_CHARGED_BYTES: Final = 32 << 20
"""The same for the extra work of running calls (`CallMemory.charge`): about 100 ms."""
_WAKE_BYTES: Final = 16 << 10
"""Waiters are checked again when this many bytes have been freed, and every second."""
_MAX_WAKEUPS_PER_ITERATION: Final = 256
"""Maximum number of callbacks per event loop iteration."""

Callback = Callable[[], None]


def _noop() -> None:
    pass


class MemoryBudget:
    """Divides ``limit`` bytes among connections. Call `run_periodic_checks` every second.

    ``refused`` counts the requests that were refused, and ``evicted`` the streams and connections
    that were ended. ``peak`` is the highest use since the owner has last reset it.
    """

    def __init__(
        self,
        limit: int = UNLIMITED_BYTES,
        clock: Callable[[], float] = monotonic,
        *,
        resize_cache: Callable[[int], None] = lambda size: None,
    ) -> None:
        self.limit = limit
        self.shares = BudgetShares(limit)
        self.requests = 0
        self.calls = 0
        """The number of calls that have a part of ``requests``."""
        self.canceled = 0
        """The part of ``requests`` whose calls have ended: see `track_canceled_request`."""
        self.charged = 0
        self.retained = 0
        self.buffered = 0
        self.incoming = 0
        """The part of ``buffered`` that requests use."""
        self.peak = 0
        self.object_heap = 0
        """The highest sum of ``requests`` and ``retained`` that the process may not have returned
        to the system yet. The owner lowers it."""
        self.refused = 0
        self.evicted = 0
        self.logged_evictions = 0
        self.clock = clock
        self.cache_limit = self.shares.cache
        """Bytes that a cache may borrow now. ``resize_cache`` is called when this changes."""
        self._resize_cache = resize_cache
        self.accounts: set[MemoryAccount] = set()
        self.waiting: OrderedDict[MemoryAccount, None] = OrderedDict()
        self._paused: OrderedDict[Callback, None] = OrderedDict()
        self._canceled = CanceledRequestMemory()
        self._freed = self._canceled.freed
        self._is_wakeup_scheduled = False
        self._peak_since_wake = 0
        self.uploads = UploadQueue(self)
        self.lagged_at = -LONG_STALL_SECONDS
        """When the event loop was last seen to be so slow that no client could make progress."""
        self._checked_at = clock()
        # An upper bound for what one connection retains, so that most refusals need no search.
        self.max_retained = 0

    @property
    def used(self) -> int:
        return self.requests + self.retained + self.buffered

    def unreturned_heap_bytes(self, own_bytes: int) -> int:
        """Return the freed bytes that are not available to a connection that has buffered
        ``own_bytes``. If others have buffered little, that is 0, so that the largest response
        always fits."""
        if self.buffered - own_bytes <= self.shares.few_buffers:
            return 0
        heap = min(self.object_heap - self.shares.normal_heap, self.shares.max_unreturned_heap)
        return max(0, heap - self.requests - self.retained)

    def check_invariants(self) -> None:
        """Raise AssertionError unless the counters agree. This is for tests, between callbacks."""
        accounts, running = self.accounts, self.requests - self.canceled
        for account in accounts:
            account.check_invariants()
        assert min(running, self.canceled, self.calls, self.charged) >= 0, "a counter is negative"
        assert (running > 0) == (self.calls > 0), f"{self.calls} calls use {running} bytes"
        assert self.retained == sum(account.retained for account in accounts), "retained bytes"
        assert self.buffered == sum(account.buffered for account in accounts), "buffered bytes"
        assert self.incoming == sum(account.incoming for account in accounts), "incoming bytes"
        assert self.canceled >= sum(account.canceled for account in accounts), "canceled bytes"
        assert accounts.issuperset(self.waiting), "a closed connection waits for memory"
        uploads = [upload for account in accounts for upload in account.uploads.admitted]
        reserved = sum(upload.size for upload in uploads if upload.is_counted)
        assert self.uploads.reserved == reserved, "bytes reserved for uploads"

    # Requests

    def request_limit(self) -> int:
        """Return how many bytes the running requests may use."""
        free = self.shares.soft_limit - self.retained - self.buffered
        return max(self.shares.min_requests, min(self.shares.max_requests, free))

    @property
    def is_congested(self) -> bool:
        """Whether clients with many running requests should wait."""
        return (
            self.charged > CONGESTION_CHARGED_BYTES
            or self.calls > CONGESTION_CALLS
            or self.delays_large_requests
        )

    @property
    def delays_large_requests(self) -> bool:
        return self.requests > self.request_limit() // 2

    def reserve(self, size: int) -> bool:
        """Add to ``requests``, or return False if the size does not fit. The caller subtracts the
        size when the request ends."""
        total = self.requests + size
        # The first condition lets a typical request skip the other checks.
        if total > GUARANTEED_BYTES and self.requests > GUARANTEED_BYTES:
            headroom = self.shares.small_request_headroom if size <= GUARANTEED_BYTES else 0
            if total > self.request_limit() + headroom:
                self.refused += 1
                return False
        self.requests = total
        return True

    def track_canceled_request(self, account: MemoryAccount, size: int) -> object:
        """Keep counting a request whose client has given up, because it may still be in a queue.
        Return an object to store with the request. The size is subtracted when that is freed."""
        self.requests += size
        self.canceled += size
        account.canceled += size
        return self._canceled.add(partial(self._release_canceled, account, size), self.clock())

    def _release_canceled(self, account: MemoryAccount, size: int) -> None:
        self.requests -= size
        self.canceled -= size
        account.canceled -= size

    def wait_until_uncongested(self, resume: Callback) -> None:
        """Call ``resume`` once, when large requests no longer have to wait."""
        self._paused[resume] = None

    def cancel_congestion_wait(self, resume: Callback) -> None:
        self._paused.pop(resume, None)

    # Enforcement

    def on_usage_changed(self) -> None:
        """React to a change: close connections, or wake waiters."""
        if self._freed:
            self._canceled.release_freed()
        used = self.used
        self.peak = max(self.peak, used)
        self.object_heap = max(self.object_heap, used - self.buffered)
        cache_limit = 0 if used > self.shares.light_use else self.shares.cache
        if cache_limit != self.cache_limit:
            self.cache_limit = cache_limit
            self._resize_cache(cache_limit)
        if used > self.limit:
            self._evict_connections(list(self.accounts), self.shares.soft_limit)
        elif self.waiting or self._paused:
            if used < self._peak_since_wake - _WAKE_BYTES:
                self._schedule_wakeup()
            self._peak_since_wake = max(self._peak_since_wake, used)

    def enforce_buffer_limit(self) -> None:
        """Close connections if their buffers do not fit beside the `unreturned` memory."""
        if self.used + self.unreturned_heap_bytes(0) > self.limit:
            large = [account for account in self.accounts if account.buffered > GUARANTEED_BYTES]
            if large and (
                unreturned := self.unreturned_heap_bytes(max(account.buffered for account in large))
            ):
                self._evict_connections(large, self.shares.soft_limit - unreturned)

    def run_periodic_checks(self) -> None:
        """End stalled streams and connections if others are waiting for their memory."""
        now = self.clock()
        if now - self._checked_at > STALL_SECONDS / 2:
            self.lagged_at = now
        self._checked_at = now
        self._canceled.release_expired(now)
        self.uploads.unblock_connections(now)
        self.uploads.expire_reservations(now)
        if self.used > self.shares.light_use:
            self._evict_stalled(now)
        self.on_usage_changed()
        if self.waiting or self._paused:
            self._schedule_wakeup()

    def _evict_stalled(self, now: float) -> None:
        target = (self.limit - self.unreturned_heap_bytes(0)) // 2
        if not self.waiting:
            # Blocked connections look stalled while they wait for their turn at this memory.
            target += self.uploads.count_unblocked_bytes(now)
        large = [account for account in self.accounts if account.buffered > GUARANTEED_BYTES]
        for account in self._sort_for_eviction(large):
            for evict in account.find_stalled(now):
                # A connection may only buffer a part of the budget, even while the total is low.
                blocks_itself = (
                    account in self.waiting and account.buffered > self.shares.self_blocking
                )
                has_waiters = bool(self.waiting or self.uploads.waiting)
                if not (blocks_itself or (has_waiters and self.used > target)):
                    break
                evict()

    def _evict_connections(self, accounts: list[MemoryAccount], target: int) -> None:
        """Close connections until at most ``target`` bytes are in use."""
        for account in self._sort_for_eviction(accounts):
            if self.used <= target:
                break
            if account.buffered or account.retained:
                account.evict()

    def _sort_for_eviction(self, accounts: list[MemoryAccount]) -> list[MemoryAccount]:
        """Start with the connections that have buffered the most for the longest time. Connections
        of other members come last, unless they use more than a quarter of the budget."""
        now = self.clock()
        peer_bytes = sum(account.buffered for account in accounts if account.is_peer)
        protect_peers = peer_bytes <= self.shares.peer_buffers

        def eviction_priority(account: MemoryAccount) -> tuple[bool, float, int]:
            byte_seconds = account.buffered * account.stalled_seconds(now)
            return (
                not (account.is_peer and protect_peers),
                byte_seconds,
                account.buffered + account.retained,
            )

        return sorted(accounts, key=eviction_priority, reverse=True)

    def evict_largest_retainer(self, retained: int) -> bool:
        """Close the connection that retains the most, if that is more than twice ``retained``.
        Return whether there was one. Otherwise, a few connections could keep all others out."""
        if self.max_retained <= 2 * retained or not self.accounts:
            return False
        largest = max(self.accounts, key=lambda account: account.retained)
        self.max_retained = largest.retained
        if largest.retained <= 2 * retained:
            return False
        largest.evict()
        return True

    def on_evicted(self) -> None:
        self.evicted += 1
        if self.waiting or self._paused:
            self._schedule_wakeup()

    def _schedule_wakeup(self) -> None:
        if not self._is_wakeup_scheduled:
            self._is_wakeup_scheduled = True
            asyncio.get_running_loop().call_soon(self._wake_waiters)

    def _wake_waiters(self) -> None:
        """Wake the waiters whose data now fits, round robin by connection."""
        self._is_wakeup_scheduled = False
        self._peak_since_wake = self.used
        ready: list[Callback] = []
        while (
            self._paused
            and len(ready) < _MAX_WAKEUPS_PER_ITERATION
            and not self.delays_large_requests
        ):
            ready.append(self._paused.popitem(last=False)[0])
        pending_bytes = 0
        for account in list(self.waiting):
            if len(ready) >= _MAX_WAKEUPS_PER_ITERATION:
                break
            pending_bytes += account.pop_ready_waiters(ready, pending_bytes)
        loop = asyncio.get_running_loop()
        for callback in ready:
            loop.call_soon(callback)
        if ready:
            self._schedule_wakeup()  # they might not use the memory


class MemoryAccount:
    """The memory of one connection. ``disconnect`` is called if the budget closes it, and must not
    run any handlers before it returns. ``is_peer`` means that it is on the port for members."""

    def __init__(
        self, budget: MemoryBudget, disconnect: Callback = _noop, *, is_peer: bool = False
    ) -> None:
        self.budget = budget
        self.disconnect = disconnect
        self.find_stalled: Callable[[float], list[Callback]] = self._find_stalled_connection
        """Receives the time, and returns a function for each thing that holds memory without
        progress, which ends it. A connection with streams replaces this."""
        self.held_back_at = -LONG_STALL_SECONDS
        """When the server was last seen not to read the socket, although the client reads."""
        self.is_peer = is_peer
        self.retained = 0
        self.buffered = 0
        self.canceled = 0
        """The part of `MemoryBudget.requests` that this client has canceled."""
        self._is_closed = False
        # The parts of ``buffered`` and ``retained`` that the connection has last reported.
        self._in_buffers = 0
        self._in_streams = 0
        self.incoming = 0  # the part of ``_in_buffers`` that requests use
        # When the connection has last made progress, and the bytes transferred since.
        self._progress_at = 0.0
        self._transferred = 0
        self._waiting: OrderedDict[Callback, int] = OrderedDict()
        self.uploads = ConnectionUploads(budget.uploads, self)
        budget.accounts.add(self)

    def close(self) -> None:
        """Return all memory to the budget. Later changes are ignored."""
        budget = self.budget
        self._is_closed = True
        budget.buffered -= self.buffered
        budget.retained -= self.retained
        budget.incoming -= self.incoming
        self.buffered = self.retained = self._in_buffers = self.incoming = 0
        self._waiting.clear()
        # A canceled request must not keep its connection in memory.
        self.disconnect, self.find_stalled = _noop, lambda now: []
        self.uploads.send_ping = _noop
        budget.waiting.pop(self, None)
        budget.accounts.discard(self)
        self.uploads.close()

    def evict(self) -> None:
        """Close the connection to free its memory."""
        if not self._is_closed:
            disconnect = self.disconnect
            self.close()
            disconnect()
            self.budget.on_evicted()

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    def check_invariants(self) -> None:
        """See `MemoryBudget.check_invariants`."""
        assert not self._is_closed, "the budget has a closed account"
        assert 0 <= self.incoming <= self._in_buffers <= self.buffered, "buffered bytes"
        assert 0 <= self._in_streams <= self.retained, "retained bytes"
        assert self.canceled >= 0, "canceled bytes"
        assert self.uploads.reserved == sum(upload.size for upload in self.uploads.admitted)

    def report_usage(
        self, in_buffers: int, in_streams: int, transferred: int = 0, incoming: int = 0
    ) -> None:
        """Record the bytes that the connection now has in its buffers and for its open streams, and
        those that it has sent or received since the last call. ``incoming`` is the part of its
        buffers that requests use."""
        if self._is_closed:
            return
        self.budget.incoming += incoming - self.incoming
        self.incoming = incoming
        if in_buffers > GUARANTEED_BYTES:
            self._transferred += transferred
            if self._in_buffers <= GUARANTEED_BYTES or self._transferred >= MIN_PROGRESS_BYTES:
                self.record_progress()
        self.add_retained(in_streams - self._in_streams)
        change = in_buffers - self._in_buffers
        self._in_buffers, self._in_streams = in_buffers, in_streams
        self.add_buffered(change)

    def record_progress(self) -> None:
        self._progress_at, self._transferred = self.budget.clock(), 0

    def stalled_seconds(self, now: float) -> float:
        """Return for how many seconds the connection's buffers have been full without progress."""
        return now - self._progress_at if self._in_buffers > GUARANTEED_BYTES else 0.0

    def is_stalled(self, now: float) -> bool:
        return self.has_waited_too_long(now - self.stalled_seconds(now), now)

    def has_waited_too_long(self, since: float, now: float) -> bool:
        """Whether the client is to blame for a lack of progress since this time."""
        is_held_back = now - max(self.held_back_at, self.budget.lagged_at) < STALL_SECONDS
        return now - since >= (LONG_STALL_SECONDS if is_held_back else STALL_SECONDS)

    def _find_stalled_connection(self, now: float) -> list[Callback]:
        return [self.evict] if self.is_stalled(now) else []

    # Retained memory

    def can_retain(self, size: int) -> bool:
        """Whether the client may keep ``size`` more bytes. It must leave an eighth of what it could
        get to others."""
        budget, own_bytes = self.budget, self.retained + size
        free = budget.shares.retained - budget.retained - size
        return not self._is_closed and (own_bytes <= GUARANTEED_BYTES or own_bytes <= 7 * free)

    def retain(self, size: int) -> bool:
        """Add to ``retained``, or return False if this client has reached its limit."""
        while not self.can_retain(size):
            if self._is_closed or not self.budget.evict_largest_retainer(self.retained + size):
                self.budget.refused += 1
                return False
        self.add_retained(size)
        return True

    def release(self, size: int) -> None:
        self.add_retained(-size)

    def add_retained(self, size: int) -> None:
        """Like `retain`, for memory that cannot be refused any more."""
        if size and not self._is_closed:
            budget = self.budget
            self.retained += size
            budget.retained += size
            budget.max_retained = max(budget.max_retained, self.retained)

    # Buffered bytes

    def add_buffered(self, size: int) -> None:
        """Count bytes of requests or responses that are kept outside of the connection's buffers.
        A negative size means that they were freed."""
        if not self._is_closed:
            self.buffered += size
            self.budget.buffered += size
            self.budget.on_usage_changed()
            if size > 0 and self.buffered > GUARANTEED_BYTES:
                self.budget.enforce_buffer_limit()

    def can_buffer(self, size: int, pending_bytes: int = 0) -> bool:
        """Whether a response of this size may be buffered now. Others are about to use
        ``pending_bytes``. The first rule that applies decides:

        1. A closed connection may not.
        2. A connection may always buffer `GUARANTEED_BYTES`.
        3. If few response bytes are buffered, by this connection and in total, any size may be.
           Otherwise, a response could wait forever for memory that others keep using.
        4. A connection may buffer as much as is free, counting what it has buffered twice.
        """
        own_bytes, budget, shares = self.buffered, self.budget, self.budget.shares
        if self._is_closed:
            return False
        if own_bytes + size <= GUARANTEED_BYTES:
            return True
        if (
            own_bytes - self.incoming <= shares.next_response_own
            and budget.buffered - budget.incoming + pending_bytes <= shares.next_response_total
        ):
            return True
        free = shares.soft_limit - budget.used - budget.unreturned_heap_bytes(own_bytes)
        return own_bytes + size <= free - pending_bytes

    def can_buffer_optional(self, size: int) -> bool:
        """Whether bytes may be buffered that could also be read again when they are needed."""
        own_bytes, budget = self.buffered + size, self.budget
        return (
            own_bytes <= GUARANTEED_BYTES
            or own_bytes <= (budget.limit - budget.unreturned_heap_bytes(0)) // 2 - budget.used
        )

    def wait_for_memory(self, size: int, callback: Callback) -> None:
        """Call ``callback`` once, in a later event loop iteration, when ``size`` bytes are likely
        to fit."""
        if not self._is_closed:
            self._waiting[callback] = size
            self.budget.waiting[self] = None

    def cancel_wait(self, callback: Callback) -> None:
        self._waiting.pop(callback, None)
        if not self._waiting:
            self.budget.waiting.pop(self, None)

    def pop_ready_waiters(self, ready: list[Callback], pending_bytes: int) -> int:
        """Move the callbacks whose data now fits to ``ready``, and return their total size."""
        total = 0
        while self._waiting and len(ready) < _MAX_WAKEUPS_PER_ITERATION:
            callback, size = next(iter(self._waiting.items()))
            if not self.can_buffer(total + size, pending_bytes):
                break
            self.budget.waiting.move_to_end(self)
            self.cancel_wait(callback)
            ready.append(callback)
            total += size
        return total
