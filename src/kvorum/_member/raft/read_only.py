"""Holds reads back until a quorum has confirmed that the leader is still the leader.

This implements section 6.4 of the thesis. A leader numbers the reads and remembers its commit index
for each of them. Each heartbeat carries the number of the newest read, and each response echoes
it. Once a quorum has echoed a number, that read and all earlier ones are confirmed:

    read 1, read 2, heartbeat (2), read 3, responses (2)    1 and 2 are confirmed, 3 waits
"""

from __future__ import annotations

from collections import deque
from enum import Enum
from typing import NamedTuple

from kvorum._common.types import Index, MemberID
from kvorum._member.raft.quorum import compute_joint_quorum_index
from kvorum._member.raft.tracker import MembershipConfig
from kvorum._member.raft.types import Message


class ReadOnlyOption(Enum):
    """How a leader verifies that it is still the leader before it serves reads.

    SAFE checks with a quorum. LEASE_BASED assumes that no other member is elected while the
    followers hear from this leader. That is true only if the clocks of all members run at about the
    same speed.
    """

    SAFE = "safe"
    LEASE_BASED = "lease-based"


class PendingRead(NamedTuple):
    """A read request, and the leader's commit index when the request arrived."""

    request: Message
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used


_READ_NUMBER_BYTES = 8


class ReadIndexQueue:
    """The reads that a leader has received in its term and not served yet, oldest first."""

    def __init__(self) -> None:
        # The highest number that each member has echoed.
        self._acks: dict[MemberID, int] = {}
        # The waiting reads, numbered from ``_confirmed_count + 1``.
        self._waiting: deque[PendingRead] = deque()
        # The number of confirmed reads. Reads are numbered from 1, so this is also the number of
        # the last one.
        self._confirmed_count = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, request: Message, index: Index) -> None:
        """Add the read ``request``, which arrived when the commit index was ``index``."""
        waiting = self._waiting
        assert not waiting or waiting[-1].index <= index, (waiting[-1].index, index)
        waiting.append(PendingRead(request, index))

    def heartbeat_context(self) -> bytes:
        """Return the context with which a heartbeat confirms all waiting reads; empty if there are
        none."""
        if not self._waiting:
            return b""
        return (self._confirmed_count + len(self._waiting)).to_bytes(_READ_NUMBER_BYTES, "little")

    def acknowledge(self, member: MemberID, context: bytes) -> None:
        """Record that ``member`` has responded to the heartbeat that carried ``context``.

        Ignores numbers that this leader has not assigned yet, and contexts that are not numbers.
        """
        number = int.from_bytes(context[:_READ_NUMBER_BYTES], "little")
        if len(context) < _READ_NUMBER_BYTES or number > self._confirmed_count + len(self._waiting):
            return
        # Responses may arrive out of order.
        self._acks[member] = max(self._acks.get(member, 0), number)

    def pop_confirmed(self, config: MembershipConfig) -> list[PendingRead]:
        """Remove and return the reads that a quorum has confirmed since the last call."""
        number = compute_joint_quorum_index(config.voters, config.outgoing, self._acks)
        count = min(number - self._confirmed_count, len(self._waiting))
        if count <= 0:
            return []
        self._confirmed_count += count
        return [self._waiting.popleft() for _ in range(count)]
