"""What a consumer holds, and what it still has to write about it. No I/O.

A consumer holds a message from its delivery until it is settled, whatever happens to the claim in
between. So it recognizes a message that it claims a second time, and never delivers two copies.
"""

from __future__ import annotations

from asyncio import Event
from collections import OrderedDict
from enum import Enum, auto
from math import inf
from time import monotonic
from typing import Final, NamedTuple

from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client import Key, Lease, Put

_ROUND_SECONDS: Final = 5.0
"""How long a message may take to be offered to every consumer in a line."""


class Outcome(Enum):
    DONE = auto()
    """Delete the message."""
    NOT_STARTED = auto()
    """Put it back as it was."""
    INTERRUPTED = auto()
    """Put it back, with a delay if that has happened before."""
    DIED = auto()
    """Like `INTERRUPTED`, but the process that ran it has died, so a recorded start counts."""
    SET_ASIDE = auto()
    """Keep it out of its queue, until somebody retries or deletes it."""
    PASSED_ON = auto()
    """Put it back for the next consumer in line, because this one cannot handle it."""
    POSTPONED = auto()
    """Put it back with a delay. This replaces `PASSED_ON` once it has gone around the line."""


class Claim(NamedTuple):
    key: Key
    revision: int
    """When the key was written. A later claim of the same message can have the same key."""
    lease: Lease


class HeldMessage:
    """One delivery of a message. Other threads may read ``ticket``, ``deaths`` and `may_start`."""

    def __init__(self, ticket: Ticket, claim: Claim) -> None:
        self.ticket = ticket
        self.claim = claim
        """The latest one. If its lease has ended, another consumer may have the message."""
        self.outcome: Outcome | None = None
        self.is_finished_elsewhere = False
        self.deaths = 0
        """How many recorded starts had ended in a death when it was claimed."""
        self.has_recorded_start = False

    @property
    def may_start(self) -> bool:
        """Whether it is certain that no other consumer has taken over."""
        return self.claim.lease.held and not self.is_finished_elsewhere

    def put_back(self) -> Put:
        if self.outcome is Outcome.PASSED_ON:
            return self.ticket.pass_on()
        if self.outcome is Outcome.POSTPONED:
            return self.ticket.postpone()
        if self.outcome is Outcome.SET_ASIDE:
            return self.ticket.set_aside()
        return self.ticket.put_back(is_interrupted=self.outcome is not Outcome.NOT_STARTED)


class Holdings:
    def __init__(self) -> None:
        self.unsettled: dict[str, HeldMessage] = {}
        """By the ticket's ID."""
        self.to_delete: dict[str, HeldMessage] = {}
        """By the ticket's ID, until the store has confirmed the deletion."""
        self.to_put_back: list[HeldMessage] = []
        self.has_deletions, self.has_changed, self._has_room = Event(), Event(), Event()
        self._limit = inf
        self._passed_on: OrderedDict[str, float] = OrderedDict()
        """When, by the ticket's ID."""

    @property
    def room(self) -> float:
        """How many more messages the consumer may hold."""
        return self._limit - len(self.unsettled)

    def set_limit(self, limit: float) -> None:
        self._limit = limit
        self._has_room.set()

    async def wait_for_room(self) -> None:
        while self.room <= 0:
            self._has_room.clear()
            await self._has_room.wait()

    def find(self, ticket: Ticket) -> HeldMessage | None:
        """Return the earlier delivery that a new claim of this ticket may belong to."""
        return self.unsettled.get(ticket.id) or self.to_delete.get(ticket.id)

    def add(self, ticket: Ticket, claim: Claim, earlier: HeldMessage | None) -> HeldMessage | None:
        """Record a claim, and return the message if it must be delivered. ``earlier`` is what
        `find` has returned before the request, because it may have been finished since."""
        if earlier is not None and earlier.outcome in (None, Outcome.DONE):
            self.renew(earlier, claim)
            return None
        message = self.unsettled[ticket.id] = HeldMessage(ticket, claim)
        return message

    def renew(self, message: HeldMessage, claim: Claim) -> None:
        message.claim = claim
        if message.outcome is Outcome.DONE:  # its deletion may have missed this claim
            self._delete(message)

    def settle(self, message: HeldMessage, outcome: Outcome) -> None:
        """Only the first outcome counts."""
        if message.outcome is not None:
            return
        del self.unsettled[message.ticket.id]
        if outcome is Outcome.PASSED_ON and self._has_gone_around(message.ticket):
            outcome = Outcome.POSTPONED
        message.outcome = Outcome.DONE if message.is_finished_elsewhere else outcome
        if message.outcome is Outcome.DONE:
            self._delete(message)
        else:
            self.to_put_back.append(message)
            self.has_changed.set()
        self._has_room.set()

    def _has_gone_around(self, ticket: Ticket) -> bool:
        """Return whether this consumer has only just passed it on. If not, remember it."""
        now, passed_on = monotonic(), self._passed_on
        while passed_on and next(iter(passed_on.values())) < now - _ROUND_SECONDS:
            passed_on.popitem(last=False)
        if passed_on.pop(ticket.id, None) is not None:
            return True
        passed_on[ticket.id] = now
        return False

    def _delete(self, message: HeldMessage) -> None:
        self.to_delete[message.ticket.id] = message
        self.has_deletions.set()

    def confirm_deletion(self, message: HeldMessage, deleted: Claim) -> None:
        if message.claim is deleted and self.to_delete.get(message.ticket.id) is message:
            del self.to_delete[message.ticket.id]
