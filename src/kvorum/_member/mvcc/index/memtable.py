"""The in-memory layers of the index, with changes that are not in its file yet.

The entries of a layer take precedence over those below it, in older layers or in the file.
"""

from __future__ import annotations

from array import array
from itertools import accumulate, islice, pairwise

from sortedcontainers import SortedList

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._common.types import RevKey
from kvorum._member.backend import LMDB_MAX_KEY_BYTES
from kvorum._member.mvcc.index.key_index import KeyIndex, entry_after_delete, has_lease
from kvorum._member.mvcc.revision import REV_KEY_LEN, encode_tombstone_key, encode_tombstone_keys

LeaseKeyPage = tuple[list[bytes], bytes | None]
"""Some keys of a lease, and the position from which to read the next ones (None: at the end)."""


def encode_lease_id(lease: int) -> bytes:
    return lease.to_bytes(8, "big", signed=True)


def _count_range(keys: SortedList, start: bytes, end: bytes | None) -> int:
    if not keys:
        return 0
    stop: int = len(keys) if end is None else keys.bisect_left(end)
    first: int = keys.bisect_left(start)
    return max(0, stop - first)


class IndexLayer:
    """Consecutive changes, of which the last has the revision ``last_rev``."""

    def __init__(self) -> None:
        self.last_rev = RevKey(b"")

    def find_entry(self, key: bytes) -> KeyIndex | None:
        """Return the newest entry of a key, or None if this layer did not change it."""
        raise NotImplementedError

    def find_previous_entry(self, rev: RevKey) -> KeyIndex | None:
        """Return the entry that a key had before a revision, if that is in this layer."""
        raise NotImplementedError

    def find_lease(self, key: bytes) -> int | None:
        """Return the lease of a key (0: none), or None if this layer did not change it."""
        raise NotImplementedError

    def may_change_leases(self) -> bool:
        """Whether `find_lease` can return anything but None."""
        return True

    def count_change(self, start: bytes, end: bytes | None) -> int:
        """Return by how much this layer changes the number of live keys in a range."""
        raise NotImplementedError

    def __len__(self) -> int:
        """The number of changes in memory. Most writes count twice: see `Memtable`."""
        raise NotImplementedError

    def to_memtable(self) -> Memtable:
        """Return the changes in the form in which they are written to the file."""
        raise NotImplementedError


class Memtable(IndexLayer):
    """Puts and deletes in any order.

    The live keys of a range are those below the layer, plus those in ``added``, minus those in
    ``deleted``. This allows counting them without reading any.
    """

    def __init__(self) -> None:
        super().__init__()
        self.newest: dict[bytes, KeyIndex] = {}
        """The newest revision of each key that was written."""
        self.older: dict[RevKey, KeyIndex] = {}
        """For each revision except a key's first, the previous index entry of the key. The
        revisions are in ascending order."""
        self.added = SortedList()
        """The keys that were written here and did not exist below.

        They may have been deleted again.
        """
        self.deleted = SortedList()
        """The keys whose last change was a delete."""
        self.recreated: set[bytes] = set()
        """The keys that are deleted below, and were written again here."""
        self.leased: dict[bytes, int] = {}
        """The new leases of keys whose lease has changed. 0 means that the key has no lease any
        more."""
        self.lease_keys = SortedList()
        """The same in reverse: the encoded ID of a lease, followed by a key."""
        self.long_keys: set[bytes] = set()
        """The keys that are too long for the file."""

    def __len__(self) -> int:
        return len(self.newest) + len(self.older)

    def delete(self, keys: list[bytes], entries: list[KeyIndex], tombstones: list[RevKey]) -> None:
        """Delete live keys, given in ascending order with their current entries."""
        for i, key in enumerate(keys):
            self.newest[key] = entry_after_delete(entries[i], tombstones[i])
            self.older[tombstones[i]] = entries[i]
            if has_lease(entries[i]):
                self.set_lease(key, 0)
            if len(key) >= LMDB_MAX_KEY_BYTES or not key:
                self.long_keys.add(key)
        self.deleted.update(keys)
        self.last_rev = tombstones[-1]

    def set_lease(self, key: bytes, lease: int) -> None:
        """Attach a key to a lease, or to none if that is 0."""
        previous = self.leased.get(key, 0)
        self.leased[key] = lease
        if previous and previous != lease:
            self.lease_keys.remove(encode_lease_id(previous) + key)
        if lease and previous != lease:
            self.lease_keys.add(encode_lease_id(lease) + key)

    def read_lease_keys(self, lease: int, position: bytes, size: int) -> LeaseKeyPage:
        """Like `DiskIndex.read_lease_keys`."""
        prefix = encode_lease_id(lease)
        end, skipped = get_prefix_range_end(prefix), len(prefix)
        rows = self.lease_keys.irange(
            prefix + position, None if end == b"\0" else end, (True, False)
        )
        page: list[bytes] = list(islice(rows, size))
        keys = [row[skipped:] for row in page]
        return keys, keys[-1] + b"\0" if len(keys) == size else None

    def find_entry(self, key: bytes) -> KeyIndex | None:
        return self.newest.get(key)

    def find_previous_entry(self, rev: RevKey) -> KeyIndex | None:
        return self.older.get(rev)

    def find_lease(self, key: bytes) -> int | None:
        return self.leased.get(key)

    def may_change_leases(self) -> bool:
        return bool(self.leased)

    def count_change(self, start: bytes, end: bytes | None) -> int:
        return _count_range(self.added, start, end) - _count_range(self.deleted, start, end)

    def to_memtable(self) -> Memtable:
        return self


