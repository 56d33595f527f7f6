"""The index: the revisions of each key, in key order.

Most of it is in a file (``disk_index.py``), so that a member starts quickly, however many keys it
has. Newer changes are in memtables. Each layer takes precedence over those below it:

- active: changes since the last flush started
- frozen: changes that are being flushed; otherwise empty
- long keys: keys that are too long for the file, which always stay in memory
- disk: the file after the last flush; None if nothing has been flushed yet

As in etcd, a range is [key, end). If ``end`` is empty, the range is a single key. If ``end`` is one
zero byte, it contains all keys from ``key`` on.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

from kvorum.common.types import KeyValuePair, RevKey
from kvorum.member.backend import LMDB_MAX_KEY_BYTES, KeyValueColumns
from kvorum.member.mvcc.index.delete_plan import RangeDeleteBatch, RangeDeletePlan
from kvorum.member.mvcc.index.disk_index import DiskIndex
from kvorum.member.mvcc.index.key_index import (
    KIND_LEASED,
    KIND_PUT,
    KeyIndex,
    PreviousEntryLookup,
    entry_after_delete,
    entry_after_put,
    entry_revision,
    has_lease,
    is_deleted_entry,
    live_revisions,
    new_entry,
    revision_as_of,
    with_create_rev_and_version,
)
from kvorum.member.mvcc.index.memtable import Memtable
from kvorum.member.mvcc.index.sorted_set import add_sorted_keys
from kvorum.member.mvcc.kv_codec import decode_create_rev_and_version, decode_key, decode_lease_id
from kvorum.member.mvcc.revision import (
    REV_KEY_LEN,
    TOMBSTONE_MARK,
    encode_tombstone_keys,
    main_revision,
    rev_lower_bound,
)

DeletedKey = tuple[RevKey, bytes, bytes, RevKey]
"""A deleted key: the tombstone, the key, the record, and the previous live revision."""
IndexPage = tuple[list[bytes], list[KeyIndex], bytes | None]
"""Consecutive keys of a range, their index entries, and where to continue (None: at the end)."""
OPEN_RANGE_END: Final = b"\x00"
KEYS_PER_PAGE: Final = 1000
"""How many keys to read at a time if it is unknown how many are needed."""
_NO_LIMIT: Final = 1 << 62


class IndexMismatchError(Exception):
    """Raised when a record contradicts the index entry of its key.

    This means that the index is wrong.
    """


class LayeredIndex:
    """The index entries of all keys.

    ``disk`` is the part in the file, or None if there is no file. After each step of a compaction
    in the file, it must be replaced.

    If a write to the file was interrupted, the file contains only some of its revisions. In this
    case, ``partial_flush_rev`` is the last revision of that write.
    """

    def __init__(self, disk: DiskIndex | None = None, partial_flush_rev: bytes = b"") -> None:
        self.disk = disk
        self._partial_flush_rev = partial_flush_rev
        self._active = Memtable()
        self._frozen = Memtable()
        self._long_keys = Memtable()
        self._delete_plans: dict[tuple[bytes, bytes], RangeDeletePlan] = {}
        if disk is not None:
            self._retain_long_keys(dict(disk.iter_long_keys()))

    def __len__(self) -> int:
        """The number of live keys."""
        on_disk = 0 if self.disk is None else self.disk.live_count
        return on_disk + sum(len(layer.added) - len(layer.deleted) for layer in self._memtables())

    def flushed_keys_for_lease(self, lease: int) -> list[bytes]:
        """Return the keys that the file lists under a lease, except those that have since been
        detached or moved to another lease."""
        if self.disk is None:
            return []
        frozen, active = self._frozen.leased, self._active.leased
        keys = self.disk.keys_for_lease(lease)
        return [key for key in keys if active.get(key, frozen.get(key, lease)) == lease]

    def unflushed_leased_keys(self) -> list[tuple[bytes, int]]:
        """Return the keys that received a lease since the last write to the file started, with the
        lease."""
        return [(key, lease) for key, lease in self._active.leased.items() if lease]

    @property
    def unflushed_changes(self) -> int:
        """The number of changes in memory that are not being written to the file."""
        return len(self._active)

    @property
    def flush_backlog(self) -> int:
        """Like `unflushed_changes`, but without those of the largest delete, which has two for each
        key. A single request says nothing about whether the file keeps up with the writes."""
        return len(self._active) - 2 * self._active.largest_delete

    def _memtables(self) -> tuple[Memtable, Memtable, Memtable]:
        """Return the layers in memory, from bottom to top."""
        return self._long_keys, self._frozen, self._active

    # Single keys

    def _find_entry(self, key: bytes) -> KeyIndex | None:
        """Return the index entry of a key."""
        entry = self._active.newest.get(key)
        return self._find_in_lower_layers(key) if entry is None else entry

    def _find_in_lower_layers(self, key: bytes) -> KeyIndex | None:
        """Return the index entry of a key, ignoring the newest layer."""
        entry = self._frozen.newest.get(key)
        if entry is not None or self.disk is None:
            return entry
        if len(key) >= LMDB_MAX_KEY_BYTES or not key:
            return self._long_keys.newest.get(key)
        return self.disk.find_entry(key)

    def _find_previous_entry(self, rev: RevKey) -> KeyIndex | None:
        """Return the index entry that a key had before this revision."""
        entry = self._active.older.get(rev)
        if entry is None:
            entry = self._frozen.older.get(rev)
            if entry is None and self.disk is not None:
                return self.disk.find_previous_entry(rev)
        return entry

    def current_revision(self, key: bytes) -> RevKey | None:
        """Return the current revision of a key, or None if it does not exist."""
        entry = self._find_entry(key)
        return None if entry is None or is_deleted_entry(entry) else entry_revision(entry)

    def revision_at(self, key: bytes, main: int) -> RevKey | None:
        """Return the revision that a key had at revision `main`, or None if it did not exist
        then."""
        entry = self._find_entry(key)
        return (
            None
            if entry is None
            else revision_as_of(entry, rev_lower_bound(main + 1), self._find_previous_entry)
        )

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
        indexed_rev = revision_as_of(entry, rev[:REV_KEY_LEN] + b"\xff", self._find_previous_entry)
        return indexed_rev is None if is_delete else indexed_rev == rev

    def get_lease_id(self, key: bytes) -> int:
        """Return the lease of a key, or 0 if it has none."""
        for layer in (self._active, self._frozen):
            if key in layer.leased:
                return layer.leased[key]
        return 0 if self.disk is None else self.disk.get_lease_id(key)

    def is_recreated_in_txn(self, rev: RevKey) -> bool:
        """Whether a revision is a put of a key that was deleted earlier in the same transaction."""
        entry = self._find_previous_entry(rev)
        return (
            entry is not None
            and is_deleted_entry(entry)
            and main_revision(entry) == main_revision(rev)
        )

    # Writing

    def put(self, key: bytes, rev: RevKey, main: int, lease: int) -> tuple[int, int, RevKey | None]:
        """Put a key at `rev`, whose main revision is `main`, with a lease (0: none).

        Returns the create revision and the version of the put, and the previous live revision (None
        if there was none).
        """
        if self._delete_plans:
            self._invalidate_delete_plans(key, key)
        layer = self._active
        previous = layer.newest.get(key)
        kind = KIND_LEASED if lease else KIND_PUT
        if previous is None:
            previous = self._find_in_lower_layers(key)
            if len(key) >= LMDB_MAX_KEY_BYTES or not key:
                layer.long_keys.add(key)
            if previous is None:
                layer.newest[key] = new_entry(rev, kind, main, 1) if lease else rev
                layer.added.add(key)
                if lease:
                    layer.leased[key] = lease
                return main, 1, None
            was_deleted = is_deleted_entry(previous)
            if was_deleted:
                layer.added.add(key)
                layer.recreated.add(key)
        else:
            was_deleted = is_deleted_entry(previous)
            if was_deleted:
                layer.deleted.remove(key)
        layer.older[rev] = previous
        entry, create_rev, version = entry_after_put(previous, rev, main, kind)
        layer.newest[key] = entry
        if lease or has_lease(previous):
            layer.leased[key] = lease
        return create_rev, version, None if was_deleted else entry_revision(previous)

    def prepare_delete(self, key: bytes, end: bytes) -> bool:
        """Do a few milliseconds of the work of `delete` for a range, and return whether all that
        can be done in advance is done. This never changes the result of any other method.

        The memory is kept until `delete` or `discard_delete_plan` is called for the same range.
        """
        assert end, "a single key needs no preparation"
        plan = self._delete_plans.get((key, end))
        if plan is None:
            plan = self._delete_plans[key, end] = RangeDeletePlan(
                key, None if end == OPEN_RANGE_END else end
            )
        if plan.unread_ranges:
            keys, entries, next_key = self._read_page(*plan.unread_ranges[-1], KEYS_PER_PAGE)
            plan.add_batch(RangeDeleteBatch(keys, entries), next_key)
        return not plan.unread_ranges

    def discard_delete_plan(self, key: bytes, end: bytes) -> None:
        self._delete_plans.pop((key, end), None)

    def _invalidate_delete_plans(self, first: bytes, last: bytes) -> None:
        """Must be called for every change of keys. The bounds are inclusive."""
        for plan in self._delete_plans.values():
            plan.invalidate_range(first, last)

    def delete(self, key: bytes, end: bytes, main: int, sub: int) -> list[DeletedKey]:
        """Delete the live keys of a range, in key order.

        The tombstones have the main revision `main`, and sub revisions that increase from `sub`.
        """
        if not end:
            return self.delete_keys((key,), main, sub)
        while not self.prepare_delete(key, end):
            pass
        deleted: list[DeletedKey] = []
        keys: list[bytes] = []
        for batch in self._delete_plans.pop((key, end)).batches:
            deleted += self._add_tombstones(batch, main, sub + len(deleted))
            keys += batch.keys
        self._mark_deleted(keys)
        return deleted

    def delete_keys(self, keys: Iterable[bytes], main: int, sub: int) -> list[DeletedKey]:
        """Delete individual keys in the given order. Otherwise the same as `delete`."""
        entries = {key: entry for key in keys if (entry := self._find_entry(key)) is not None}
        batch = RangeDeleteBatch(list(entries), list(entries.values()))
        self._mark_deleted(sorted(batch.keys))
        return self._add_tombstones(batch, main, sub)

    def _mark_deleted(self, keys: list[bytes]) -> None:
        """Add ascending keys to the active memtable's ``deleted`` set. This is much faster than
        adding them one by one."""
        if keys:
            layer = self._active
            layer.deleted = add_sorted_keys(layer.deleted, keys)
            layer.largest_delete = max(layer.largest_delete, len(keys))
            self._invalidate_delete_plans(keys[0], keys[-1])

    def _add_tombstones(self, batch: RangeDeleteBatch, main: int, sub: int) -> list[DeletedKey]:
        layer, keys, suffixes = self._active, batch.keys, batch.suffixes
        # Sub revisions number the changes of a transaction, so the events are in key order.
        tombstones = encode_tombstone_keys(main, sub, len(keys))
        assert not keys or batch.newest_entry < tombstones[0], (batch.newest_entry.hex(), main, sub)
        _update_dict(layer.newest, keys, [tombstones[i] + suffixes[i] for i in range(len(keys))])
        _update_dict(layer.older, tombstones, batch.entries)
        for key in batch.leased_keys:
            layer.leased[key] = 0
        layer.long_keys.update(batch.long_keys)
        # Untyped for the same reason as in `_update_dict`.
        deleted: Any = zip(tombstones, keys, batch.records, batch.revisions, strict=True)
        return list(deleted)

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
        for layer in self._memtables():
            if layer.added:
                run = layer.added.keys(start, end, False, end is not None)
                runs.append(list(run[-size:] if reverse else islice(run, size)))
        keys, next_key = _merge_sorted_runs(runs, size, reverse)
        entries: list[KeyIndex | None] = []
        if disk_runs and len(keys) == len(runs[0]) and keys == runs[0]:
            entries = disk_runs[0][1]  # type: ignore[assignment] # lists are invariant
        elif disk_runs:
            disk_entries = dict(
                chain.from_iterable(zip(*columns, strict=True) for columns in disk_runs)
            )
            entries = list(map(disk_entries.get, keys))
        # From bottom to top, because each layer overrides those below it.
        for get in [layer.newest.get for layer in self._memtables() if layer.newest]:
            entries = list(map(get, keys, entries) if entries else map(get, keys))
        assert all(entries), f"a key without an entry after {start!r}"
        return keys, entries, next_key  # type: ignore[return-value] # None was ruled out above

    def range(self, key: bytes, end: bytes, limit: int = 0) -> list[RevKey]:
        """Return the current revisions of the live keys in a range, in key order.

        Returns at most `limit` revisions. 0 or less means no limit.
        """
        if not end:
            rev = self.current_revision(key)
            return [] if rev is None else [rev]
        max_count = limit if limit > 0 else _NO_LIMIT
        revs: list[RevKey] = []
        start: bytes | None = key
        upper = None if end == OPEN_RANGE_END else end
        size = min(max_count, KEYS_PER_PAGE)
        while start is not None and len(revs) < max_count:
            _, entries, start = self._read_page(start, upper, size)
            revs += live_revisions(entries)
            size = KEYS_PER_PAGE  # some keys were deleted, and there may be many more
        return revs[:max_count] if len(revs) > max_count else revs

    def range_at(self, key: bytes, end: bytes, main: int, limit: int = 0) -> list[RevKey]:
        """Like `range`, but return the revisions that the keys had at the main revision `main`."""
        max_count = limit if limit > 0 else _NO_LIMIT
        revs: list[RevKey] = []
        for batch in self.iter_revision_batches(
            key, end, rev_lower_bound(main + 1), min(max_count, KEYS_PER_PAGE)
        ):
            revs += batch
            if len(revs) >= max_count:
                break
        return revs[:max_count] if len(revs) > max_count else revs

    def range_descending(self, key: bytes, end: bytes, limit: int) -> list[RevKey]:
        """Return the current revisions of the last live keys in a range, in descending key order.

        Returns at most `limit` revisions. The range is read from its end, and only as far as
        necessary.
        """
        assert limit > 0, limit
        if not end:
            return self.range(key, end)
        revs: list[RevKey] = []
        upper = None if end == OPEN_RANGE_END else end
        size = min(limit, KEYS_PER_PAGE)
        while len(revs) < limit:
            _, entries, upper = self._read_page(key, upper, size, reverse=True)
            revs += reversed(live_revisions(entries))
            if upper is None:
                break
            size = KEYS_PER_PAGE
        return revs[:limit]

    def iter_revision_batches(
        self, key: bytes, end: bytes, bound: bytes, size: int
    ) -> Iterator[list[RevKey]]:
        """Iterate over the revisions of a range as of just before `bound`, in key order.

        Each batch is based on `size` entries. Between batches, keys can be put, deleted, and
        compacted up to that revision.
        """
        assert size > 0, size
        if not end:
            entry = self._find_entry(key)
            rev = None if entry is None else revision_as_of(entry, bound, self._find_previous_entry)
            yield [] if rev is None else [rev]
            return
        upper = None if end == OPEN_RANGE_END else end
        start: bytes | None = key
        while start is not None:
            # The next batch starts at a key, not at a position, because keys can be added or
            # removed in between.
            _, entries, start = self._read_page(start, upper, size, include_deleted=True)
            yield _revisions_as_of(entries, bound, self._find_previous_entry)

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

    def estimate_keys_to_scan(self, key: bytes, end: bytes) -> int:
        """Return roughly how many keys must be read to go through a range.

        This is at least the number of live keys. Of the deleted ones, only a limited number is
        counted.
        """
        if not end:
            return 1
        upper = None if end == OPEN_RANGE_END else end
        deleted = 0 if self.disk is None else self.disk.count_deleted(key, upper)
        for layer in self._memtables():
            if layer.deleted:
                deleted += len(layer.deleted.keys(key, upper, False, upper is not None))
        return self.count(key, end) + deleted

    def count_keys_and_long_key_bytes(self, key: bytes, end: bytes) -> tuple[int, int]:
        """Return the number of live keys in a range, and the total length of the long ones."""
        count, size = self.count(key, end), 0
        upper = None if end == OPEN_RANGE_END else end
        for layer in self._memtables():
            if count and (layer.long_keys or layer is self._long_keys):
                for keys, sign in (layer.added, 1), (layer.deleted, -1):
                    for candidate in keys.keys(key, upper, False, upper is not None):
                        if len(candidate) >= LMDB_MAX_KEY_BYTES:
                            size += sign * len(candidate)
        return count, size

    def count(self, key: bytes, end: bytes) -> int:
        """Return the number of live keys in a range."""
        if not end:
            return 0 if self.current_revision(key) is None else 1
        upper = None if end == OPEN_RANGE_END else end
        # The arguments for BTrees: the lowest and highest key, and whether to exclude them.
        bounds = (key, upper, False, upper is not None)
        count = 0 if self.disk is None else self.disk.count(key, upper)
        for layer in self._memtables():
            if layer.added:
                count += len(layer.added.keys(*bounds))
            if layer.deleted:
                count -= len(layer.deleted.keys(*bounds))
        return count

    def count_at(self, key: bytes, end: bytes, main: int) -> int:
        """Return the number of keys in a range that were live at revision `main`.

        This reads all of them.
        """
        return sum(
            map(len, self.iter_revision_batches(key, end, rev_lower_bound(main + 1), KEYS_PER_PAGE))
        )

    # Building the index from records at startup

    def replace_contents(self, other: LayeredIndex) -> None:
        """Take over the content of another index. Chunked reads can continue."""
        self.disk, self._partial_flush_rev = other.disk, other._partial_flush_rev
        self._active, self._frozen, self._long_keys = other._active, other._frozen, other._long_keys
        self._delete_plans.clear()

    def replay_records(self, records: Iterable[KeyValuePair], *, verify: bool = False) -> int:
        """Add records that the index does not contain yet, in revision order.

        Returns the size of the largest record in bytes. If the first record of a key is not its
        first revision, a compaction has deleted the earlier ones. With `verify`, raises
        IndexMismatchError if a record contradicts the index.
        """
        self._delete_plans.clear()
        max_size = 0
        for item in records:
            rev, record = RevKey(item[0]), item[1]
            if len(record) > max_size:
                max_size = len(record)
            key = decode_key(record)
            if rev <= self._partial_flush_rev and (self._find_entry(key) or b"") >= rev:
                continue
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
        return max_size

    def _add_new_key(self, key: bytes, entry: KeyIndex, lease: int) -> None:
        """Add a key without any known older revisions."""
        layer = self._active
        layer.newest[key] = entry
        layer.added.add(key)
        if lease:
            layer.leased[key] = lease
        if len(key) >= LMDB_MAX_KEY_BYTES or not key:
            layer.long_keys.add(key)

    def _replay_delete(self, key: bytes, rev: RevKey) -> None:
        """Add a tombstone.

        If the key is unknown or already deleted, the only known fact is that it was deleted.
        """
        entry = self._find_entry(key)
        if entry is not None and not is_deleted_entry(entry):
            self.delete_keys((key,), main_revision(rev), int.from_bytes(rev[9:REV_KEY_LEN], "big"))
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

    def freeze_memtable(self) -> Memtable:
        """Start writing all new changes to the file.

        They remain readable until `finish_flush` is called.
        """
        assert not self._frozen, "the index is being written already"
        self._frozen, self._active = self._active, Memtable()
        return self._frozen

    def finish_flush(self, disk: DiskIndex) -> Memtable:
        """Use the new state of the file after a write.

        Returns the layer that was written, which is no longer needed.
        """
        frozen = self._frozen
        self._retain_long_keys({key: frozen.newest[key] for key in frozen.long_keys})
        self.disk = disk
        self._frozen = Memtable()
        return frozen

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
        layer.added, layer.deleted = (
            add_sorted_keys(layer.added, added),
            add_sorted_keys(layer.deleted, deleted),
        )

    def compact_long_keys(self, main: int) -> None:
        """Remove long keys from memory that cannot be read any more after a compaction at
        `main`."""
        layer, bound = self._long_keys, rev_lower_bound(main)
        for key in [key for key in layer.deleted if layer.newest[key] < bound]:
            del layer.newest[key]
            layer.added.remove(key)
            layer.deleted.remove(key)


def _update_dict(table: Any, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
    rows: Any = zip(keys, values, strict=True)  # mypyc would unpack a typed one
    table.update(rows)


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


def _revisions_as_of(
    entries: list[KeyIndex], bound: bytes, find_previous: PreviousEntryLookup
) -> list[RevKey]:
    """Apply `revision_as_of` to many keys, and omit those that did not exist."""
    # Most keys have not been written since.
    if entries and max(entries) < bound:
        return live_revisions(entries)
    revs = [revision_as_of(entry, bound, find_previous) for entry in entries]
    return [rev for rev in revs if rev is not None]
