"""Who can begin a connection to whom. One direction between two members may be shut by itself.

So it is with firewalls, NAT, certificates and names. A raft message or a database needs one of the
two: it goes over a connection that its receiver has opened, or over one of the sender's. Any other
request needs its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

from kvorum.common.types import MemberID
from sim.world import EventScheduler

REDIAL_INTERVAL_SECONDS: Final = 1.0
"""Seconds between two attempts that fail."""
SLOW_DNS_SECONDS: Final = 1.5
"""Seconds until a name resolves that does so late."""

MemberPair = tuple[MemberID, MemberID]


class DialFault(Enum):
    """What becomes of an attempt."""

    REFUSED = "refuses"
    UNRESPONSIVE = "accepts and never answers"
    SLOW_DNS = "resolves late"


class Firewall:
    """Those that are not open, by who dials whom. ``on_failure`` is told of each attempt to open a
    stream that fails."""

    def __init__(
        self, scheduler: EventScheduler, on_failure: Callable[[MemberID, MemberID], None]
    ) -> None:
        self._scheduler = scheduler
        self._on_failure = on_failure
        self._faults: dict[MemberPair, DialFault] = {}

    def get_fault(self, source: MemberID, target: MemberID) -> DialFault | None:
        """None if the door is open."""
        return self._faults.get((source, target))

    def can_dial(self, source: MemberID, target: MemberID) -> bool:
        """Whether a connection can be had in the end."""
        return self.get_fault(source, target) in (None, DialFault.SLOW_DNS)

    def set_fault(self, pairs: Iterable[MemberPair], fault: DialFault) -> None:
        for pair in pairs:
            is_new = pair not in self._faults
            self._faults[pair] = fault
            if is_new:
                self._simulate_redial(pair)

    def clear_faults(self, pairs: Iterable[MemberPair] | None = None) -> None:
        """Some, or all."""
        for pair in list(self._faults) if pairs is None else pairs:
            self._faults.pop(pair, None)

    def _simulate_redial(self, pair: MemberPair) -> None:
        if pair not in self._faults:
            return
        if not self.can_dial(*pair):
            self._on_failure(*pair)
        self._scheduler.call_later(REDIAL_INTERVAL_SECONDS, self._simulate_redial, pair)
