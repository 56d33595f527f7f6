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


class SeatChange(NamedTuple):
    verb: Literal["add", "promote", "remove", "transfer leadership to"]
    address: str
    id: int
    reason: str


def next_change(
    seats: Sequence[Seat], spares: Sequence[str], *, leader: int, members: int, patience: float
) -> SeatChange | None:
    """Return what the leader should do now. ``spares`` are the addresses of running copies without
    a member, and ``patience`` is ``replace_after`` in seconds."""
    for seat in seats:
        if seat.is_lost:
            return SeatChange("remove", seat.address, seat.id, "its data is lost")
    for seat in seats:
        if seat.learner and (seat.leaves or seat.away >= LEARNER_PATIENCE):
            return SeatChange("remove", seat.address, seat.id, "it stopped while it was joining")
        if seat.learner:
            return SeatChange("promote", seat.address, seat.id, "it has copied all data")
    spares = sorted(set(spares) - {seat.address for seat in seats})
    leaving = [seat for seat in seats if seat.leaves]
    staying = [seat for seat in seats if not seat.leaves]
    is_overfull = len(seats) > members
    if not spares and not is_overfull:
        return None  # without a successor, a member that may return is better than none
    # A voter that is down goes first, because the majority is counted from all voters.
    longest = max(seats, key=lambda seat: seat.away)
    is_overdue = longest.away >= (min(patience, HURRIED_PATIENCE) if leaving else patience)
    # Fill the seat of the previous one first. Otherwise, one spare could cost several members.
    if is_overdue and len(seats) >= members:
        return SeatChange("remove", longest.address, longest.id, AWAY)
    if is_overfull and leaving:
        heir = next((seat for seat in staying if not seat.away), None)
        if leaving[0].id == leader and heir is not None:
            return SeatChange("transfer leadership to", heir.address, heir.id, "this copy exits")
        return SeatChange("remove", leaving[0].address, leaving[0].id, "its program exits")
    if spares and len(staying) < members:
        return SeatChange("add", spares[0], 0, "the cluster needs another member")
    return None
