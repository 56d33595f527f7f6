"""Finds the oldest or newest keys of a range without scanning it, as locks and elections need.

This applies to any client's read that sorts a range by creation, and asks for at most eight keys.
After a scan of 64 keys or more, the next read leaves their order in memory
(`mvcc.index.creation_order`). A range that is too large for that is still scanned, and so is one
that is read at a much older revision.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Final

from kvorum._common.types import RevKey
from kvorum._member.mvcc.index.creation_order import (
    KEY_OVERHEAD_BYTES,
    MAX_ORDER_BYTES,
    Creation,
    CreationOrder,
)
from kvorum._member.mvcc.index.key_index import entry_create_rev, entry_revision
from kvorum._member.mvcc.index.layered_index import OPEN_RANGE_END, IndexRows
from kvorum._member.mvcc.revision import is_tombstone, main_revision, rev_lower_bound
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._wire.pb import etcdserverpb as pb

MAX_QUEUE_LIMIT: Final = 8
"""The keys are looked up without a pause, and each may have to be read from the disk. Locks and
elections ask for one or two."""
MIN_SCANNED_KEYS: Final = 64
"""A shorter scan takes no longer than using an order."""
MAX_UNDONE_DELETES: Final = 100
"""How many keys that were deleted after a snapshot are looked up, also without a pause."""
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
    index = snapshot.store.index
    cache = index.creation_orders
    order = cache.find(request.key, _get_end(request))
    while order is not None and cache.advance(order, snapshot.bound):
        if order.unread is None:
            return _select_from_order(snapshot, request, order, revs)
        batches = index.iter_batches(order.unread, request.range_end, order.bound)
        keys, entries = _take_first_keys(batches)
        cache.load(order, keys, entries)
        if keys:
            yield None
    return None


def record_queue_scan(snapshot: StoreSnapshot, request: pb.RangeRequest, scanned_keys: int) -> None:
    """Let the next request load the order of a range, if that will pay.

    Call this for each batch of a scan. On a busy member, a whole burst of requests may start
    before the first scan has ended.
    """
    if scanned_keys < MIN_SCANNED_KEYS:
        return
    index = snapshot.store.index
    count = index.count(request.key, request.range_end)
    if count * (len(request.key) + KEY_OVERHEAD_BYTES) < MAX_ORDER_BYTES:
        cost = max(count, scanned_keys)
        index.creation_orders.add(
            CreationOrder(request.key, _get_end(request), snapshot.bound, cost)
        )


def _get_end(request: pb.RangeRequest) -> bytes | None:
    end: bytes = request.range_end
    return None if end == OPEN_RANGE_END else end


def _take_first_keys(batches: Iterator[IndexRows]) -> IndexRows:
    """Return a batch, which is empty only if all are."""
    for rows in batches:
        if rows[0]:
            return rows
    return [], []


def _select_from_order(
    snapshot: StoreSnapshot, request: pb.RangeRequest, order: CreationOrder, revs: list[RevKey]
) -> int | None:
    """Like `select_from_queue`. The order may be newer than the snapshot, because a busy member
    builds some responses later. Then the keys that were created since are left out, and those that
    were deleted are looked up."""
    changes = snapshot.store.index.creation_orders.list_changes(
        order, (snapshot.bound, order.bound)
    )
    if changes is None:
        return None
    deleted = [key for rev, key in changes if is_tombstone(rev)]
    last_rev = main_revision(changes[0][0]) - 1 if changes else _MAX_REVISION
    # Create revisions cannot tell the parts of one transaction apart.
    is_split = bool(changes) and rev_lower_bound(last_rev + 1) < snapshot.bound
    if is_split or len(deleted) > MAX_UNDONE_DELETES:
        return None
    candidates = CreationOrder(order.start, order.end, snapshot.bound, 0)
    for create_rev, key in _list_creations(order, request, last_rev):
        candidates.add(key, create_rev)
    for key in dict.fromkeys(deleted):
        if entry := snapshot.find_entry(key):
            candidates.add(key, entry_create_rev(entry))
    for create_rev, key in _list_creations(candidates, request, _MAX_REVISION):
        revs.append(_find_revision(snapshot, key, create_rev))
    created_count = len(changes) - len(deleted)
    return len(order) - created_count + len(deleted)


def _list_creations(
    order: CreationOrder, request: pb.RangeRequest, last_rev: int
) -> list[Creation]:
    """Return the requested keys and one more, among those created up to ``last_rev``."""
    max_rev = min(request.max_create_revision or _MAX_REVISION, last_rev)
    if request.sort_order == _DESCENDING:
        return order.list_newest(request.min_create_revision, max_rev, request.limit + 1)
    return order.list_oldest(request.min_create_revision, max_rev, request.limit + 1)


def _find_revision(snapshot: StoreSnapshot, key: bytes, create_rev: int) -> RevKey:
    entry = snapshot.find_entry(key)
    assert entry is not None, (key, create_rev)
    assert entry_create_rev(entry) == create_rev, (key, entry_create_rev(entry), create_rev)
    return entry_revision(entry)
