"""How much space the cache's entries take, by their class and their age.

That is estimated from a sample, so that writers need no shared counter. An entry is in the sample
with a probability that is proportional to its size, and then has a key under ``sizes/`` with the
number of bytes that it stands for. That key is written, expires and is deleted with the entry.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

from kvorum._toolkit.layouts.cache import GENERATION, SIZES, get_entry_key, get_size_key
from kvorum._toolkit.space import OVERHEAD_BYTES, Level, plan_usage
from kvorum.client import Delete, Entry, Get, Put, TxnOp
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan

SAMPLES_PER_QUOTA: Final = 1024
"""A full cache has about 235 entries in the sample, so the estimate is off by about 6%."""
_MAX_SMALL_BYTES: Final = 1800
"""The record of a longer value does not fit into half of a page, so it gets pages of its own."""
_RECORD_BYTES: Final = 200
"""What the record in the database has besides the value: the key, revisions and headers."""
_PAGE_BYTES: Final = 4096


class Kind(Enum):
    """The two classes of entries. Each value is what their weights start with in the sample: zeros,
    so that releases that know no classes read the same number."""

    SMALL = "0"
    """Counters, throttles and sessions."""
    LARGE = "00"

    @property
    def level(self) -> Level:
        return Level.CACHE_SMALL if self is Kind.SMALL else Level.CACHE_LARGE


class Footprint(NamedTuple):
    """The class of an entry, and the length of its value."""

    kind: Kind
    size: int

    @classmethod
    def of(cls, size: int, kind: Kind | None = None) -> Footprint:
        """Unless the class is given, it depends on the size."""
        return cls(kind or (Kind.LARGE if size > _MAX_SMALL_BYTES else Kind.SMALL), size)

    @property
    def stored_bytes(self) -> int:
        """Its whole pages, or its part of a page that is shared with records of the same size."""
        record = self.size + _RECORD_BYTES
        if self.size > _MAX_SMALL_BYTES:
            return -(-record // _PAGE_BYTES) * _PAGE_BYTES + OVERHEAD_BYTES
        return _PAGE_BYTES // (_PAGE_BYTES // record) + OVERHEAD_BYTES


def _draw(key: str) -> float:
    """Return a number from 0 to 1. The key ends with a hash."""
    return int(key[-8:], 16) / 16**8


def get_weight(key: str, size: int, quota: float) -> int:
    """Return how many bytes an entry stands for, or 0 if it is not in the sample."""
    unit = quota / SAMPLES_PER_QUOTA
    return int(max(size, unit)) if _draw(key) < size / unit else 0


def update_sample(
    view: SessionWithOptions, key: str, footprint: Footprint, ttl: int | None
) -> Plan[TxnOp]:
    """Return the operation that must accompany each write of an entry."""
    weight = get_weight(key, footprint.stored_bytes, (yield from plan_usage(view)).quota)
    size_key = get_size_key(key)
    return Put(size_key, f"{footprint.kind.value}{weight}", ttl=ttl) if weight else Delete(size_key)


class Sampled(NamedTuple):
    """An entry that is in the sample."""

    revision: int
    """Of its last write, except for the steps of a counter."""
    key: str
    weight: int
    kind: Kind

    @classmethod
    def parse(cls, size: Entry, no_small_until: int) -> Sampled:
        """1.0.0rc1 writes no class. Its entry is large if a small one would not have been drawn, or
        would have been evicted, because it was written by the revision ``no_small_until``."""
        key, weight = get_entry_key(size.key), int(size.raw)
        if size.raw.startswith(Kind.SMALL.value.encode()):
            is_large = size.raw.startswith(Kind.LARGE.value.encode())
        else:
            is_large = _draw(key) * weight > _MAX_SMALL_BYTES + OVERHEAD_BYTES
            is_large = is_large or size.mod_revision <= no_small_until
        return cls(size.mod_revision, key, weight, Kind.LARGE if is_large else Kind.SMALL)


class Sample(NamedTuple):
    """The sample as it was at a revision."""

    revision: int
    generation: tuple[bytes, int] | None
    """Changes with a restore, after which earlier revisions mean nothing."""
    entries: list[Sampled]
    """The oldest come first."""

    def weigh(self, kind: Kind) -> int:
        return sum(one.weight for one in self.entries if one.kind is kind)


def read_sample(view: SessionWithOptions, no_small_until: int = 0) -> Plan[Sample]:
    """All small entries that were written by the revision ``no_small_until`` have been evicted."""
    result = yield from transactions.commit(view, (Get(GENERATION), Get(prefix=SIZES)), (), ())
    generation = result.found.pop(GENERATION, None)
    entries = sorted(Sampled.parse(one, no_small_until) for one in result.found.values())
    identity = (generation.raw, generation.mod_revision) if generation else None
    return Sample(result.revision, identity, entries)
