"""The index: the revisions of each key, in key order.

Most of it is in a file (``disk_index.py``), so that a member starts quickly, however many keys it
has. Newer changes are in memory. Each layer takes precedence over those below it:

- active: the newest changes
- frozen: layers that are being flushed or wait for it; usually none
- long keys: keys that are too long for the file, which always stay in memory
- disk: the file after the last flush; None if nothing has been flushed yet

As in etcd, a range is [key, end). If ``end`` is empty, the range is a single key. If ``end`` is one
zero byte, it contains all keys from ``key`` on.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain, compress, islice
from typing import Final

from kvorum._common.key_ranges import KeyRangeSet
from kvorum._common.step_timer import StepTimer
from kvorum._common.types import KeyValuePair, RevKey
from kvorum._member.backend import LMDB_MAX_KEY_BYTES, KeyValueColumns
from kvorum._member.mvcc.index.count_history import UNDONE_CHANGES_PER_KEY, CountHistory
from kvorum._member.mvcc.index.creation_order import CreationOrderCache
from kvorum._member.mvcc.index.disk_index import ORDERED_LEASE_KEY_BYTES, DiskIndex
from kvorum._member.mvcc.index.key_index import (
    KIND_LEASED,
    KIND_PUT,
    KeyIndex,
    PreviousEntryLookup,
    entry_after_delete,
    entry_after_put,
    entry_as_of,
    entry_revision,
    has_lease,
    is_deleted_entry,
    new_entry,
    with_create_rev_and_version,
)
from kvorum._member.mvcc.index.memtable import IndexLayer, Memtable, TombstoneRun
from kvorum._member.mvcc.kv_codec import decode_create_rev_and_version, decode_key, decode_lease_id
from kvorum._member.mvcc.revision import (
    REV_KEY_LEN,
    TOMBSTONE_MARK,
    encode_tombstone_keys,
    main_revision,
    rev_lower_bound,
)

LiveKeys = tuple[list[bytes], list[KeyIndex]]
"""Live keys in ascending order, and their current index entries."""
IndexRows = tuple[list[bytes], list[KeyIndex]]
"""Keys and their index entries at some revision, which may be those of deletes."""
IndexPage = tuple[list[bytes], list[KeyIndex], bytes | None]
"""Consecutive keys of a range, their index entries, and where to continue (None: at the end)."""
OPEN_RANGE_END: Final = b"\x00"
KEYS_PER_PAGE: Final = 1000
"""How many keys to read at a time if it is unknown how many are needed."""
_FIRST_LEASE_PAGE_KEYS: Final = 8
"""Most leases have few keys, and a check of permissions needs only one."""
_FIRST_DELETE_PAGE_KEYS: Final = 64
"""Most ranges end within this page, and need not be counted."""
_MISSING_ENTRY: Final = new_entry(RevKey(bytes(REV_KEY_LEN)), TOMBSTONE_MARK, 0, 0)
KEYS_PER_RUN: Final = 15_000
"""The size of a `TombstoneRun`. Each is written to the file separately, which bounds the memory of
a flush."""


class IndexMismatchError(Exception):
    """Raised when a record contradicts the index entry of its key.

    This means that the index is wrong.
    """


class LayeredIndex:
    """The index entries of all keys.

    ``disk`` is the part in the file, or None if there is no file. After each step of a compaction
    in the file, it must be replaced.

    ``partial_flush_rev`` is the last revision of the last write to the file. If that write was
    interrupted, the file contains only some of its revisions.
    """

    def __init__(self, disk: DiskIndex | None = None, partial_flush_rev: bytes = b"") -> None:
        self.disk = disk
        self._partial_flush_rev = partial_flush_rev
        self._active = Memtable()
        self._frozen: list[IndexLayer] = []  # the oldest first
        self._waiting_changes = 0  # in frozen layers that are not being flushed yet
        self._long_keys = Memtable()
        self._history = CountHistory(partial_flush_rev)
        self.creation_orders = CreationOrderCache(self._history)
        if disk is not None:
            self._retain_long_keys(dict(disk.iter_long_keys()))

    def __len__(self) -> int:
        """The number of live keys."""
        on_disk = 0 if self.disk is None else self.disk.live_count
        return on_disk + sum([layer.count_change(b"", None) for layer in self._layers()])

    @property
    def unflushed_changes(self) -> int:
        """The number of changes in memory that are not being written to the file."""
        return len(self._active) + self._waiting_changes

    @property
    def frozen_changes(self) -> int:
        """The number of changes in the layers that are being written or wait for it."""
        return sum([len(layer) for layer in self._frozen])

    def _layers(self) -> list[IndexLayer]:
        """Return the layers in memory, from bottom to top."""
        return [self._long_keys, *self._frozen, self._active]

    # Single keys

    def _find_entry(self, key: bytes) -> KeyIndex | None:
        """Return the index entry of a key."""
        entry = self._active.newest.get(key)
        return self._find_in_lower_layers(key) if entry is None else entry

    def _find_in_lower_layers(self, key: bytes) -> KeyIndex | None:
        """Return the index entry of a key, ignoring the newest layer."""
        for layer in reversed(self._frozen):
            entry = layer.find_entry(key)
            if entry is not None:
                return entry
        if self.disk is None:
            return None
        if len(key) >= LMDB_MAX_KEY_BYTES or not key:
            return self._long_keys.newest.get(key)
        return self.disk.find_entry(key)

    def _find_previous_entry(self, rev: RevKey) -> KeyIndex | None:
        """Return the index entry that a key had before this revision."""
        entry = self._active.older.get(rev)
        if entry is not None:
            return entry
        for layer in reversed(self._frozen):
            entry = layer.find_previous_entry(rev)
            if entry is not None:
                return entry
        return None if self.disk is None else self.disk.find_previous_entry(rev)

    def current_revision(self, key: bytes) -> RevKey | None:
        """Return the current revision of a key, or None if it does not exist."""
        entry = self._find_entry(key)
        return None if entry is None or is_deleted_entry(entry) else entry_revision(entry)

    def live_entry_before(self, key: bytes, bound: bytes) -> KeyIndex | None:
        """Return the entry that a key had just before `bound`, or None if it did not exist then."""
        entry = self._find_entry(key)
        if entry is not None and entry >= bound:
            entry = entry_as_of(entry, bound, self._find_previous_entry)
        return None if entry is None or is_deleted_entry(entry) else entry

    def revision_at(self, key: bytes, main: int) -> RevKey | None:
        """Return the revision that a key had at revision `main`, or None if it did not exist
        then."""
        entry = self.live_entry_before(key, rev_lower_bound(main + 1))
        return None if entry is None else entry_revision(entry)

    def previous_revision(self, rev: RevKey) -> RevKey | None:
        """Return the revision that a key had before this one, or None if it did not exist."""
        entry = self._find_previous_entry(rev)
        return None if not entry or is_deleted_entry(entry) else entry_revision(entry)

    def accounts_for_revision(self, key: bytes, rev: RevKey, compact_rev: int) -> bool:
        """Whether the index accounts for a record of a key. Of the revisions up to ``compact_rev``,
        it only has to know that they are not the newest."""
        entry, is_delete = self._find_entry(key), len(rev) > REV_KEY_LEN
        if main_revision(rev) <= compact_rev:
            return is_delete if entry is None else entry[:REV_KEY_LEN] >= rev[:REV_KEY_LEN]
        if entry is None:
            return False
        indexed = self.live_entry_before(key, rev[:REV_KEY_LEN] + b"\xff")
        return is_delete if indexed is None else entry_revision(indexed) == rev

    def is_recreated_in_txn(self, rev: RevKey) -> bool:
        """Whether a revision is a put of a key that was deleted earlier in the same transaction."""
        entry = self._find_previous_entry(rev)
        return (
            entry is not None
            and is_deleted_entry(entry)
            and main_revision(entry) == main_revision(rev)
        )

    # Leases

    def get_lease_id(self, key: bytes) -> int:
        """Return the lease of a key, or 0 if it has none."""
        for layer in reversed(self._layers()):
            lease = layer.find_lease(key)
            if lease is not None:
                return lease
        return 0 if self.disk is None else self.disk.get_lease_id(key)

    def iter_lease_keys(
        self, lease: int, excluded: KeyRangeSet | None = None
    ) -> Iterator[list[bytes]]:
        """Iterate over the keys of a lease in no particular order, a page at a time. Pages may be
        empty. Between pages, the index may be flushed, but nothing else may change.

        Keys in ``excluded`` are omitted, and most of them are not even read.
        """
        layers = self._layers()
        # -1 stands for the file. A key belongs to the highest layer that has changed its lease.
        for level in range(-1, len(layers)):
            above = [layer for layer in layers[level + 1 :] if layer.may_change_leases()]
            position: bytes | None = b""
            size = _FIRST_LEASE_PAGE_KEYS
            while position is not None:
                source = self.disk if level < 0 else layers[level]
                if not isinstance(source, (DiskIndex, Memtable)):
                    break
                keys, position = source.read_lease_keys(lease, position, size)
                if not keys:
                    break
                size = min(4 * size, KEYS_PER_PAGE)
                if excluded is not None:
                    keys = [key for key in keys if key not in excluded]
                    if not keys:
                        size = _FIRST_LEASE_PAGE_KEYS
                    if position is not None:
                        position = _skip_lease_keys(position, excluded)
                for layer in above:
                    keys = [key for key in keys if layer.find_lease(key) is None]
                yield keys

    def copy_leases(self) -> LayeredIndex:
        """Return an index on which `iter_lease_keys` is not affected by later writes. It is valid
        until the file changes."""
        copy = LayeredIndex()
        copy.disk, copy._frozen = self.disk, list(self._frozen)
        copy._active.leased = dict(self._active.leased)
        copy._active.lease_keys = self._active.lease_keys.copy()
        return copy

    # Writing

    def put(self, key: bytes, rev: RevKey, main: int, lease: int) -> tuple[int, int, RevKey | None]:
        """Put a key at `rev`, whose main revision is `main`, with a lease (0: none).

        Returns the create revision and the version of the put, and the previous live revision (None
        if there was none).
        """
        layer = self._active
        layer.last_rev = rev
        previous = layer.newest.get(key)
        kind = KIND_LEASED if lease else KIND_PUT
        if previous is None:
            previous = self._find_in_lower_layers(key)
            if len(key) >= LMDB_MAX_KEY_BYTES or not key:
                layer.long_keys.add(key)
            if previous is None:
                layer.newest[key] = new_entry(rev, kind, main, 1) if lease else rev
                layer.added.add(key)
                self._history.add(rev, key)
                if lease:
                    layer.set_lease(key, lease)
                return main, 1, None
            was_deleted = is_deleted_entry(previous)
            if was_deleted:
                layer.added.add(key)
                layer.recreated.add(key)
        else:
            was_deleted = is_deleted_entry(previous)
            if was_deleted:
                layer.deleted.remove(key)
        if was_deleted:
            self._history.add(rev, key)
        layer.older[rev] = previous
        entry, create_rev, version = entry_after_put(previous, rev, main, kind)
        layer.newest[key] = entry
        if lease or has_lease(previous):
            layer.set_lease(key, lease)
        return create_rev, version, None if was_deleted else entry_revision(previous)

    def find_live_keys(self, keys: list[bytes]) -> LiveKeys:
        """Return those of these ascending keys that exist."""
        return filter_live_keys(keys, [self._find_entry(key) or b"" for key in keys])

    def iter_live_keys_among(self, batches: Iterable[list[bytes]]) -> Iterator[LiveKeys]:
        """Apply `find_live_keys` to each batch, with empty pages in between while that waits for
        the disk. Between pages, the index may be flushed, but nothing else may change."""
        for keys in batches:
            entries: list[KeyIndex] = []
            timer = StepTimer()
            for key in keys:
                entries.append(self._find_entry(key) or b"")
                if timer.is_over():
                    yield [], []
                    timer = StepTimer()
            yield filter_live_keys(keys, entries)

    def iter_live_keys(self, key: bytes, end: bytes, emptied: KeyRangeSet) -> Iterator[LiveKeys]:
        """Iterate over the live keys of a range, a page at a time, for a caller that deletes them.
        Between pages, the index may be flushed, but nothing else may change.

        ``emptied`` has ranges that are known to have no live keys, and this one is added to it.
        Otherwise, overlapping deletes would go through the same tombstones again and again.
        """
        assert end, "not a range"
        upper = None if end == OPEN_RANGE_END else end
        start: bytes | None = key
        size = min(_FIRST_DELETE_PAGE_KEYS, KEYS_PER_PAGE)
        while start is not None:
            keys, entries, start = self._read_page(emptied.skip(start), upper, size)
            if keys:
                emptied.add(key, keys[-1] + b"\0")
            # This avoids reading deleted keys after the last live one.
            if start is not None and not self.count(start, end):
                start = None
            size = KEYS_PER_PAGE
            yield filter_live_keys(keys, entries)

    def delete(self, live: LiveKeys, main: int, sub: int, *, as_run: bool = False) -> list[RevKey]:
        """Delete at least one key, and return the tombstones, whose sub revisions start at `sub`.

        ``as_run`` is for the parts of a large delete: see `TombstoneRun`.
        """
        keys, entries = live
        tombstones = encode_tombstone_keys(main, sub, len(keys))
        if as_run:
            self._get_open_run(keys[0], main, sub).extend(keys, entries)
            self._waiting_changes += 2 * len(keys)  # as in a memtable
        else:
            self._active.delete(keys, entries, tombstones)
        self._history.extend(tombstones, keys)
        return tombstones

    def _get_open_run(self, key: bytes, main: int, sub: int) -> TombstoneRun:
        """Return the run that continues with this delete, which may be a new one."""
        self._freeze_active()
        run = self._frozen[-1] if self._frozen else None
        if (
            isinstance(run, TombstoneRun)
            and (run.main, run.sub + len(run.keys)) == (main, sub)
            and run.last_key < key
            and len(run.keys) < KEYS_PER_RUN
        ):
            return run
        new_run = TombstoneRun(main, sub)
        self._frozen.append(new_run)
        return new_run

    # Ranges

    def _read_page(
        self,
        start: bytes,
        end: bytes | None,
        size: int,
        *,
        include_deleted: bool = False,
        reverse: bool = False,
    ) -> IndexPage:
        """Return the first keys of a range, or with `reverse` the last ones, in ascending order.

        Each layer contributes up to `size` keys. The page includes deleted keys that are still in
        memory, and with `include_deleted` all deleted keys.
        """
        disk_runs: list[KeyValueColumns] = []
        if self.disk is not None:
            disk_runs = self.disk.read_range(
                start, end, size, include_deleted=include_deleted, reverse=reverse
            )
        runs = [run for run, _ in disk_runs]
        layers = self._layers()
        for layer in layers:
            if isinstance(layer, Memtable) and layer.added:
                run = list(islice(layer.added.irange(start, end, (True, False), reverse), size))
                runs.append(run[::-1] if reverse else run)
        keys, next_key = _merge_sorted_runs(runs, size, reverse)
        entries: list[KeyIndex | None]
        if disk_runs and len(keys) == len(runs[0]) and keys == runs[0]:
            entries = disk_runs[0][1]  # type: ignore[assignment] # lists are invariant
        elif disk_runs:
            disk_entries = dict(
                chain.from_iterable(zip(*columns, strict=True) for columns in disk_runs)
            )
            entries = list(map(disk_entries.get, keys))
        else:
            entries = [None] * len(keys)
        # From bottom to top, because each layer overrides those below it.
        for layer in layers if keys else ():
            if isinstance(layer, Memtable) and layer.newest:
                entries = list(map(layer.newest.get, keys, entries))
            elif isinstance(layer, TombstoneRun) and layer.overlaps(keys[0], keys[-1]):
                entries = list(map(layer.find_entries(keys[0], keys[-1]).get, keys, entries))
        assert all(entries), f"a key without an entry after {start!r}"
        return keys, entries, next_key  # type: ignore[return-value] # None was ruled out above

    def iter_batches(
        self, key: bytes, end: bytes, bound: bytes, first_size: int = 0, *, reverse: bool = False
    ) -> Iterator[IndexRows]:
        """Iterate over the keys and entries of a range as of just before `bound`, in key order.

        They include some deleted keys, but not those that are known to be irrelevant. Each batch is
        based on at most `KEYS_PER_PAGE` keys, and the first on `first_size` if that is smaller.
        Between batches, keys can be put, deleted, and compacted up to that revision.
        """
        if not end:
            entry = self.live_entry_before(key, bound)
            yield ([], []) if entry is None else ([key], [entry])
            return
        upper = None if end == OPEN_RANGE_END else end
        size = min(first_size or KEYS_PER_PAGE, KEYS_PER_PAGE)
        while True:
            needs_deleted = self.disk is not None and (
                self._partial_flush_rev >= bound or self.disk.has_deletes_since(bound)
            )
            keys, entries, position = self._read_page(
                key, upper, size, include_deleted=needs_deleted, reverse=reverse
            )
            if reverse:
                keys, entries = keys[::-1], entries[::-1]
            batch = _entries_as_of(entries, bound, self._find_previous_entry)
            while len(batch) < len(keys):
                yield keys[: len(batch)], batch
                keys, entries = keys[len(batch) :], entries[len(batch) :]
                batch = _entries_as_of(entries, bound, self._find_previous_entry)
            yield keys, batch
            if position is None:
                return
            # The next batch starts at a key, because keys can be added or removed in between.
            key, upper = (key, position) if reverse else (position, upper)
            size = min(8 * size, KEYS_PER_PAGE)

    def keys_after(self, key: bytes | None, size: int) -> list[bytes]:
        """Return some keys after `key` (None: the first ones), based on `size` entries.

        Includes deleted keys. The result is empty only at the end.
        """
        return self._read_page(
            b"" if key is None else key + b"\0", None, size, include_deleted=True
        )[0]

    def next_live_keys(self, start: bytes, size: int) -> list[tuple[bytes, RevKey]]:
        """Return the next `size` live keys from `start` on, with their current revisions."""
        pairs: list[tuple[bytes, RevKey]] = []
        next_key: bytes | None = start
        while next_key is not None and len(pairs) < size:
            keys, entries, next_key = self._read_page(next_key, None, size)
            rows = zip(keys, entries, strict=True)
            pairs += [
                (key, entry_revision(entry)) for key, entry in rows if not is_deleted_entry(entry)
            ]
        return pairs[:size]

    def iter_key_revisions(self, key: bytes, compact_rev: int) -> Iterator[RevKey]:
        """Iterate over the revisions of a key, newest first, including deletes.

        This omits the revisions that a compaction at `compact_rev` would delete.
        """
        entry = self._find_entry(key)
        while entry:
            rev = entry_revision(entry)
            is_compacted = rev < rev_lower_bound(compact_rev + 1)
            if is_compacted and is_deleted_entry(entry) and rev < rev_lower_bound(compact_rev):
                return
            yield rev
            if is_compacted or len(entry) == REV_KEY_LEN:
                return
            entry = self._find_previous_entry(rev)

    def count(self, key: bytes, end: bytes) -> int:
        """Return the number of live keys in a range."""
        if not end:
            return 0 if self.current_revision(key) is None else 1
        upper = None if end == OPEN_RANGE_END else end
        count = 0 if self.disk is None else self.disk.count(key, upper)
        for layer in self._layers():
            count += layer.count_change(key, upper)
        return count

    def count_before(self, key: bytes, end: bytes, bound: bytes) -> int | None:
        """Return the number of keys that a range had just before `bound`. Return None if it has to
        be scanned for that, or if scanning is cheaper."""
        if not end:
            return 0 if self.live_entry_before(key, bound) is None else 1
        count, upper = self.count(key, end), None if end == OPEN_RANGE_END else end
        max_changes = KEYS_PER_PAGE + count * UNDONE_CHANGES_PER_KEY
        change = self._history.count_change(key, upper, bound, max_changes)
        return None if change is None else count - change

    # Building the index from records at startup

    def replace_contents(self, other: LayeredIndex) -> None:
        """Take over the content of another index. Chunked reads can continue."""
        self.disk, self._partial_flush_rev = other.disk, other._partial_flush_rev
        self._active, self._frozen, self._long_keys = other._active, other._frozen, other._long_keys
        self._waiting_changes, self._history = other._waiting_changes, other._history
        self.creation_orders = other.creation_orders

    def replay_records(self, records: Iterable[KeyValuePair], *, verify: bool = False) -> None:
        """Add records that the index does not contain yet, in revision order.

        If the first record of a key is not its first revision, a compaction has deleted the earlier
        ones. With `verify`, raises IndexMismatchError if a record contradicts the index.
        """
        for item in records:
            rev, record = RevKey(item[0]), item[1]
            key = decode_key(record)
            if rev <= self._partial_flush_rev and (self._find_entry(key) or b"") >= rev:
                continue
            self._active.last_rev = rev
            if len(rev) > REV_KEY_LEN:
                self._replay_delete(key, rev)
                continue
            create_rev, version = decode_create_rev_and_version(record) if record else (0, 0)
            lease = decode_lease_id(record)
            if version != 1 and self._find_entry(key) is None:
                kind = KIND_LEASED if lease else KIND_PUT
                self._add_new_key(key, new_entry(rev, kind, create_rev, version), lease)
            elif self.put(key, rev, main_revision(rev), lease)[:2] != (create_rev, version):
                if verify:
                    raise IndexMismatchError(
                        f"revision {rev.hex()} cannot be version {version} of its key"
                    )
                newest = self._active.newest
                newest[key] = with_create_rev_and_version(newest[key], create_rev, version)
        # A compaction may have left gaps between the records.
        self._history.discard_through(self._active.last_rev)

    def _add_new_key(self, key: bytes, entry: KeyIndex, lease: int) -> None:
        """Add a key without any known older revisions."""
        layer = self._active
        layer.newest[key] = entry
        layer.added.add(key)
        if lease:
            layer.set_lease(key, lease)
        if len(key) >= LMDB_MAX_KEY_BYTES or not key:
            layer.long_keys.add(key)

    def _replay_delete(self, key: bytes, rev: RevKey) -> None:
        """Add a tombstone.

        If the key is unknown or already deleted, the only known fact is that it was deleted.
        """
        entry = self._find_entry(key)
        if entry is not None and not is_deleted_entry(entry):
            self._active.delete([key], [entry], [rev])
            return
        layer = self._active
        if key not in layer.newest:
            layer.added.add(key)
            layer.deleted.add(key)
            if entry is not None:
                layer.recreated.add(key)
            if len(key) >= LMDB_MAX_KEY_BYTES or not key:
                layer.long_keys.add(key)
        layer.older[rev] = b"" if entry is None else entry
        layer.newest[key] = (
            new_entry(rev, TOMBSTONE_MARK, 0, 0)
            if entry is None
            else entry_after_delete(entry, rev)
        )

    # Writing to the file

    def _freeze_active(self) -> None:
        if self._active:
            self._waiting_changes += len(self._active)
            self._frozen.append(self._active)
            self._active = Memtable()

    def begin_flush(self) -> list[IndexLayer]:
        """Return all layers that must be written to the file, in this order.

        Each remains readable until `finish_flush` is called for it.
        """
        self._freeze_active()
        self._waiting_changes = 0
        return list(self._frozen)

    def finish_flush(self, written: Memtable, disk: DiskIndex) -> None:
        """Use the new state of the file, to which the oldest layer was written."""
        layer = self._frozen.pop(0)
        assert layer.last_rev == written.last_rev, (layer.last_rev, written.last_rev)
        self._retain_long_keys({key: written.newest[key] for key in written.long_keys})
        self.disk = disk

    def _retain_long_keys(self, entries: dict[bytes, KeyIndex]) -> None:
        """Keep the entries of keys that are too long for the file."""
        layer = self._long_keys
        added: list[bytes] = []
        deleted: list[bytes] = []
        for key in sorted(entries):
            previous, is_deleted = layer.newest.get(key), is_deleted_entry(entries[key])
            was_deleted = previous is not None and is_deleted_entry(previous)
            if previous is None:
                added.append(key)
            if is_deleted and not was_deleted:
                deleted.append(key)
            elif was_deleted and not is_deleted:
                layer.deleted.remove(key)
        layer.newest.update(entries)
        layer.added.update(added)
        layer.deleted.update(deleted)

    def compact_memory(self, main: int) -> None:
        """Remove from memory what cannot be read any more after a compaction at `main`."""
        layer, bound = self._long_keys, rev_lower_bound(main)
        self._history.discard_through(bound)
        self.creation_orders.drop_through(bound)
        for key in [key for key in layer.deleted if layer.newest[key] < bound]:
            del layer.newest[key]
            layer.added.remove(key)
            layer.deleted.remove(key)


def _skip_lease_keys(position: bytes, excluded: KeyRangeSet) -> bytes | None:
    """Move a position for ``read_lease_keys`` past keys that are in ``excluded``."""
    start = position[:ORDERED_LEASE_KEY_BYTES]
    if excluded.covers(start, None):
        return None
    return max(position, excluded.skip(start)[:ORDERED_LEASE_KEY_BYTES])


def filter_live_keys(keys: list[bytes], entries: list[KeyIndex]) -> LiveKeys:
    """Omit the keys whose entry is empty, or that of a delete."""
    are_live = [bool(entry) and not is_deleted_entry(entry) for entry in entries]
    if all(are_live):
        return keys, entries
    return list(compress(keys, are_live)), list(compress(entries, are_live))


def _merge_sorted_runs(
    runs: list[list[bytes]], size: int, reverse: bool
) -> tuple[list[bytes], bytes | None]:
    """Merge the keys of several ascending lists, and return where to continue.

    A list of `size` keys may be incomplete, so nothing is known beyond its last key (with
    `reverse`: its first key).
    """
    truncated = [run for run in runs if len(run) >= size]
    next_key: bytes | None = None
    if truncated and reverse:
        next_key = floor = max([run[0] for run in truncated])
        runs = [run[bisect_left(run, floor) :] for run in runs]
    elif truncated:
        ceiling = min([run[-1] for run in truncated])
        runs, next_key = [run[: bisect_right(run, ceiling)] for run in runs], ceiling + b"\0"
    runs = [run for run in runs if run]
    if len(runs) == 1:
        return runs[0], next_key
    # Python sorts ascending runs in linear time. Deduplicating with a set would shuffle them.
    return list(dict.fromkeys(sorted(chain.from_iterable(runs)))), next_key


def _entries_as_of(
    entries: list[KeyIndex], bound: bytes, find_previous: PreviousEntryLookup
) -> list[KeyIndex]:
    """Apply `entry_as_of` to as many keys as one step allows. A key that had not been written yet
    counts as deleted, so that the number of entries shows how much work was done."""
    # Most keys have not been written since.
    if not entries or max(entries) < bound:
        return entries
    older: list[KeyIndex] = []
    timer = StepTimer()
    for entry in entries:
        older.append(entry_as_of(entry, bound, find_previous) or _MISSING_ENTRY)
        if entry >= bound and timer.is_over():
            break
    return older
