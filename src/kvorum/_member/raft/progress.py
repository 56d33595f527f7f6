"""What a leader knows about a member's log, and what it can send to that member next.

As in etcd's raft, a progress is in one of three states:

PROBE
    The leader does not know where the logs match. It sends one append at a time and waits for the
    response.
REPLICATE
    The leader knows where the logs match. It sends appends without waiting for responses, up to the
    limits of ``Inflights``.
SNAPSHOT
    The member needs entries that are compacted, so the leader is sending it a snapshot. It sends no
    appends until the member or the transport reports the result.

    PROBE -> REPLICATE      the member accepted an append
    REPLICATE -> PROBE      the member rejected an append, or is unreachable
    any -> SNAPSHOT         the next entry is compacted
    SNAPSHOT -> REPLICATE   the member acknowledged an index from which the log can continue
    SNAPSHOT -> PROBE       the transport reported whether the snapshot was delivered
"""

from __future__ import annotations

from collections import deque

from kvorum._common.types import Index
from kvorum._member.raft.errors import InvariantViolationError
from kvorum._member.raft.types import NO_INDEX, NO_LIMIT, EtcdLogNameEnum


class ProgressState(EtcdLogNameEnum):
    """How a leader sends to a member. The module's docstring explains the three states."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Inflights:
    """The appends in flight to a member, each with the index of its last entry.

    There can be up to ``max_count`` of them, and up to ``max_bytes`` of payload, which the last
    append may exceed. If ``max_bytes`` is 0, the payload is not limited.
    """

    def __init__(self, max_count: int, max_bytes: int = 0) -> None:
        self.max_count = max_count
        self.max_bytes = max_bytes or NO_LIMIT
        self._sent: deque[tuple[Index, int]] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._sent)

    @property
    def bytes(self) -> int:
        """The number of payload bytes in flight."""
        return self._bytes

    def is_full(self) -> bool:
        return len(self._sent) >= self.max_count or self._bytes >= self.max_bytes

    def add(self, last: Index, size: int) -> None:
        """Record an append with ``size`` bytes of payload, whose last entry is at index
        ``last``."""
        if self.is_full():
            raise InvariantViolationError("cannot add into a Full inflights")
        # ``free_up_to`` removes appends from the front, so the indexes must increase.
        assert not self._sent or self._sent[-1][0] < last, (self._sent[-1][0], last)
        self._sent.append((last, size))
        self._bytes += size

    def free_up_to(self, index: Index) -> None:
        """Remove the appends up to ``index``, which the member has acknowledged."""
        # One acknowledgement covers all earlier appends, whose own responses may be lost or late.
        sent = self._sent
        while sent and sent[0][0] <= index:
            self._bytes -= sent.popleft()[1]
        assert self._bytes >= 0, (self._bytes, index)

    def clear(self) -> None:
        self._sent.clear()
        self._bytes = 0


class Progress:
    """What a leader knows about a member's log.

    Invariant: ``match < next``. The entries between these two indexes have been sent, but the
    member may not have them yet.
    """

    def __init__(
        self,
        match: Index,
        next: Index,
        inflights: Inflights,
        *,
        is_learner: bool = False,
        recent_active: bool = False,
    ) -> None:
        # The last index that is known to match the leader's log and to be durable on the member.
        self.match = match
        # The index of the first entry in the next append.
        self.next = next
        self.inflights = inflights
        self.is_learner = is_learner
        # Whether the leader has heard from the member since it last checked its quorum.
        self.recent_active = recent_active
        self.state = ProgressState.PROBE
        # The highest commit index that was sent to the member and that it was able to use.
        self.sent_commit = NO_INDEX
        # In the SNAPSHOT state, the index of the snapshot in flight; ``next`` is the index after
        # it.
        self.pending_snapshot = NO_INDEX
        # Set after a probe, and after an append that filled the window. No more appends are sent
        # until the member responds to an append or a heartbeat.
        self.append_paused = False

    def copy(self) -> Progress:
        """Return a copy that shares the in-flight window."""
        clone = Progress(
            self.match,
            self.next,
            self.inflights,
            is_learner=self.is_learner,
            recent_active=self.recent_active,
        )
        clone.state = self.state
        clone.sent_commit = self.sent_commit
        clone.pending_snapshot = self.pending_snapshot
        clone.append_paused = self.append_paused
        return clone

    def _reset_state(self, state: ProgressState) -> None:
        """Change the state, and forget what was sent in the previous state."""
        self.append_paused = False
        self.pending_snapshot = NO_INDEX
        self.state = state
        # Each state counts its own appends. Those that were in flight are sent again if they are
        # lost.
        self.inflights.clear()

    def become_probe(self) -> None:
        """Search for the last matching entry, starting after ``match`` or after the snapshot just
        sent."""
        self.next = Index(max(self.match, self.pending_snapshot) + 1)
        self._reset_state(ProgressState.PROBE)
        # The commit index may have been lost with the appends.
        self.sent_commit = min(self.sent_commit, Index(self.next - 1))

    def become_replicate(self) -> None:
        """Send entries from ``match`` on, where the logs match, without waiting for responses."""
        self._reset_state(ProgressState.REPLICATE)
        self.next = Index(self.match + 1)

    def become_snapshot(self, index: Index) -> None:
        """Record that a snapshot at ``index`` is being sent to the member."""
        self._reset_state(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = Index(index + 1)
        self.sent_commit = index

    def is_paused(self) -> bool:
        """Whether appends are currently not allowed."""
        return self.append_paused or self.state is ProgressState.SNAPSHOT

    def record_sent_entries(self, count: int, size: int) -> None:
        """Record an append of ``count`` entries, starting at ``next``, with ``size`` bytes of
        payload."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next = Index(self.next + count)
                self.inflights.add(Index(self.next - 1), size)
            # If the window is full, this append serves as a probe: send one, then wait.
            assert self.match < self.next, (self.match, self.next)
            self.append_paused = self.inflights.is_full()
        elif self.state is ProgressState.PROBE:
            if count:
                self.append_paused = True
        else:
            raise InvariantViolationError(f"sending append in unhandled state {self.state}")

    def can_bump_commit(self, commit: Index) -> bool:
        """Whether sending ``commit`` now would allow the member to commit more entries.

        A member cannot commit beyond the end of its log, which is at most ``next - 1``.
        """
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def maybe_update_match(self, index: Index) -> bool:
        """Record that the member has all entries up to ``index``.

        Return false if that was already known.
        """
        if index <= self.match:
            return False
        self.match = index
        # A member may acknowledge its commit index, which can be higher than what this leader has
        # sent (`follower.on_append`).
        if self.next <= index:
            self.next = Index(index + 1)
        assert self.match < self.next, (self.match, self.next)
        self.append_paused = False
        return True

    def maybe_decrease_next(self, rejected: Index, hint: Index) -> bool:
        """Move back after the member rejected the append that follows index ``rejected``.

        ``hint`` is the last index at which the logs may match. Returns false if the rejection is
        out of date, because messages can be reordered and duplicated.
        """
        if self.state is ProgressState.REPLICATE:
            # The member has since accepted a later append.
            if rejected <= self.match:
                return False
            self.next = Index(self.match + 1)
        else:
            # In the other states, appends are sent one at a time, so only the response to the
            # latest one counts.
            if rejected != self.next - 1:
                return False
            self.next = Index(max(min(rejected, hint + 1), self.match + 1))
            self.append_paused = False
        assert self.match < self.next, (self.match, self.next)
        self.sent_commit = min(self.sent_commit, Index(self.next - 1))
        return True

    def __str__(self) -> str:
        # The format must match etcd's test traces.
        parts = [f"{self.state} match={self.match} next={self.next}"]
        if self.is_learner:
            parts.append("learner")
        if self.is_paused():
            parts.append("paused")
        if self.pending_snapshot:
            parts.append(f"pendingSnap={self.pending_snapshot}")
        if not self.recent_active:
            parts.append("inactive")
        if self.inflights:
            full = "[full]" if self.inflights.is_full() else ""
            parts.append(f"inflight={len(self.inflights)}{full}")
        return " ".join(parts)
