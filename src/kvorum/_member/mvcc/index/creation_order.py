"""The keys of some ranges, in the order in which they were created.

Locks and elections are queues of keys. A client that joins one, or wakes up in it, asks for the
oldest key, or for the newest ones up to its own. The index is sorted by key, so each such request
would scan the whole queue, and all keys that have recently left it.

Instead, a range whose scan was long gets an order here, which the next request loads. Later ones
bring it up to their revision with the `CountHistory`, because only a creation or a deletion changes
it. So writes do nothing for it, and it can be dropped at any time.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from kvorum._common.types import RevKey
from kvorum._member.mvcc.index.count_history import UNDONE_CHANGES_PER_KEY, CountHistory
from kvorum._member.mvcc.index.key_index import KeyIndex, entry_create_rev, is_deleted_entry
from kvorum._member.mvcc.revision import is_tombstone, main_revision

MAX_ORDER_BYTES: Final = 8 << 20
"""The memory for all orders together, which is enough for about 40,000 keys."""
KEY_OVERHEAD_BYTES: Final = 170
"""The memory for a key without its bytes."""
MAX_UPDATES: Final = 1000
"""How many keys are added to an order or removed from it without a pause. An order that is further
behind is dropped."""
_ORDER_OVERHEAD_BYTES: Final = 1000

Creation = tuple[int, bytes]
"""The create revision of a key, and the key."""


class CreationOrder:
    """The keys that the range from ``start`` to ``end`` (None: no end) had just before the revision
    ``bound``. It is loaded in steps, and lacks the keys from ``unread`` on until that is None.
    ``scanned_keys`` is what a scan has cost, including deleted keys."""

    def __init__(self, start: bytes, end: bytes | None, bound: bytes, scanned_keys: int) -> None:
        self.start = start
        self.end = end
        self.bound = bound
        self.scanned_keys = scanned_keys
        self.unread: bytes | None = start
        self.size_bytes = _ORDER_OVERHEAD_BYTES + len(start) + len(end or b"")
        self._create_revs: dict[bytes, int] = {}
        self._creations = SortedList()

    def __len__(self) -> int:
        return len(self._create_revs)

    def add(self, key: bytes, create_rev: int) -> None:
        assert key not in self._create_revs, key
        self._create_revs[key] = create_rev
        self._creations.add((create_rev, key))
        self.size_bytes += len(key) + KEY_OVERHEAD_BYTES

    def remove(self, key: bytes) -> None:
        self._creations.remove((self._create_revs.pop(key), key))
        self.size_bytes -= len(key) + KEY_OVERHEAD_BYTES

    def list_oldest(self, min_rev: int, max_rev: int, limit: int) -> list[Creation]:
        """Return the oldest keys that were created from ``min_rev`` to ``max_rev``, inclusive."""
        return list(islice(self._creations.irange((min_rev,), (max_rev + 1,)), limit))

    def list_newest(self, min_rev: int, max_rev: int, limit: int) -> list[Creation]:
        """Like `list_oldest`, with the newest first. The keys of one revision still ascend."""
        found: list[Creation] = []
        while len(found) < limit:
            newest = next(self._creations.irange((min_rev,), (max_rev + 1,), reverse=True), None)
            if newest is None:
                break
            rev: int = newest[0]
            found += self.list_oldest(rev, rev, limit - len(found))
            max_rev = rev - 1
        return found


class CreationOrderCache:
    """The orders that were used last, up to `MAX_ORDER_BYTES`.

    All requests for a range share its order, also while it is being loaded. So a request must call
    `advance` again after each pause.
    """

    def __init__(self, history: CountHistory) -> None:
        self.size_bytes = 0
        self._history = history
        self._orders: dict[tuple[bytes, bytes | None], CreationOrder] = {}  # the last used last

    def find(self, start: bytes, end: bytes | None) -> CreationOrder | None:
        order = self._orders.pop((start, end), None)
        if order is not None:
            self._orders[start, end] = order
        return order

    def add(self, order: CreationOrder) -> None:
        """Keep an order, unless its range has one."""
        if self._orders.setdefault((order.start, order.end), order) is order:
            self._add_bytes(order.size_bytes)

    def advance(self, order: CreationOrder, bound: bytes) -> bool:
        """Bring an order to the revision ``bound``, unless it is newer. Return false if it has been
        dropped, which also happens if a scan is cheaper."""
        if not self._holds(order):
            return False
        bound = max(bound, order.bound)
        changes = self.list_changes(order, (order.bound, bound))
        if changes is None or len(changes) > MAX_UPDATES:
            self._drop(order)
            return False
        size_before = order.size_bytes
        for rev, key in changes:
            if is_tombstone(rev):
                order.remove(key)
            else:
                order.add(key, main_revision(rev))
        order.bound = bound
        self._add_bytes(order.size_bytes - size_before)
        return self._holds(order)

    def list_changes(
        self, order: CreationOrder, bounds: tuple[bytes, bytes]
    ) -> list[tuple[RevKey, bytes]] | None:
        """See `CountHistory.list_changes`. This covers the keys that the order has loaded."""
        end = order.end if order.unread is None else order.unread
        max_changes = max(len(order), order.scanned_keys) * UNDONE_CHANGES_PER_KEY
        return self._history.list_changes(order.start, end, bounds, max_changes)

    def load(self, order: CreationOrder, keys: list[bytes], entries: list[KeyIndex]) -> None:
        """Add the next keys from ``order.unread`` on, with their index entries as of
        ``order.bound``. No keys mean that the order is complete."""
        assert self._holds(order), order.start
        size_before = order.size_bytes
        for i, entry in enumerate(entries):
            if not is_deleted_entry(entry):
                order.add(keys[i], entry_create_rev(entry))
        order.unread = keys[-1] + b"\0" if keys else None
        self._add_bytes(order.size_bytes - size_before)

    def drop_through(self, rev: bytes) -> None:
        """Free the orders that have not been used after a revision."""
        for order in [order for order in self._orders.values() if order.bound <= rev]:
            self._drop(order)

    def _holds(self, order: CreationOrder) -> bool:
        return self._orders.get((order.start, order.end)) is order

    def _add_bytes(self, size: int) -> None:
        self.size_bytes += size
        while self.size_bytes > MAX_ORDER_BYTES:
            self._drop(next(iter(self._orders.values())))

    def _drop(self, order: CreationOrder) -> None:
        del self._orders[order.start, order.end]
        self.size_bytes -= order.size_bytes
