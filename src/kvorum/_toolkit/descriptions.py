"""How a recipe tells `kvorum._toolkit.survey` what its keys are, because their names prove nothing.

A description is a JSON object in a value that no release reads for its work, and is written with a
request that the recipe sends anyway.

The value is that of a key on the process's lease, or of a queue's fence, which a producer rewrites
only if the description is missing. A lock's value, the process's host and ID, serves as its
description. Barriers and partitions use their values, so each party or worker adds the key
``NAME/LEASE.about``.
"""

from __future__ import annotations

import json
import os
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from kvorum.client.lock_keys import get_host_and_pid

_START: Final = b'{"kvorum": '
_MAX_BYTES: Final = 4096
"""Longer values are not parsed."""
_MAX_NAME_CHARS: Final = 200
_MAX_CAPACITY: Final = 2**63 - 1


class Kind(StrEnum):
    QUEUE = "queue"
    TASK_QUEUES = "task-queues"
    SEMAPHORE = "semaphore"
    READ_WRITE_LOCK = "read-write-lock"
    BARRIER = "barrier"
    PARTITIONS = "partitions"


class Description(NamedTuple):
    kind: Kind
    by: str = ""
    """The process, if the key is on its lease."""
    capacity: int = 0
    """The permits, parties or partitions, or how many tasks a worker runs at once; 0 if unknown."""

    def encode(self) -> bytes:
        by, capacity = self.by[:_MAX_NAME_CHARS], min(self.capacity, _MAX_CAPACITY)
        fields = {"kvorum": self.kind, "by": by, "capacity": capacity}
        return json.dumps({name: value for name, value in fields.items() if value}).encode()

    @classmethod
    def decode(cls, value: bytes) -> Description | None:
        """Return None for any other value, and for a kind that a later release has added."""
        if not value.startswith(_START) or len(value) > _MAX_BYTES:
            return None
        try:
            fields = json.loads(value)
            kind = Kind(fields["kvorum"])
        except (ValueError, RecursionError):
            return None
        by, capacity = fields.get("by", ""), fields.get("capacity", 0)
        if not (type(by) is str and type(capacity) is int and 0 <= capacity <= _MAX_CAPACITY):
            return None
        return cls(kind, by if by.isprintable() else "", capacity)


def describe_process(kind: Kind, capacity: int = 0) -> bytes:
    """Return the value for a key on this process's lease."""
    return _describe_process(kind, capacity, os.getpid())


@lru_cache(maxsize=64)
def _describe_process(kind: Kind, capacity: int, pid: int) -> bytes:
    """``pid`` keeps a fork from using its parent's values."""
    return Description(kind, get_host_and_pid(), capacity).encode()
