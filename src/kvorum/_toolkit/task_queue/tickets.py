"""The names of the keys that stand for a message, and where a ticket goes when it is put back."""

from __future__ import annotations

import random
import time
from typing import Final, NamedTuple

from kvorum._toolkit.large_values import delete_parts
from kvorum._toolkit.layouts.task_queues import ASIDE, BODIES, DELAYED, QUEUES, SPLIT_SUFFIX, STARTS
from kvorum.client import Delete, Put
from kvorum.client.backoff import get_retry_delay

MAX_PRIORITY: Final = 255
FRESH_SUFFIX: Final = ".0.0"
"""Ends the key of a ticket that has no ETA, and was never interrupted."""
SENT_DIGITS: Final = slice(2, 16)
"""The part of a ticket's ID after the priority: its sender's time in microseconds."""
STORED_TASKS: Final = "the store of tasks and results"
"""How errors refer to all of the keys."""

_SUSPECT_INTERRUPTIONS: Final = 2
_MAX_DELAY_SECONDS: Final = 30
"""After an interruption. A message that kills ten consumers is set aside within minutes."""
_MIN_POSTPONE_SECONDS: Final = 1
_MAX_POSTPONE_SECONDS: Final = 300
"""Short enough that a message soon finds a consumer that can handle it, if there is one."""


class Ticket(NamedTuple):
    """Stands for a message in keys, which sort by priority and age."""

    queue: str
    """It contains no slash."""
    id: str
    size: int
    eta: int
    """When a consumer is going to start it, in seconds since 1970; 0 if at once. If negative, when
    it was first postponed: consumers that are already deployed would fail on another field."""
    interruptions: int = 0

    @classmethod
    def parse(cls, key: str) -> Ticket:
        queue, name = key.split("/")[-2:]
        id, *numbers = name.split(".")
        return cls(queue, id, *map(int, numbers))

    def __str__(self) -> str:
        return f"{self.queue}/{self.id}.{self.size}.{self.eta}.{self.interruptions}"

    @property
    def body_key(self) -> str:
        return f"{BODIES}{self.id}.{self.size}"

    @property
    def starts_key(self) -> str:
        return f"{STARTS}{self.id}"

    @property
    def is_suspect(self) -> bool:
        """Whether its starts are recorded, because it may be what kills its consumers."""
        return self.interruptions >= _SUSPECT_INTERRUPTIONS

    @property
    def waiting_prefix(self) -> str:
        """What its key starts with while it is in the queue, whatever has happened to it."""
        return f"{QUEUES}{self.queue}/{self.id}."

    @property
    def base_queue(self) -> str:
        """The queue that the message was sent to, whether or not it is split."""
        return self.queue.removesuffix(SPLIT_SUFFIX)

    @property
    def sent(self) -> float:
        """In seconds since 1970."""
        return int(self.id[SENT_DIGITS], 16) / 1e6

    @property
    def is_postponed(self) -> bool:
        return self.eta < 0

    def delete_body(self) -> list[Delete]:
        """Delete all that belongs to the message, except the ticket. That takes up to three ops."""
        ops = [Delete(self.body_key)]
        if self.queue.endswith(SPLIT_SUFFIX):
            ops.append(delete_parts(self.body_key))
        if self.is_suspect:
            ops.append(Delete(self.starts_key))
        return ops

    def get_postponed_seconds(self, now: float) -> float:
        """Return the time since it was first postponed, or 0 if it never was."""
        return now + self.eta if self.is_postponed else 0

    def enqueue(self) -> Put:
        return Put(f"{QUEUES}{self}", "")

    def set_aside(self) -> Put:
        return Put(f"{ASIDE}{self}", "")

    def put_back(self, *, is_interrupted: bool) -> Put:
        """Only the first interruption is retried at once. The delays are random, so a message that
        kills its workers soon loses the company of those that were prefetched with it."""
        if not is_interrupted or self.eta > time.time():
            return self.enqueue()
        ticket = self._replace(interruptions=self.interruptions + 1)
        if not self.interruptions:
            return ticket.enqueue()
        seconds = min(get_retry_delay(1, self.interruptions), _MAX_DELAY_SECONDS)
        return ticket._delay_until(time.time() + _vary(seconds))

    def postpone(self) -> Put:
        """Wait until it is due, and after that for as long as it has been postponed so far."""
        now = time.time()
        if self.eta > now:
            return self._delay_until(self.eta)
        waited = self.get_postponed_seconds(now)
        seconds = min(max(waited, _MIN_POSTPONE_SECONDS), _MAX_POSTPONE_SECONDS)
        return self._mark_postponed(now)._delay_until(now + _vary(seconds))

    def pass_on(self) -> Put:
        """Like `postpone`, but offer it to the next consumer at once."""
        return self._mark_postponed(time.time()).enqueue()

    def _mark_postponed(self, now: float) -> Ticket:
        return self._replace(eta=-int(now)) if 0 <= self.eta <= now else self

    def _delay_until(self, due: float) -> Put:
        return Put(f"{DELAYED}{due:016.3f}/{self}", "")


def _vary(seconds: float) -> float:
    return seconds * random.uniform(0.5, 1.5)


def get_due_time(delayed_key: str) -> float:
    return float(delayed_key.split("/")[2])


def get_base_queue(waiting_key: str) -> str:
    return waiting_key.split("/")[1].removesuffix(SPLIT_SUFFIX)
