"""Decides when the leases of a store on one machine end. No I/O.

A holder sleeps with the machine, so a lease that is renewed counts only the time awake, as its
holder does. It must never end before the holder's own deadline. All other leases, such as those of
keys with ``ttl=``, also count sleep. Both kinds count the time for which the store is stopped.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from kvorum._common.types import LeaseID
from kvorum._member.lease.expiry_queue import LeaseDeadlineQueue

_MIN_JUMP_SECONDS: Final = 0.5
"""If the clocks drift apart by this much, the machine has slept, or its time was set."""


class Clocks(NamedTuple):
    """One moment, in seconds."""

    awake: float
    """Stands still while the machine sleeps."""
    boot: float
    """Continues while the machine sleeps."""
    wall: float
    """Also continues across a reboot, but can be set."""

    def add(self, seconds: float) -> Clocks:
        return Clocks(self.awake + seconds, self.boot + seconds, self.wall + seconds)

    def since(self, earlier: Clocks) -> Clocks:
        return Clocks(
            self.awake - earlier.awake, self.boot - earlier.boot, self.wall - earlier.wall
        )

    def has_jumped_since(self, earlier: Clocks) -> bool:
        elapsed = self.since(earlier)
        return max(elapsed) - min(elapsed) >= _MIN_JUMP_SECONDS


class Deadline(NamedTuple):
    """When a lease ends, unless the clocks jump."""

    lease: LeaseID
    is_renewed: bool
    at: Clocks

    def get_seconds_left(self, now: Clocks, *, is_same_boot: bool) -> float:
        left = self.at.since(now)
        seconds = _choose_clock(left, is_same_boot, is_renewed=self.is_renewed)
        assert not self.is_renewed or seconds >= left.awake, "it would end before its holder knows"
        return seconds


def _choose_clock(left: Clocks, is_same_boot: bool, *, is_renewed: bool) -> float:
    if is_same_boot:
        return left.awake if is_renewed else left.boot
    # The holder may be alive on a system that does not identify its boots, so both must agree.
    return max(left.awake, left.wall) if is_renewed else left.wall


class LeaseDeadlines:
    """The deadlines of a running store. The lessor ends the leases that are renewed, because its
    clock is theirs."""

    def __init__(self) -> None:
        self._renewed: dict[LeaseID, float] = {}
        """By `Clocks.awake`."""
        self._unrenewed = LeaseDeadlineQueue()
        """By `Clocks.boot`."""

    def set(self, lease: LeaseID, seconds: float, now: Clocks, *, is_renewed: bool) -> Deadline:
        """Give a lease this much time."""
        self.forget(lease)
        if is_renewed := is_renewed and seconds > 0:
            self._renewed[lease] = now.awake + seconds
        else:
            self._unrenewed.set(lease, now.boot + seconds)
        return Deadline(lease, is_renewed, now.add(seconds))

    def get(self, lease: LeaseID, now: Clocks) -> Deadline | None:
        if (at := self._renewed.get(lease)) is not None:
            return Deadline(lease, True, now.add(at - now.awake))
        if (at := self._unrenewed.get(lease)) is not None:
            return Deadline(lease, False, now.add(at - now.boot))
        return None

    def get_earliest(self) -> float:
        """Return a time on `Clocks.boot` before which `pop_ended` has no results."""
        return self._unrenewed.get_earliest()

    def pop_ended(self, now: Clocks) -> list[LeaseID]:
        ended = list(iter(partial(self._unrenewed.pop_due, now.boot), None))
        assert self._renewed.keys().isdisjoint(ended), "it would end before its holder knows"
        return ended

    def forget(self, lease: LeaseID) -> None:
        self._renewed.pop(lease, None)
        self._unrenewed.discard(lease)

    def keep_only(self, leases: Iterable[LeaseID], now: Clocks) -> list[Deadline]:
        """Forget all other leases, and return the deadlines of these."""
        kept = [deadline for lease in leases if (deadline := self.get(lease, now))]
        self._renewed = {one.lease: one.at.awake for one in kept if one.is_renewed}
        self._unrenewed.reset({one.lease: one.at.boot for one in kept if not one.is_renewed})
        return kept
