"""Keeps track of the leader, and of whether this member may act as the leader without contacting a
quorum first.

A process may be suspended for a while, because it was paused or had no CPU time. If it was the
leader, another member may have taken over unnoticed. Some information exists only on the leader,
such as the remaining time of leases. After a pause, it must not be used until a quorum has
confirmed that this member is still the leader (etcd's ensureLeadership).

The same is true for the rest of its term once a leader has asked another member to lead. That
member may take over at any moment. An old leader that does not notice would renew leases that the
new leader lets expire. (In etcd, the old leader does.)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum.common import errors
from kvorum.common.log import get_logger
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum.member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum.member.server.consensus.raftnode import RaftNode

MAX_MISSED_TICKS: Final = 3
"""Number of ticks that a leader may miss. After a longer pause, it must ask a quorum whether it is
still the leader."""

STABILIZATION_SECONDS: Final = 1.0
"""Seconds after a pause, or after the leader was lost, during which messages may arrive that were
sent long before."""

lg = get_logger(__name__)


@dataclass(eq=False, repr=False, kw_only=True)
class LeaderTracker:
    """Tracks the leader and detects process pauses. The server calls `on_leader_or_members_changed`
    and `on_tick`. ``tick`` is the length of a Raft tick in seconds."""

    raft: RaftNode
    cluster: RaftCluster
    reads: LinearizableReadQueue
    tick: float
    loop: asyncio.AbstractEventLoop

    def __post_init__(self) -> None:
        self._pause_threshold = MAX_MISSED_TICKS * self.tick
        self._last_tick = self.loop.time()
        # The number of pauses longer than `_pause_threshold` between two ticks, and the value of
        # this number when a quorum last confirmed this leader. The second never exceeds the first.
        self._pauses = 0
        self._confirmed_pauses = 0
        self._changed = asyncio.Event()  # for the current waiters; replaced after each change
        self._leader = self.raft.leader
        self._stable_at = self._last_tick

    # Server events

    def on_leader_or_members_changed(self) -> None:
        """Handle a change of the leader, or a member that was added, removed, promoted or
        updated."""
        if self.raft.leader != self._leader:
            self._leader = self.raft.leader
            self._stable_at = self.loop.time() + STABILIZATION_SECONDS
        self._changed.set()
        self._changed = asyncio.Event()

    def on_tick(self) -> None:
        """Check for a pause. This must be called just before Raft counts a tick."""
        now = self.loop.time()
        # For example, the process was stopped for ten seconds. In the meantime, the others have
        # elected a new leader, but this member still considers itself the leader until it reads
        # their messages.
        if now - self._last_tick > self._pause_threshold:
            self._pauses += 1
            self._stable_at = now + STABILIZATION_SECONDS
        self._last_tick = now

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
        quorum.

        This is false after a pause between its ticks, until a quorum has confirmed the leadership.
        It is also false if this member has asked another one to lead in this term. ``now`` is a
        loop time.
        """
        return (
            self._pauses == self._confirmed_pauses
            and now - self._last_tick <= self._pause_threshold
            and not self.raft.is_transferring_leadership
        )

    async def ensure_leadership(self) -> bool:
        """Whether this member leads. Contacts a quorum, unless `can_skip_quorum_check` is true."""
        if not self.raft.is_leader:
            return False
        if self.can_skip_quorum_check(self.loop.time()):
            return True
        pauses = self._pauses  # the confirmation does not cover a pause during the request
        try:
            await wait_for_read_index(self.reads)
        except (errors.EtcdError, RequestFailedError) as error:
            # Without a quorum, the leadership cannot be confirmed: this member may be cut off.
            lg.warn("failed to check current member's leadership", error=str(error))
            return False
        if not self.raft.is_leader:
            lg.warn("current member isn't a leader", new_lead=f"{self.raft.leader:x}")
            return False
        self._confirmed_pauses = max(self._confirmed_pauses, pauses)
        assert self._confirmed_pauses <= self._pauses, (self._confirmed_pauses, self._pauses)
        return True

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
