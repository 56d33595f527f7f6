"""Warns about heartbeats that the leader sends too late. Followers that miss heartbeats hold an
unnecessary election."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta

from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import Counter
from kvorum._common.types import MemberID
from kvorum._member.raft.types import Message, MsgType

lg = get_logger(__name__)


class LateHeartbeatDetector:
    """Monitors when a leader sends heartbeats. There should be one every ``interval`` seconds. As
    in etcd, a heartbeat is late if it is sent more than two intervals after the previous one.
    ``late_counter`` counts late heartbeats."""

    def __init__(self, interval: float, clock: Callable[[], float], late_counter: Counter) -> None:
        self._interval = interval
        self._clock = clock
        self._late_counter = late_counter
        self._last_sent_at: dict[MemberID, float] = {}  # when each member was last sent a heartbeat

    def reset(self) -> None:
        """Forget the previous heartbeats, because the leader has changed. The time since a
        heartbeat of an earlier term must not be counted."""
        self._last_sent_at.clear()

    def observe_messages(self, messages: Sequence[Message]) -> None:
        """Check the heartbeats among messages that are about to be sent."""
        for message in messages:
            if message.type is MsgType.HEARTBEAT:
                self._observe_heartbeat(message.to)

    def _observe_heartbeat(self, member: MemberID) -> None:
        now = self._clock()
        # The first heartbeat to a member is never late.
        previous = self._last_sent_at.get(member, now)
        self._last_sent_at[member] = now
        # With an interval of 100 ms, a heartbeat sent 250 ms after the previous one is 50 ms late.
        exceeded = now - previous - 2 * self._interval
        if exceeded > 0:
            self._late_counter.value += 1
            lg.warn(
                "leader failed to send out heartbeat on time; took too long, leader is overloaded"
                " likely from slow disk",
                to=f"{member:x}",
                heartbeat_interval=timedelta(seconds=self._interval),
                expected_duration=timedelta(seconds=2 * self._interval),
                exceeded_duration=timedelta(seconds=exceeded),
            )
