"""Transfers leadership when the leader stops or fails, when the disk of its log hangs, or when it
cannot apply an entry until a record is repaired.

Without the transfer, the other members would notice that a leader has stopped only after an
election timeout. A leader with a hanging disk would remain the leader as long as the disk hangs,
because it still sends heartbeats.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.membership import RaftCluster
from kvorum._member.raft.types import Message, MsgType
from kvorum._member.server.consensus.raftnode import RaftNode

lg = get_logger()


@dataclass(eq=False, repr=False)
class LeaderTransfer:
    """Transfers leadership to another member.

    ``tick`` is the interval in seconds between two checks for a new leader. ``timeout`` is the
    time in seconds after which a transfer is considered failed. Raft itself gives up after an
    election timeout.
    """

    raft: RaftNode
    cluster: RaftCluster
    loop: asyncio.AbstractEventLoop
    tick: float
    timeout: float
    spawn: Callable[[Coroutine[Any, Any, None]], object]

    def __post_init__(self) -> None:
        # The time at which a transfer was started because the log's disk hangs.
        self._last_attempt_at: float | None = None

    async def run(self) -> None:
        """If this member leads, transfer leadership to the voter that has been connected for the
        longest time. Return once that member leads. If the transfer fails, this is logged, and the
        other members will hold an election."""
        raft, cluster, leader = self.raft, self.cluster, self.raft.leader
        fields = {
            "local_member_id": f"{cluster.local:x}",
            "current_leader_member_id": f"{leader:x}",
        }
        if not raft.is_leader:
            lg.info("skipped leadership transfer; local server is not leader", **fields)
            return
        if len(cluster.voters()) < 2:
            lg.info("skipped leadership transfer for single voting member cluster", **fields)
            return
        target = self._find_longest_connected_voter()
        if target is None:
            lg.warn("leadership transfer failed", error="etcdserver: unhealthy cluster", **fields)
            return
        fields["transferee_member_id"] = f"{target:x}"
        lg.info("leadership transfer starting", **fields)
        started_at = self.loop.time()
        # Raft first sends the target all entries that it lacks, then tells it to campaign
        # immediately (thesis, section 3.10).
        raft.transfer_leader(target)
        while raft.leader != target:
            # The target may be stopping as well, for example because the whole cluster is being
            # shut down.
            disconnected = raft.transport.active_since(target) is None
            if disconnected or self.loop.time() - started_at > self.timeout:
                reason = "lost the connection" if disconnected else "leader transfer took too long"
                lg.warn("leadership transfer failed", error=f"etcdserver: {reason}", **fields)
                return
            # This has to poll, because Raft does not report the result of a transfer.
            await asyncio.sleep(self.tick)
        duration = timedelta(seconds=self.loop.time() - started_at)
        lg.info("leadership transfer finished", took=duration, **fields)

    async def transfer_after_fatal_error(self) -> None:
        """If this member was the leader when it failed, tell the follower with the longest log to
        campaign now.

        `run` would need Raft, which must stay stopped: after a failed write, this member can
        neither vote nor acknowledge anything. The message sent here is always safe. It only ends
        the follower's election timeout early, and the others vote by the usual rules.
        """
        raft, local = self.raft, self.cluster.local
        match_indexes = {
            voter: progress.match
            for voter, progress in (raft.progress() if raft.is_leader else {}).items()
            if voter != local
            and not progress.is_learner
            and raft.transport.active_since(voter) is not None
        }
        if not match_indexes:
            return
        target = max(match_indexes, key=lambda voter: match_indexes[voter])
        # The last appends use another connection. If the message overtook them, the target's log
        # could be shorter than another follower's, and it would lose the election.
        await asyncio.sleep(self.tick / 2)
        lg.info("handing over leadership after a failure", transferee_member_id=f"{target:x}")
        raft.transport.send([Message(MsgType.TIMEOUT_NOW, target, local, term=raft.term)])
        await asyncio.sleep(0)  # the event loop flushes its sockets at the end of an iteration

    def transfer_if_stalled(self) -> None:
        """Start a transfer if this member is the leader and its WAL writes or applies are stalled.
        Retry if the transfer has not succeeded after ``timeout`` seconds. This must be called
        periodically."""
        raft, now = self.raft, self.loop.time()
        if (
            not (raft.is_leader and (raft.is_wal_stalled or raft.is_apply_stalled))
            or len(self.cluster.voters()) < 2
        ):
            self._last_attempt_at = None
        elif self._last_attempt_at is None or now - self._last_attempt_at >= self.timeout:
            self._last_attempt_at = now
            if raft.is_wal_stalled:
                lg.warn("the log's disk is not responding")
            else:
                lg.warn("an entry is waiting for a damaged record to be repaired")
            self.spawn(self.run())

    def _find_longest_connected_voter(self) -> MemberID | None:
        """Return the other voter that has been connected for the longest time, or None if none is
        connected."""
        active_since = self.raft.transport.active_since
        since = {
            voter: timestamp
            for voter in self.cluster.voters()
            if voter != self.cluster.local and (timestamp := active_since(voter)) is not None
        }
        return min(since, key=lambda voter: since[voter], default=None)
