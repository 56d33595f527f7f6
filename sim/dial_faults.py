"""Controls whether one member can open a connection to another. Each direction can be blocked
independently.

This models problems with firewalls, NAT, certificates and DNS. Raft messages and snapshots can use
a connection opened by either side. All other requests need a connection opened by the sender.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

from kvorum._common.types import MemberID
from sim.scheduler import EventScheduler

REDIAL_INTERVAL_SECONDS: Final = 1.0
"""Delay between failed connection attempts."""
SLOW_DNS_SECONDS: Final = 1.5
"""Duration of a slow DNS lookup."""

MemberPair = tuple[MemberID, MemberID]


class DialFault(Enum):
    """The ways in which a connection attempt can fail or be delayed."""

    REFUSED = "connection refused"
    UNRESPONSIVE = "no response"
    SLOW_DNS = "slow DNS"


class Firewall:
    """Tracks the dial fault, if any, for each (source, target) pair. Calls ``on_failure`` whenever
    an attempt to open a stream fails."""

    def __init__(
        self, scheduler: EventScheduler, on_failure: Callable[[MemberID, MemberID], None]
    ) -> None:
        self._scheduler = scheduler
        self._on_failure = on_failure
        self._faults: dict[MemberPair, DialFault] = {}

    def get_fault(self, source: MemberID, target: MemberID) -> DialFault | None:
        """Return the fault for this direction, or None if dialing works normally."""
        return self._faults.get((source, target))

    def can_dial(self, source: MemberID, target: MemberID) -> bool:
        """Return whether ``source`` can connect to ``target``, possibly after a delay."""
        return self.get_fault(source, target) in (None, DialFault.SLOW_DNS)

    def set_fault(self, pairs: Iterable[MemberPair], fault: DialFault) -> None:
        for pair in pairs:
            is_new = pair not in self._faults
            self._faults[pair] = fault
            if is_new:
                self._simulate_redial(pair)

    def clear_faults(self, pairs: Iterable[MemberPair] | None = None) -> None:
        """Clear the faults for the given pairs, or for all pairs by default."""
        for pair in list(self._faults) if pairs is None else pairs:
            self._faults.pop(pair, None)

    def _simulate_redial(self, pair: MemberPair) -> None:
        if pair not in self._faults:
            return
        if not self.can_dial(*pair):
            self._on_failure(*pair)
        self._scheduler.call_later(REDIAL_INTERVAL_SECONDS, self._simulate_redial, pair)
