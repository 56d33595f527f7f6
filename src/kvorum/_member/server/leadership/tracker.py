"""Keeps track of the leader, and of whether this member may act as the leader without contacting a
quorum first.

Only the leader knows the remaining time of leases, and it renews them without the log. But it may
have been replaced without noticing: after a pause, behind a firewall, or by a transfer that it
started. So a leader acts alone only if a quorum has responded to a
heartbeat that it sent less than half an election timeout ago. Any successor was elected after that
heartbeat, and extends every lease by a whole election timeout, so no renewed lease expires early.
The other half is a margin for clock drift, and for members with a shorter election timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.awaitable_requests import AwaitableCaller, RequestFailedError
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.raftnode import RaftNode

MAX_MISSED_TICKS: Final = 3
"""A longer gap between two ticks means that the process was paused."""

STABILIZATION_SECONDS: Final = 1.0
"""Seconds after a pause, or after the leader was lost, during which messages may arrive that were
sent long before."""

lg = get_logger(__name__)


@dataclass(eq=False, repr=False, kw_only=True)
class LeaderTracker:
    """Tracks the leader and detects process pauses. The server calls `on_leader_or_members_changed`
    and `on_tick`. ``tick`` and ``election_timeout`` are in seconds."""

    raft: RaftNode
    cluster: RaftCluster
    reads: LinearizableReadQueue
    tick: float
    election_timeout: float
    loop: asyncio.AbstractEventLoop

    def __post_init__(self) -> None:
        self._pause_threshold = MAX_MISSED_TICKS * self.tick
        self._last_tick = self.loop.time()
        self._changed = asyncio.Event()  # for the current waiters; replaced after each change
        self._leader = self.raft.leader
        self._stable_at = self._last_tick
        # The calls of `ensure_leadership` that are waiting, with the time when each one started.
        self._quorum_waiters: dict[AwaitableCaller, float] = {}

    # Server events

    def on_leader_or_members_changed(self) -> None:
        """Handle a change of the leader, or a member that was added, removed, promoted or
        updated."""
        if self.raft.leader != self._leader:
            self._leader = self.raft.leader
            self._stable_at = self.loop.time() + STABILIZATION_SECONDS
        self._changed.set()
        self._changed = asyncio.Event()

    def on_applied(self, batch: AppliedBatch) -> None:
        if batch.member_changes:
            self.on_leader_or_members_changed()

    def reload_state(self) -> None:
        self.on_leader_or_members_changed()

    def on_tick(self) -> None:
        """Check for a pause. This must be called just before Raft counts a tick."""
        now = self.loop.time()
        if now - self._last_tick > self._pause_threshold:
            self._stable_at = now + STABILIZATION_SECONDS
        self._last_tick = now
        for caller, started_at in self._quorum_waiters.items():
            if started_at < self.raft.quorum_confirmed_at:
                caller.reply(b"")

    @property
    def is_stable(self) -> bool:
        """Whether messages that arrive now were also sent recently. This is true if this member
        leads, or has followed the same leader for a while without a pause."""
        now = self.loop.time()
        return now - self._last_tick <= self._pause_threshold and (
            self.raft.is_leader or now >= self._stable_at
        )

    # Confirming the leadership

    def can_skip_quorum_check(self, now: float) -> bool:
        """Whether this member, if it considers itself the leader, may act without contacting a
        quorum. ``now`` is a loop time."""
        is_confirmed = now - self.raft.quorum_confirmed_at < self.election_timeout / 2
        # After a transfer, a client may revoke a lease at the successor and then renew it here.
        return is_confirmed and not self.raft.is_transferring_leadership

    async def ensure_leadership(self) -> bool:
        """Whether this member leads. Contacts a quorum, unless `can_skip_quorum_check` is true."""
        if not self.raft.is_leader:
            return False
        if self.can_skip_quorum_check(self.loop.time()):
            return True
        try:
            await self._wait_for_quorum()
        except (errors.EtcdError, RequestFailedError) as error:
            # Without a quorum, the leadership cannot be confirmed: this member may be cut off.
            lg.warn("failed to check current member's leadership", error=str(error))
            return False
        if not self.raft.is_leader:
            lg.warn("current member isn't a leader", new_lead=f"{self.raft.leader:x}")
            return False
        return True

    async def _wait_for_quorum(self) -> None:
        """Wait until a quorum has responded to a heartbeat that was sent after this call.

        A linearizable read is usually the fastest way. But it also waits until all committed
        entries are applied, which can take seconds, so `on_tick` may end the wait earlier.
        """
        caller = AwaitableCaller()
        self._quorum_waiters[caller] = self.loop.time()
        try:
            self.reads.read(lambda *_: caller.reply(b""), None, caller)
            await caller
        finally:
            del self._quorum_waiters[caller]

    # Waiting for changes

    async def wait_for_leader(self, deadline: float) -> ClusterMember:
        """Return the leader, waiting until there is one.

        Raises:
            errors.NoLeader: there was none by ``deadline`` (loop time), or it has no peer URLs.
        """
        # A member that lags behind may know the leader's id before it knows the leader's URLs.
        await self.wait_until(lambda: self.raft.leader in self.cluster.members, deadline)
        member = self.cluster.members.get(self.raft.leader)
        if member is None or not member.peer_urls:
            raise errors.NoLeader
        return member

    async def wait_until(self, predicate: Callable[[], bool], deadline: float) -> bool:
        """Wait until ``predicate()`` returns true. It must depend only on the leader and the member
        list, because it is called again when these change. Return false if it is still false at
        ``deadline`` (loop time)."""
        while not predicate():
            try:
                async with asyncio.timeout_at(deadline):
                    await self._changed.wait()
            except TimeoutError:
                return predicate()  # it may have become true without a notification
        return True
