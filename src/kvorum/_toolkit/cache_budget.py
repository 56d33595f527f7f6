"""Keeps the cache's entries within their share of the quota, by deciding when to evict which class.

No compaction frees current entries, so the levels of `space` are not enough. Each writer evicts
after its own writes, so no process needs a thread, and eviction keeps up with any number of them.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from math import ceil, inf
from time import monotonic
from typing import Final

from kvorum._common.per_process import PerProcess
from kvorum._toolkit.cache_eviction import Describe, Round, choose_cutoff
from kvorum._toolkit.cache_space import SAMPLES_PER_QUOTA, Footprint, Kind, Sample, read_sample
from kvorum._toolkit.space import plan_usage
from kvorum.client import Error
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan

log: Final = logging.getLogger("kvorum.django")

SHARE: Final = 0.23
"""Of the quota. Processes of 1.0.0rc1 do not evict, and store nothing from 25% on."""
_MAX_SAMPLE_AGE_SECONDS: Final = 10.0
_ASSUMED_WRITERS: Final = 16
"""How many processes may have written as much as this one since it has read the sample."""
_MIN_UNSAMPLED_SHARE: Final = 2 / SAMPLES_PER_QUOTA
"""Of the quota. Until this much is written, the sample hardly changes."""
_EVICTION_FACTOR: Final = 2
"""A write evicts up to this many times its size, so that a cache that is too large shrinks."""
_MIN_REQUESTS: Final = 8
_MAX_REQUESTS: Final = 256
_BYTES_PER_REQUEST: Final = 12_000
"""These limit the work of one write. A batch of the smallest entries frees twice as many bytes."""
_WARNING_INTERVAL_SECONDS: Final = 60.0
_DROP_MESSAGE: Final = (
    "the cache is dropping new entries, because the store is about three quarters full, including"
    " its history. Write less, compact the history, or run"
    " `kvorumctl config set quota-backend-bytes`"
)


class _Evictor:
    """One process's estimate of the cache, and its progress. Only the holder of ``lock`` evicts.
    Any thread counts writes, because a lost update only makes the estimate less exact."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.stale_at = -inf
        self._sample = Sample(0, None, [])
        self._bytes = dict.fromkeys(Kind, 0)
        self._unsampled = 0
        """What was written since the sample was read. It may have replaced other entries."""
        self._allowance = 0
        """How much the next eviction may free, also for threads that have found the lock taken."""
        self._rounds: dict[Kind, Round] = {}
        self._floors = dict.fromkeys(Kind, 0)
        """The cutoffs of the last finished rounds."""

    def count(self, footprint: Footprint, *, is_stored: bool) -> None:
        size = footprint.stored_bytes
        self._allowance += _EVICTION_FACTOR * size
        if is_stored:
            self._bytes[footprint.kind] += size
            self._unsampled += size

    def evict(self, view: SessionWithOptions, spared: float, describe: Describe) -> Plan[None]:
        """Entries from the revision ``spared`` on stay, even if one alone exceeds the share."""
        allowance, self._allowance = self._allowance, 0
        quota = (yield from plan_usage(view)).quota
        if self._is_stale(quota):
            yield from self._measure(view)
        if self._get_excess(quota) <= 0:
            return
        view = view.share_timeout()
        for _ in range(min(_MIN_REQUESTS + allowance // _BYTES_PER_REQUEST, _MAX_REQUESTS)):
            if (wanted := min(allowance, self._get_excess(quota))) <= 0:
                return
            kind = max(Kind, key=self._bytes.__getitem__)
            if kind in self._rounds:
                segments = ceil(wanted * SAMPLES_PER_QUOTA / quota)
                allowance -= yield from self._advance(view, kind, describe, segments)
            elif not (yield from self._start_round(view, kind, spared)):
                return

    def _get_excess(self, quota: float) -> float:
        return sum(self._bytes.values()) - SHARE * quota

    def _is_stale(self, quota: float) -> bool:
        room = self._unsampled - self._get_excess(quota)
        unnoticed = max(room / _ASSUMED_WRITERS, _MIN_UNSAMPLED_SHARE * quota)
        return monotonic() > self.stale_at or self._unsampled > unnoticed

    def _measure(self, view: SessionWithOptions) -> Plan[None]:
        sample = yield from read_sample(view, self._floors[Kind.SMALL])
        if sample.generation != self._sample.generation or sample.revision < self._sample.revision:
            self._rounds, self._floors = {}, dict.fromkeys(Kind, 0)
        self._sample, self._unsampled = sample, 0
        self._bytes = {kind: sample.weigh(kind) for kind in Kind}
        self.stale_at = monotonic() + _MAX_SAMPLE_AGE_SECONDS

    def _start_round(self, view: SessionWithOptions, kind: Kind, spared: float) -> Plan[bool]:
        """Return False if the class has nothing that could be evicted."""
        yield from self._measure(view)
        floor = self._floors[kind]
        cutoff = int(min(choose_cutoff(self._sample, kind, floor), spared - 1))
        if cutoff > floor:
            self._rounds[kind] = Round(self._sample, kind, floor, cutoff)
        return cutoff > floor

    def _advance(
        self, view: SessionWithOptions, kind: Kind, describe: Describe, segments: int
    ) -> Plan[int]:
        freed = yield from self._rounds[kind].advance(view, describe, segments)
        self._bytes[kind] -= freed
        if self._rounds[kind].is_finished:
            self._floors[kind] = self._rounds.pop(kind).cutoff
        return freed


class Budget:
    """The cache's share, as the threads of one client see it."""

    def __init__(self) -> None:
        self._evictor = PerProcess(_Evictor)  # at a fork, a thread may hold its lock
        self._warned_at: dict[str, float] = {}

    def settle(
        self,
        view: SessionWithOptions,
        footprints: Sequence[Footprint],
        revision: int | None,
        describe: Describe,
    ) -> Plan[None]:
        """Count the entries that were written at a revision, and evict others if necessary. None
        means that they were dropped, perhaps because the cache itself fills the store.

        This waits for no other thread. It only logs errors, because the write has its outcome.
        """
        evictor = self._evictor()
        if revision is None:
            self.report_drop()
        for footprint in footprints:
            evictor.count(footprint, is_stored=revision is not None)
        if evictor.lock.acquire(blocking=False):
            try:
                yield from evictor.evict(view, revision or inf, describe)
            except Error as error:
                self._warn("the cache could not evict, and will try at the next write: %s", error)
            finally:
                evictor.lock.release()

    def forget(self) -> None:
        """Measure again at the next write, because entries were deleted."""
        self._evictor().stale_at = -inf

    def report_drop(self) -> None:
        self._warn(_DROP_MESSAGE)

    def _warn(self, message: str, *arguments: object) -> None:
        if monotonic() - self._warned_at.get(message, -inf) > _WARNING_INTERVAL_SECONDS:
            self._warned_at[message] = monotonic()
            log.warning(message, *arguments)
