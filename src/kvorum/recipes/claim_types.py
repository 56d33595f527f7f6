"""Claims on permits, locks, partitions and jobs, for both the async and the blocking recipes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Generic

from kvorum._toolkit.layouts.job_queue import Position
from kvorum._toolkit.lowlevel import V_co, lend
from kvorum.client import Entry, Lease


@dataclass(frozen=True, slots=True)
class Claim:
    """A permit, lock, partition or job that this process holds, with its lease.

    A process that was frozen may lose its claim without noticing, and continue. To prevent late
    writes, pass ``when=claim`` to `commit`, or have other stores reject a ``claim.token``
    that is lower than one they have already seen.
    """

    _lease: Lease
    entry: Entry[Any]
    """The entry that represents the claim. It does not change while the claim is held."""

    @property
    def lease(self) -> Lease:
        """The claim's lease. Keys written with ``lease=claim.lease`` are deleted when the claim is
        released or lost."""
        return lend(self._lease)

    @property
    def held(self) -> bool:
        """Whether the claim is guaranteed to still be held. The client checks its own clock, and
        treats the lease as expired no later than the server does."""
        return self._lease.held

    def heartbeat(self, timeout: float) -> None:
        """Report progress, and give up the claim unless this is called again within `timeout`
        seconds. Without this, a process that hangs keeps its claim. See `Lease.heartbeat`."""
        self._lease.heartbeat(timeout)

    @property
    def token(self) -> int:
        """A fencing token: a number that grows with each new holder."""
        return self.entry.mod_revision


@dataclass(frozen=True, slots=True)
class Partition(Claim):
    """A partition that this worker is responsible for."""

    number: int
    """The number of the partition, from 0 to ``count - 1``."""
    _current: Mapping[int, Partition] = field(repr=False, compare=False)
    """The worker's partitions. One that returns to the worker is a new object."""

    @property
    def held(self) -> bool:
        """Whether the partition is guaranteed to still belong to this worker: it has neither been
        released nor lost."""
        return self._lease.held and self._current.get(self.number) is self


class Job(Claim, Generic[V_co]):
    """A job that this worker is doing."""

    __slots__ = ()

    @property
    def value(self) -> V_co:
        """The job: bytes, or an object if the client is `typed`."""
        value: V_co = self.entry.value
        return value

    @property
    def text(self) -> str:
        """The job as text."""
        return self.entry.text

    def json(self) -> Any:
        """Parse the job as JSON. Raises ValueError if it is not valid JSON."""
        return self.entry.json()

    @property
    def id(self) -> str:
        """Identifies the job in all of its attempts, so it can serve as an idempotency key."""
        return Position.parse(self.entry).id

    @property
    def attempt(self) -> int:
        """1 for the first worker that takes the job, and one more for each worker after that."""
        return Position.parse(self.entry).attempts