class PackedBytes:
    """A list of byte strings in one buffer, which saves the 50 bytes that each object costs."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._offsets = array("Q", [0])

    def extend(self, items: list[bytes]) -> None:
        self._offsets.extend(accumulate(map(len, items), initial=self._offsets.pop()))
        self._data += b"".join(items)

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, i: int) -> bytes:
        return bytes(self._data[self._offsets[i] : self._offsets[i + 1]])

    def bisect_left(self, item: bytes) -> int:
        """Like the function in `bisect`, which rejects this class when it is compiled."""
        low, high = 0, len(self)
        while low < high:
            middle = (low + high) // 2
            if self[middle] < item:
                low = middle + 1
            else:
                high = middle
        return low

    def unpack(self, first: int, stop: int) -> list[bytes]:
        base = self._offsets[first]
        data = bytes(self._data[base : self._offsets[stop]])
        offsets = self._offsets[first : stop + 1]
        return [data[start - base : end - base] for start, end in pairwise(offsets)]


class TombstoneRun(IndexLayer):
    """Ascending keys that were deleted one after another, from the revision (``main``, ``sub``) on.

    A delete cannot be written to the file before it is complete, and may have millions of keys.
    Their tombstones follow from their positions, so this needs a fifth of a `Memtable`'s memory.
    """

    def __init__(self, main: int, sub: int) -> None:
        super().__init__()
        self.main = main
        self.sub = sub
        self.keys = PackedBytes()
        self.first_key = self.last_key = b""
        self._previous = PackedBytes()
        self._first_rev = encode_tombstone_key(main, sub)

    def extend(self, keys: list[bytes], entries: list[KeyIndex]) -> None:
        """Delete live keys after the last one, given with their current entries."""
        if not self.keys:
            self.first_key = keys[0]
        self.last_key = keys[-1]
        self.keys.extend(keys)
        self._previous.extend(entries)
        self.last_rev = encode_tombstone_key(self.main, self.sub + len(self.keys) - 1)

    def __len__(self) -> int:
        return 2 * len(self.keys)

    def overlaps(self, first: bytes, last: bytes) -> bool:
        """Whether any of the keys from ``first`` to ``last``, inclusive, may be in the run."""
        return self.first_key <= last and first <= self.last_key

    def find_entry(self, key: bytes) -> KeyIndex | None:
        if not self.overlaps(key, key):
            return None
        i = self._count_below(key)
        if self.keys[i] != key:
            return None
        return entry_after_delete(self._previous[i], encode_tombstone_key(self.main, self.sub + i))

    def find_entries(self, first: bytes, last: bytes) -> dict[bytes, KeyIndex]:
        """Return the entries of the keys from ``first`` to ``last``, inclusive."""
        start, stop = self._count_below(first), self._count_below(last + b"\0")
        previous = self._previous.unpack(start, stop)
        tombstones = encode_tombstone_keys(self.main, self.sub + start, stop - start)
        keys = self.keys.unpack(start, stop)
        return {key: entry_after_delete(previous[i], tombstones[i]) for i, key in enumerate(keys)}

    def find_previous_entry(self, rev: RevKey) -> KeyIndex | None:
        if not self._first_rev <= rev <= self.last_rev:
            return None
        return self._previous[int.from_bytes(rev[9:REV_KEY_LEN], "big") - self.sub]

    def find_lease(self, key: bytes) -> int | None:
        return None if self.find_entry(key) is None else 0

    def count_change(self, start: bytes, end: bytes | None) -> int:
        return min(0, self._count_below(start) - self._count_below(end))

    def _count_below(self, key: bytes | None) -> int:
        if key is None or key > self.last_key:
            return len(self.keys)
        return 0 if key <= self.first_key else self.keys.bisect_left(key)

    def to_memtable(self) -> Memtable:
        memtable, count = Memtable(), len(self.keys)
        tombstones = encode_tombstone_keys(self.main, self.sub, count)
        memtable.delete(self.keys.unpack(0, count), self._previous.unpack(0, count), tombstones)
        return memtable
