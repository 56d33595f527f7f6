"""Keeps a queue from using the space that its own workers, and locks, need.

Producers stop first. Workers stop later, because taking or moving a job stores it once more in the
history. The jobs that they are running can then still add further ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic
from typing import Final

from kvorum._toolkit import space
from kvorum._toolkit.job_queue.requests import read, scan
from kvorum._toolkit.layouts.job_queue import QueueKeys
from kvorum._toolkit.shares import BACKLOG_SHARE, Share
from kvorum._toolkit.space import OVERHEAD_BYTES, Level
from kvorum.client import AccessDenied, QuotaExceeded
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan

_SAMPLE_JOBS: Final = 4
_LAST_RESORT_SHARE: Final = 0.02
"""Of the quota, beyond the reserve. If unfinished jobs have filled that, no compaction frees
anything until some of them are done."""
_SECONDS_PER_QUOTA: Final = 10_000
"""Above `Level.CLAIMS`, a process works so slowly that a compaction can come before the reserve is
used up: it would need this long for the whole quota."""

_running_job: Final = ContextVar[list[str] | None]("running_job", default=None)
"""The list is emptied when the job ends, also for the tasks that have inherited it."""


@contextmanager
def allow_reserve(job: str) -> Iterator[None]:
    """Let the block of a taken job use the reserve, in any queue."""
    outer = _running_job.get()
    _running_job.set(running := [job])
    try:
        yield
    finally:
        running.clear()
        _running_job.set(outer)  # `reset` would fail if the block ends in another thread


class Room:
    """One process's view of a queue's space. Its plans raise QuotaExceeded."""

    def __init__(self, keys: QueueKeys) -> None:
        self._keys = keys
        self._share = Share(BACKLOG_SHARE, self._estimate_backlog)
        self._added_jobs = self._added_bytes = 0
        self._last_claim_bytes = 0
        """Workers read no values before a claim, so they expect the size of the last job."""
        self._seconds_per_byte = self._paused_until = 0.0

    def admit_jobs(self, view: SessionWithOptions, values: list[bytes]) -> Plan[None]:
        size = sum(map(len, values)) + len(values) * OVERHEAD_BYTES
        self._added_jobs += len(values)
        self._added_bytes += size
        level = Level.RESERVE if _running_job.get() else Level.NEW_WORK
        if level is Level.NEW_WORK and not (yield from self._share.admit(view, size)):
            raise QuotaExceeded(
                f"the queue {self._keys.name!r} has no space for {size:,} more bytes, because its"
                f" jobs may use only {BACKLOG_SHARE:.0%} of the store's quota. Let the workers"
                " catch up, or run `kvorumctl config set quota-backend-bytes`"
            )
        if not (yield from space.plan_has_room(view, level, size)):
            raise space.make_full_error(level, size)

    def _estimate_backlog(self, view: SessionWithOptions) -> Plan[int]:
        """The keys do not have the jobs' sizes. So assume that of the first jobs, or of those from
        this process if they are smaller. If that is too little, the levels still hold."""
        total = 0.0
        for folder in self._keys.jobs, self._keys.delayed:
            try:
                page = yield from read(
                    view, self._keys, scan(folder, _SAMPLE_JOBS, with_values=True)
                )
            except AccessDenied:  # a producer need not be allowed to read jobs
                continue
            if jobs := folder.select(page.found.values()):
                first = sum(len(job.raw) for job in jobs) / len(jobs) + OVERHEAD_BYTES
                total += page.counts[0] * min(first, self._added_bytes / self._added_jobs)
        return int(total)

    def admit_claim(self, view: SessionWithOptions) -> Plan[None]:
        return self.admit_rewrite(view, self._last_claim_bytes)

    def admit_rewrite(self, view: SessionWithOptions, size: int) -> Plan[None]:
        if (yield from space.plan_has_room(view, Level.CLAIMS, size)):
            self._seconds_per_byte = 0
            return
        usage = yield from space.plan_usage(view)
        room = usage.get_room(Level.RESERVE) + _LAST_RESORT_SHARE * usage.quota
        if size > room or monotonic() < self._paused_until:
            raise space.make_full_error(Level.CLAIMS, max(size, OVERHEAD_BYTES))
        self._seconds_per_byte = _SECONDS_PER_QUOTA / usage.quota

    def record_claim(self, view: SessionWithOptions, value: bytes) -> None:
        size = len(value) + OVERHEAD_BYTES
        if size > self._last_claim_bytes:
            space.count_write(view, size - self._last_claim_bytes)
        self._last_claim_bytes = size
        self._paused_until = monotonic() + size * self._seconds_per_byte
