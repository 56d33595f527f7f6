"""Data types for recording client requests, their outcomes, and the events in the store's log."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple


class RequestOutcome(Enum):
    """The outcome of a request, as seen by the client."""

    ACKED = "acknowledged"
    REJECTED = "rejected"  # the server guarantees that the request was not applied
    UNKNOWN = "unknown"  # the client got an ambiguous error or no response


class StoreEvent(NamedTuple):
    """One change in the store's log; ``value`` is None for a deletion."""

    revision: int
    key: bytes
    value: bytes | None
    create_revision: int = 0
    version: int = 0
    lease: int = 0


class KeyState(NamedTuple):
    """The value and metadata of an existing key."""

    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


@dataclass(slots=True)
class WriteOp:
    """One atomic write. Each client has at most one write in flight.

    Each value in ``puts`` is used only once in the entire run. ``deletes`` lists individual keys
    rather than ranges. No other client writes to the keys in either field. ``invoked`` and
    ``returned`` are timestamps from a logical clock shared by all clients.
    """

    client: str
    puts: Mapping[bytes, bytes]
    deletes: tuple[bytes, ...]
    invoked: int
    lease: int = 0
    revokes: int = 0  # the ID of the lease that this operation revokes
    returned: int = 0
    outcome: RequestOutcome = RequestOutcome.UNKNOWN
    revision: int = 0  # the revision in the response, or 0 if the write changed nothing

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
    """A client's request to grant a lease."""

    lease: int
    ttl: int
    outcome: RequestOutcome = RequestOutcome.UNKNOWN


@dataclass(slots=True)
class WatchHistory:
    """A watch on [``start``, ``range_end``) that is resumed after every disconnect.

    ``events`` holds the events from all of its streams. The next stream starts at
    ``next_revision``.
    """

    name: str
    start: bytes
    range_end: bytes
    next_revision: int
    events: list[StoreEvent] = field(default_factory=list)

    def covers_key(self, key: bytes) -> bool:
        return self.start <= key < self.range_end


class HistoryRecorder:
    """Records the operations in one epoch, which is the period between starting a server and
    crashing it. This class is thread-safe."""

    def __init__(self) -> None:
        self.clock = itertools.count(1)
        self.ops: list[WriteOp] = []
        self.reads: list[ReadOp] = []
        self.grants: list[LeaseGrantOp] = []
        self.compacted = 0  # the revision of the last acknowledged compaction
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
        """Mark the epoch as finished, and wake all threads that are waiting for acknowledgments."""
        with self._progress:
            self._finished = True
            self._progress.notify_all()

    def wait_for_acks(self, count: int, timeout: float) -> bool:
        """Wait until ``count`` operations have been acknowledged in this epoch. Return False if the
        wait times out or the epoch ends first."""
        with self._progress:
            self._progress.wait_for(lambda: self._acked >= count or self._finished, timeout)
            return self._acked >= count

    @property
    def ack_count(self) -> int:
        return self._acked
