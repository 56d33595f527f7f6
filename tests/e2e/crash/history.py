"""What clients did, what they were told, and what the store's own event log says happened."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple


class RequestOutcome(Enum):
    """What the client knows of its request."""

    ACKED = "acknowledged"
    REJECTED = "refused"  # a definite no: it must not have happened
    UNKNOWN = "unknown"  # no answer, or one that leaves it open


class StoreEvent(NamedTuple):
    """One change in the store's log; ``value`` is None for a deletion."""

    revision: int
    key: bytes
    value: bytes | None
    create_revision: int = 0
    version: int = 0
    lease: int = 0


class KeyState(NamedTuple):
    """A live key as the store shows it."""

    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


@dataclass(slots=True)
class WriteOp:
    """One write of one client, which sends the next only when this one has ended.

    ``puts`` hold values that no other operation in the whole run writes, ``deletes`` single keys;
    only this client writes any of them. All of it is one transaction. ``invoked`` and ``returned``
    are ticks of one clock that all clients share.
    """

    client: str
    puts: Mapping[bytes, bytes]
    deletes: tuple[bytes, ...]
    invoked: int
    lease: int = 0
    revokes: int = 0  # the lease that this operation ends
    returned: int = 0
    outcome: RequestOutcome = RequestOutcome.UNKNOWN
    revision: int = 0  # told by the server; 0 if nothing was changed

    def __str__(self) -> str:
        description = f"{dict(self.puts)} delete {list(self.deletes)}"
        if self.revokes:
            description = f"revoke of lease {self.revokes}"
        return f"{self.client}'s {description} ({self.outcome.value}, revision {self.revision})"


@dataclass(slots=True)
class ReadOp:
    """One linearizable read of one key."""

    key: bytes
    invoked: int
    returned: int
    revision: int
    state: KeyState | None


@dataclass(slots=True)
class LeaseGrantOp:
    """One lease that a client asked for."""

    lease: int
    ttl: int
    outcome: RequestOutcome = RequestOutcome.UNKNOWN


@dataclass(slots=True)
class WatchHistory:
    """A watch over [``start``, ``finish``) that its client resumes after every break.

    ``events`` are all that came, over all its streams; the next one is due from ``next_revision``.
    """

    name: str
    start: bytes
    finish: bytes
    next_revision: int
    events: list[StoreEvent] = field(default_factory=list)

    def covers_key(self, key: bytes) -> bool:
        return self.start <= key < self.finish


class HistoryRecorder:
    """The operations of one epoch (from a start of the server to its death), thread-safe."""

    def __init__(self) -> None:
        self.clock = itertools.count(1)
        self.ops: list[WriteOp] = []
        self.reads: list[ReadOp] = []
        self.grants: list[LeaseGrantOp] = []
        self.compacted = 0  # the highest revision an acknowledged compaction named
        self.compact_requested = 0
        self._progress = threading.Condition()
        self._acked = 0
        self._finished = False

    def next_timestamp(self) -> int:
        return next(self.clock)

    def record_ack(self) -> None:
        with self._progress:
            self._acked += 1
            self._progress.notify_all()

    def finish(self) -> None:
        """Nobody need wait for more."""
        with self._progress:
            self._finished = True
            self._progress.notify_all()

    def wait_for_acks(self, count: int, timeout: float) -> bool:
        """Wait until ``count`` operations of this epoch are acknowledged."""
        with self._progress:
            self._progress.wait_for(lambda: self._acked >= count or self._finished, timeout)
            return self._acked >= count

    @property
    def ack_count(self) -> int:
        return self._acked
