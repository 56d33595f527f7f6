"""The names of the keys that stand for a message."""

from __future__ import annotations

import random
import time
from typing import Final, NamedTuple

from kvorum.client import (
    Put,
)
from kvorum.client.backoff import get_retry_delay

MAX_PRIORITY: Final = 255
MAX_MOVES: Final = 60
"""Messages per transaction. Each takes two of the 128 operations that etcd allows by default."""


class Ticket(NamedTuple):
    """Stands for a message in keys, which sort by priority and age."""

    queue: str
    """It contains no slash."""
    id: str
    size: int
    eta: int
    """When a consumer is going to start it, in seconds since 1970; 0 if at once."""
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
        return f"bodies/{self.id}.{self.size}"

    def put_back(self, *, is_interrupted: bool) -> Put:
        """Only the first interruption is retried at once. The delays are random, so a message that
        kills its workers soon loses the company of those that were prefetched with it."""
        if not is_interrupted or self.eta > time.time():
            return Put(f"queues/{self}", "")
        ticket = self._replace(interruptions=self.interruptions + 1)
        if not self.interruptions:
            return Put(f"queues/{ticket}", "")
        due = time.time() + get_retry_delay(1, self.interruptions) * random.uniform(0.5, 1.5)
        return Put(f"state/delayed/{due:016.3f}/{ticket}", "")


class Claim(NamedTuple):
    lease: int
    ticket: Ticket

    @property
    def key(self) -> str:
        return f"claims/{self.lease:x}/{self.ticket}"
