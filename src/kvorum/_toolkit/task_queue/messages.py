"""What a publisher can send, and the keys that it writes for that."""

from __future__ import annotations

from secrets import token_hex
from typing import Final, NamedTuple

from kvorum._toolkit.large_values import is_large
from kvorum._toolkit.last_reserve import choose_urgent_level
from kvorum._toolkit.layouts.task_queues import BROADCASTS, SPLIT_SUFFIX
from kvorum._toolkit.space import Level
from kvorum._toolkit.task_queue.tickets import MAX_PRIORITY, Ticket
from kvorum.client import Client

BROADCAST_TTL: Final = 60
"""In seconds. Listeners get a broadcast from their watches, so it need not stay."""
_MAX_EXEMPT_BYTES: Final = 4096
"""Commands and replies up to this size ignore the limits on space, so that an operator can still
ping, revoke and shut down."""


class Message(NamedTuple):
    """For one consumer of a queue."""

    queue: str
    body: bytes
    priority: int = 0
    """From 0 to `MAX_PRIORITY`, which comes first."""
    eta: int = 0

    def make_ticket(self, microseconds: int) -> Ticket:
        id = f"{MAX_PRIORITY - self.priority:02x}{microseconds:014x}{token_hex(6)}"
        queue = self.queue + SPLIT_SUFFIX if is_large(self.body) else self.queue
        return Ticket(queue, id, len(self.body), self.eta)


class Broadcast(NamedTuple):
    """For all who are listening to a topic at the moment."""

    topic: str
    subject: str
    body: bytes
    is_control: bool = False
    """Whether it is a command to workers, or a reply."""

    def choose_level(self, db: Client, usual: Level | None) -> Level | None:
        if not self.is_control:
            return usual
        size = len(self.body)
        return None if size <= _MAX_EXEMPT_BYTES else choose_urgent_level(db, size)

    def make_key(self) -> str:
        if not is_large(self.body):
            return f"{BROADCASTS}{self.topic}/{self.subject}"
        # A key of its own, because the next write to a key deletes the parts of the previous one.
        return f"{BROADCASTS}{self.topic}{SPLIT_SUFFIX}/{self.subject}/{token_hex(8)}"
