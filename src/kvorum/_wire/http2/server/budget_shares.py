"""The thresholds of the memory budget, as fractions of its limit.

The shares overlap, and do not add up to the limit. ``memory_budget`` explains the kinds of memory.
"""

from __future__ import annotations


class BudgetShares:
    """The thresholds for a budget of ``limit`` bytes. All are in bytes."""

    def __init__(self, limit: int) -> None:
        # All memory together
        self.soft_limit = limit - limit // 8
        """The last eighth is for the small amounts that are never refused."""
        self.light_use = limit // 4
        """Up to this use, nobody lacks memory: stalled clients stay, and a cache may borrow."""
        self.cache = limit // 2
        """What a cache may borrow during light use. The rest absorbs a burst."""

        # Running requests
        self.min_requests = limit // 8
        """Requests get this much however full the budget is, because they free it by themselves."""
        self.max_requests = limit // 2
        """Requests never get more, so that their responses fit, too."""
        self.small_request_headroom = limit // 8
        """Small requests may exceed their share by this much, so large ones are refused first."""

        # Retained memory
        self.retained = limit * 3 // 4
        """What all streams, watches and waiting calls may keep. The rest lets requests run."""

        # Freed memory that the process has not returned to the system
        self.normal_heap = limit // 8
        """Any busy process keeps this much, which is no reason to close connections."""
        self.max_unreturned_heap = limit // 2
        """Buffers lose no more than this to it, so that responses can still be sent."""
        self.few_buffers = limit // 8
        """If others buffer at most this, a connection ignores it, so the largest response fits."""

        # Buffered bytes
        self.next_response_own = limit // 64
        """A connection with at most this many unsent bytes may be next to send a response."""
        self.next_response_total = limit // 16
        """It is next if all connections together have at most this many."""
        self.self_blocking = limit // 4
        """With more, a connection's stalled streams can block its own other calls."""
        self.peer_buffers = limit // 4
        """Up to this, the connections of other members are closed last."""

        # Requests that are being received
        self.incomplete_requests = limit // 8
        """With more, a connection counts as a major cause of a full budget."""
        self.blocked_uploads = limit * 3 // 4
        """The use up to which blocked connections get memory. The rest runs their requests."""
        self.minor_blocked_uploads = limit // 8
        """What all unblocked connections except the largest may reserve, so that it can finish."""

        # Single items
        self.response = limit // 2
        """The largest response that a member builds in memory. It may have to be copied once."""
        self.proxied_response = limit * 3 // 4
        """The largest response that the proxy accepts, counting all its copies."""
        self.watch_revision = limit // 4
        """The largest revision that a watch can receive. It is held while it is being sent."""
        self.retained_log = limit // 2
        """A database counts as at most this large. The log keeps half as much for followers."""
