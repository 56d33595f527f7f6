"""Decides which copies are members. No I/O.

Only the leader's copy acts on these decisions, one change at a time, so a copy that is cut off from
the majority cannot remove anybody. The cluster itself rejects changes that would cost it its
quorum.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

LEARNER_PATIENCE: Final = 10.0
"""How long a learner's copy may be silent, in seconds. It blocks all other replacements."""
HURRIED_PATIENCE: Final = 3.0
"""How long a voter may be silent while another one is about to stop, in seconds."""
AWAY: Final = "it has been away too long"


class Seat(NamedTuple):
    """A member, as the leader's copy sees it."""

    id: int
    address: str
    learner: bool = False
    away: float = 0.0
    """How long it has not been working, in seconds; 0 if it works."""
    is_lost: bool = False
    """Whether the copy at its address says that it has no member."""
    leaves: bool = False


class Request(NamedTuple):
    """What a running copy, with or without a member, has passed to `kvorum.embed.join`."""

    address: str
    members: int
    listed: Sequence[str] = ()
    """The addresses in its list; empty if they are unknown."""
    leaves: bool = False


class SeatChange(NamedTuple):
    verb: Literal["add", "promote", "remove", "transfer leadership to"]
    address: str
    id: int
    reason: str


def target_size(seats: Sequence[Seat], requests: Sequence[Request]) -> int:
    """Return how many members the cluster should have now. During a deployment, copies ask for
    different numbers. The largest counts as soon as enough copies are running for it, because an
    even number of members survives no more failures than one fewer."""
    staying = [one for one in requests if not one.leaves]
    wanted = max(one.members for one in staying or requests)
    size = len(seats)
    if size >= wanted:
        return wanted
    if size % 2 == 0:  # return to the size before a failure, or finish a handover
        size += 1 if all(one.members > size for one in requests) else -1
    if any(seat.away and not seat.learner for seat in seats):
        return size  # the cluster would refuse to grow, so that member must be replaced first
    available = {one.address for one in staying} | {one.address for one in seats if not one.leaves}
    return max(size, min(wanted, (len(available) - 1) | 1))


def next_change(
    seats: Sequence[Seat], requests: Sequence[Request], *, leader: int, patience: float
) -> SeatChange | None:
    """Return what the leader should do now. ``requests`` come from all running copies, including
    the leader's, and ``patience`` is ``replace_after`` in seconds."""
    for seat in seats:
        if seat.is_lost:
            return SeatChange("remove", seat.address, seat.id, "its data is lost")
    for seat in seats:
        if seat.learner and (seat.leaves or seat.away >= LEARNER_PATIENCE):
            return SeatChange("remove", seat.address, seat.id, "it stopped while it was joining")
        if seat.learner:
            return SeatChange("promote", seat.address, seat.id, "it has copied all data")
    members = target_size(seats, requests)
    spares = sorted(
        {one.address for one in requests if not one.leaves} - {s.address for s in seats}
    )
    # Copies that ask for a smaller cluster no longer list the ones that are meant to go.
    lists = [one.listed for one in requests if one.listed and one.members < len(seats)]
    unlisted = [seat for seat in seats if any(seat.address not in listed for listed in lists)]
    is_leaving = any(seat.leaves for seat in seats)
    if any(seat.away or seat.leaves for seat in unlisted):
        return _shrink(seats, unlisted, unlisted, leader)
    if len(seats) > members:
        is_restarting = any(seat.leaves or 0 < seat.away < patience for seat in seats)
        if unlisted and is_restarting and len(seats) % 2:
            return None  # that member is meant to stay, so the others go when it is back
        return _shrink(seats, seats, unlisted, leader)
    if not spares:
        return None  # without a successor, a member that may return is better than none
    # A voter that is down goes first, because the majority is counted from all voters.
    longest = max(seats, key=lambda seat: seat.away)
    is_overdue = longest.away >= (min(patience, HURRIED_PATIENCE) if is_leaving else patience)
    # Fill the seat of the previous one first. Otherwise, one spare could cost several members.
    if is_overdue and len(seats) >= members:
        return SeatChange("remove", longest.address, longest.id, AWAY)
    if sum(not seat.leaves for seat in seats) < members:
        return SeatChange("add", spares[0], 0, "the cluster needs another member")
    return None


def _shrink(
    seats: Sequence[Seat], candidates: Sequence[Seat], unlisted: Sequence[Seat], leader: int
) -> SeatChange | None:
    """Return the next step to remove one of the candidates; None while it is too early to tell
    whether one of them is down."""
    seat = max(
        candidates,
        key=lambda one: (one.away, one.leaves, one in unlisted, one.id != leader, one.address),
    )
    if seat.away:
        is_down = seat.away >= HURRIED_PATIENCE
        return SeatChange("remove", seat.address, seat.id, AWAY) if is_down else None
    reason = "its program exits" if seat.leaves else "members= is lower than before"
    heirs = [one for one in seats if one is not seat and not one.away and not one.leaves]
    if seat.id == leader and heirs:
        heir = min(heirs, key=lambda one: one in unlisted)
        return SeatChange("transfer leadership to", heir.address, heir.id, "this member must go")
    return SeatChange("remove", seat.address, seat.id, reason)
