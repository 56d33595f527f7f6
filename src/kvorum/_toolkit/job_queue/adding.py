"""Adds jobs to a queue, exactly once."""

from __future__ import annotations

from os import urandom
from typing import Final

from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.job_queue.hints import Hints
from kvorum._toolkit.job_queue.requests import get_bounds, read
from kvorum._toolkit.layouts.job_queue import Position, QueueKeys
from kvorum._toolkit.once import Fence, Once
from kvorum._toolkit.recent_state import RecentState
from kvorum.client import AccessDenied, Delete, Get, InvalidRequest, Put, TxnGuard
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.txn_ops import IsEmpty

_FENCE_SECONDS: Final = 3600
_FENCE_VALUE: Final = Description(Kind.QUEUE).encode()
_MAX_REQUEST_BYTES: Final = 3 << 19
"""The default of --max-request-bytes."""
_KEYS_PER_MOVE: Final = 7
_MAX_KEY_SUFFIX_BYTES: Final = 140
"""What a key needs in a request, besides the queue's name."""


class Producer:
    def __init__(self, keys: QueueKeys, hints: Hints) -> None:
        self.keys, self.hints = keys, hints
        self.fence = Fence(keys.fence, _FENCE_VALUE, _FENCE_SECONDS)
        self.recent_revision = RecentState[int]()

    def encode_job(self, view: SessionWithOptions, value: object) -> bytes:
        """Refuse a job that would not fit into the request that delays it."""
        name = view.namespace.to_server_key(self.keys.name)
        limit = _MAX_REQUEST_BYTES - _KEYS_PER_MOVE * (len(name) + _MAX_KEY_SUFFIX_BYTES)
        if len(job := view.encode_value(value)) > limit:
            raise InvalidRequest(
                f"a job of {len(job):,} bytes is too large: the limit is {limit:,}. Store the data"
                " elsewhere, and add a job that refers to it"
            )
        return job

    def fetch_revision(self, view: SessionWithOptions) -> Plan[int]:
        state = yield from read(view, self.keys, Get(self.keys.fence))
        # Earlier releases write a fence that never expires.
        if self.fence.is_missing(next((one for one in state.found.values() if one.lease), None)):
            yield from self.fence.create(view)
        return state.revision

    def prepare_requeue(self, view: SessionWithOptions, id: str) -> Plan[Once | None]:
        """Return the transaction that moves a failed job to the end, or None if there is none."""
        key = self.keys.failed.prefix + id
        state = yield from read(view, self.keys, Get(key))
        for job in self.keys.failed.select(state.found.values()):
            yield from self.hints.room.admit_rewrite(view, len(job.raw))
            position = Position("", id, 0, was_interrupted=False).format_at(state.revision)
            put = Put(self.keys.jobs.make_key(position), job.raw)
            return Once(self.fence, Delete(key), put, when=[job], witness=put)
        return None


class Addition:
    """The jobs of one transaction."""

    def __init__(self, producer: Producer, values: list[bytes]) -> None:
        self._producer, self._keys, self._values = producer, producer.keys, values
        self._once: Once | None = None
        self._ids: list[str] = []
        self._is_guess = False
        """Whether the IDs have a revision that may be out of date."""

    def commit(self, view: SessionWithOptions) -> Plan[str]:
        """Return the ID of the last job. After an outage, another call continues."""
        producer = self._producer
        while True:
            self._once = self._once or (yield from self._prepare(view))
            try:
                if result := (yield from self._once.commit(view)):
                    break
            except AccessDenied:
                if not self._is_guess:  # which a producer need not be allowed to check
                    raise
            producer.recent_revision.record_conflict()
            self._once = None
        producer.recent_revision.keep(result.revision)
        first = self._keys.jobs.prefix + self._ids[0]
        producer.hints.record_added(first, result.revision, is_last=len(self._ids) == 1)
        return self._ids[-1]

    def _prepare(self, view: SessionWithOptions) -> Plan[Once]:
        producer, jobs = self._producer, self._keys.jobs
        if not self._ids:
            yield from producer.hints.room.admit_jobs(view, self._values)
        recent = producer.recent_revision.take()
        # The IDs start with the store's current revision, so they sort in the order in which the
        # jobs were added, without synchronized clocks.
        batch = f"{recent or (yield from producer.fetch_revision(view)):016x}-{urandom(8).hex()}"
        self._ids = [f"{batch}-{number:08x}" for number in range(len(self._values))]
        self._is_guess = recent is not None
        when: list[TxnGuard] = [self._keys.format.missing]
        if self._is_guess:  # another process may have added a job with a later revision
            when.append(IsEmpty(jobs.prefix + batch, get_bounds(jobs)[1]))
        puts = [Put(jobs.prefix + id, job) for id, job in zip(self._ids, self._values, strict=True)]
        return Once(producer.fence, *puts, when=when, witness=puts[0])
