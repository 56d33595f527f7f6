"""Finds the oldest or newest keys of a range without scanning it, as locks and elections need."""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from kvorum.common.types import RevKey
from kvorum.member.mvcc.index.creation_order import (
    KEY_OVERHEAD_BYTES,
    MAX_ORDER_BYTES,
    CreationOrder,
)
from kvorum.member.mvcc.index.key_index import entry_create_rev, entry_revision
from kvorum.member.mvcc.index.layered_index import OPEN_RANGE_END, IndexRows
from kvorum.member.mvcc.store_reader import StoreSnapshot
from kvorum.pb import etcdserverpb as pb

MAX_QUEUE_LIMIT: Final = 8
"""The keys are looked up without a pause, and each may have to be read from the disk. Locks and
elections ask for one or two."""
MIN_SCANNED_KEYS: Final = 64
"""A shorter scan takes no longer than using an order."""
_MAX_REVISION: Final = (1 << 63) - 1
_BY_CREATION: Final = int(pb.RangeRequest.CREATE)
_DESCENDING: Final = int(pb.RangeRequest.DESCEND)


def is_queue_request(request: pb.RangeRequest) -> bool:
    """Whether a request asks for a few keys of a range, by nothing but their create revisions."""
    return bool(
        request.sort_target == _BY_CREATION
        and request.sort_order
        and request.range_end
        and 0 < request.limit <= MAX_QUEUE_LIMIT
        and not (request.min_mod_revision or request.max_mod_revision)
    )


def select_from_queue(
    snapshot: StoreSnapshot, request: pb.RangeRequest, revs: list[RevKey]
) -> Generator[None, None, int | None]:
    """Add the revisions of the requested keys to ``revs``, and one more if there is one. Return the
    number of keys in the range, or None if the range has to be scanned instead."""
    cache = snapshot.store.index.creation_orders
    order = cache.find(request.key, _get_end(request))
    while order is not None and cache.advance(order, snapshot.bound):
        if order.unread is None:
            revs += _select_revisions(snapshot, request, order)
            return len(order)
        keys, entries = _read_first_keys(snapshot, order.unread, request.range_end)
        cache.load(order, keys, entries)
        if keys:
            yield None
    return None


def record_queue_scan(
    snapshot: StoreSnapshot, request: pb.RangeRequest, count: int, scanned_keys: int
) -> None:
    """Let the next request load the order of a range with ``count`` keys, if that will pay."""
    fits = count * (len(request.key) + KEY_OVERHEAD_BYTES) < MAX_ORDER_BYTES
    if fits and scanned_keys >= MIN_SCANNED_KEYS:
        order = CreationOrder(request.key, _get_end(request), snapshot.bound, scanned_keys)
        snapshot.store.index.creation_orders.add(order)


def _get_end(request: pb.RangeRequest) -> bytes | None:
    end: bytes = request.range_end
    return None if end == OPEN_RANGE_END else end


def _read_first_keys(snapshot: StoreSnapshot, key: bytes, end: bytes) -> IndexRows:
    """Return a batch of the index, which is empty only if the range is."""
    for rows in snapshot.iter_batches(key, end):
        if rows[0]:
            return rows
    return [], []


def _select_revisions(
    snapshot: StoreSnapshot, request: pb.RangeRequest, order: CreationOrder
) -> list[RevKey]:
    min_rev, max_rev = request.min_create_revision, request.max_create_revision or _MAX_REVISION
    if request.sort_order == _DESCENDING:
        creations = order.list_newest(min_rev, max_rev, request.limit + 1)
    else:
        creations = order.list_oldest(min_rev, max_rev, request.limit + 1)
    revs: list[RevKey] = []
    for create_rev, key in creations:
        entry = snapshot.find_entry(key)
        assert entry is not None, (key, create_rev)
        assert entry_create_rev(entry) == create_rev, (key, entry_create_rev(entry), create_rev)
        revs.append(entry_revision(entry))
    return revs
