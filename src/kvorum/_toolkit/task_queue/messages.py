"""What a publisher can send, and the keys that it writes for that."""

from __future__ import annotations

from secrets import token_hex
from typing import Final, NamedTuple

from kvorum._toolkit.large_values import is_large
from kvorum._toolkit.task_queue.tickets import MAX_PRIORITY, SPLIT_SUFFIX, Ticket

BROADCAST_TTL: Final = 60
"""In seconds. Listeners get a broadcast from their watches, so it need not stay."""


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

    def make_key(self) -> str:
        if not is_large(self.body):
            return f"broadcasts/{self.topic}/{self.subject}"
        # A key of its own, because the next write to a key deletes the parts of the previous one.
        return f"broadcasts/{self.topic}{SPLIT_SUFFIX}/{self.subject}/{token_hex(8)}"


def list_broadcast_prefixes(topic: str, subject: str) -> list[str]:
    """Return what to watch for the broadcasts whose subjects start with ``subject``."""
    return [f"broadcasts/{topic}/{subject}", f"broadcasts/{topic}{SPLIT_SUFFIX}/{subject}"]
