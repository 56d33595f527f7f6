"""Deletes the oldest entries of one class of the cache, a few at a time.

Keys are hashes, and no server has an index by age. So a *round* takes a cutoff revision from the
sample of `cache_space`, and looks through all keys for the entries that were written by then. The
sample's own old keys cut that work into segments, each with about the same weight of such entries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import accumulate, pairwise
from secrets import randbelow
from typing import Final, NamedTuple, TypeAlias

from kvorum._toolkit.cache_space import Footprint, Kind, Sample
from kvorum._toolkit.large_values import MAX_SMALL_BYTES, delete_parts
from kvorum._toolkit.layouts.cache import ENTRIES, get_end, get_size_key
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Delete, InvalidRequest, Key
from kvorum.client.format_marker import FORMAT_KEY
from kvorum.client.operations import transactions
from kvorum.client.operations.batches import MAX_TXN_OPS, is_oversized
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import RANGE, RETRYABLE_TXN

_ROUNDS_PER_CLASS: Final = 8
"""A round takes the oldest eighth. A smaller part would be more exact, but each looks at all keys.
"""
_OPS_PER_VICTIM: Final = 3
"""For the entry, its size and its parts."""
_FIRST_PAGE_KEYS: Final = 16
_MAX_PAGE_KEYS: Final = 1024
_PAGE_BYTES: Final = 1 << 20
"""Only its value tells an entry's class, so pages get longer only while the values are short."""

Describe: TypeAlias = Callable[[bytes], Footprint | None]
"""Reads a stored entry. None means that it must be left alone."""


class Victim(NamedTuple):
    key: Key
    revision: int
    footprint: Footprint


def choose_cutoff(sample: Sample, kind: Kind, floor: int) -> int:
    """Return the revision by which the oldest eighth of a class was written. Earlier rounds have
    evicted all of its entries up to the revision ``floor``."""
    newer = [one for one in sample.entries if one.kind is kind and one.revision > floor]
    weight = sum(one.weight for one in newer)
    if 2 * weight <= sample.weigh(kind):
        # Most have survived a round, so they are counters, whose steps the sample does not show.
        return floor + -(-(sample.revision - floor) // _ROUNDS_PER_CLASS)
    sums = zip(newer, accumulate(one.weight for one in newer), strict=True)
    return next(one.revision for one, total in sums if total * _ROUNDS_PER_CLASS >= weight)


class Round:
    """Evicts the entries of a class that were last written after the revision ``floor``, and by
    ``cutoff``. After an error, it can continue."""

    def __init__(self, sample: Sample, kind: Kind, floor: int, cutoff: int) -> None:
        self.cutoff = cutoff
        self._kind, self._floor = kind, floor
        self._sampled = {one.key for one in sample.entries}
        old = (one for one in sample.entries if one.kind is kind and floor < one.revision <= cutoff)
        self._segments = deque(
            pairwise([ENTRIES, *sorted(one.key for one in old), get_end(ENTRIES)])
        )
        # So that processes rarely choose the same victims.
        self._segments.rotate(randbelow(len(self._segments)))
        self._page_keys = _FIRST_PAGE_KEYS
        self._batch_size = MAX_TXN_OPS // _OPS_PER_VICTIM
        self._victims: list[Victim] = []

    @property
    def is_finished(self) -> bool:
        return not (self._segments or self._victims)

    def advance(self, view: SessionWithOptions, describe: Describe, segments: int) -> Plan[int]:
        """Send one request, which deletes victims, or looks for them in up to this many segments.
        Return the bytes that it has freed."""
        if self._victims:
            return (yield from self._delete_batch(view))
        self._join_segments(segments)
        yield from self._scan_page(view, describe)
        return 0

    def _join_segments(self, count: int) -> None:
        start, end = self._segments.popleft()
        for _ in range(count - 1):
            if self._segments and self._segments[0][0] == end:
                end = self._segments.popleft()[1]
        self._segments.appendleft((start, end))

    def _scan_page(self, view: SessionWithOptions, describe: Describe) -> Plan[None]:
        start, end = self._segments[0]
        request = pb.RangeRequest(
            key=view.namespace.to_server_key(start),
            range_end=view.namespace.to_server_key(end),
            limit=self._page_keys,
            min_mod_revision=self._floor + 1,
            max_mod_revision=self.cutoff,
        )
        response = yield from view.call(RANGE, request)
        entries = view.to_entries(response.kvs)
        self._victims = [
            Victim(Key(one.key), one.mod_revision, footprint)
            for one in entries
            if (footprint := describe(one.raw)) and footprint.kind is self._kind
        ]
        self._segments.popleft()
        if response.more:
            self._segments.appendleft((f"{entries[-1].key}\0", end))
            fitting = _PAGE_BYTES * len(entries) // (1 + sum(len(one.raw) for one in entries))
            self._page_keys = max(min(fitting, 4 * len(entries), _MAX_PAGE_KEYS), 1)

    def _delete_batch(self, view: SessionWithOptions) -> Plan[int]:
        """A late or repeated request is harmless, because it only deletes what has not changed."""
        batch = self._victims[: self._batch_size]
        when = [FORMAT_KEY.missing, *(one.key.mod_revision == one.revision for one in batch)]
        ops = tuple(op for one in batch for op in self._list_deletes(one))
        try:
            result = yield from transactions.commit(view, ops, when, (), method=RETRYABLE_TXN)
        except InvalidRequest as error:
            if len(batch) == 1 or not is_oversized(error):
                raise
            self._batch_size = len(batch) // 2
            return 0
        if not result:  # one has changed, so look again
            self._segments.appendleft((batch[0].key, f"{self._victims[-1].key}\0"))
            self._victims = []
            return 0
        del self._victims[: len(batch)]
        return sum(one.footprint.stored_bytes for one in batch)

    def _list_deletes(self, victim: Victim) -> Iterator[Delete]:
        yield Delete(victim.key)
        if victim.key in self._sampled:
            yield Delete(get_size_key(victim.key))
        if victim.footprint.size > MAX_SMALL_BYTES:
            yield delete_parts(victim.key)
