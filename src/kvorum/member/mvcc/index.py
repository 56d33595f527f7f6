"""The index: the revisions of each key, in key order.

Most of it is in a file (``stored.py``), so that a member starts quickly, however many keys it has.
Newer changes are in memory, in layers. Each layer takes precedence over those below it:

=======  ========================================================================
new      changes since the last write to the file started
old      changes that are being written to the file; otherwise empty
long     keys that are too long for the file, which always stay in memory
stored   the file after the last write; None if nothing has been written yet
=======  ========================================================================

As in etcd, a range is [key, end). If ``end`` is empty, the range is a single key. If ``end`` is one
zero byte, it contains all keys from ``key`` on.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

from kvorum.common.types import Item, RevKey
from kvorum.member.backend import KEY_LIMIT, Columns
from kvorum.member.mvcc.deletion import DeleteBatch, DeletePlan
from kvorum.member.mvcc.keyindex import (
    LEASED,
    PUT,
    FindOlder,
    KeyIndex,
    after_delete,
    after_put,
    as_of,
    founded,
    is_dead,
    is_leased,
    present,
    renumbered,
    revision,
)
from kvorum.member.mvcc.kv import create_and_version, key_of, lease_of
from kvorum.member.mvcc.layer import Layer
from kvorum.member.mvcc.revision import (
    REV_KEY_LEN,
    TOMBSTONE_MARK,
    before,
    main_of,
    tombstones_from,
)
from kvorum.member.mvcc.stored import StoredIndex
from kvorum.member.mvcc.tree import united

Deletion = tuple[RevKey, bytes, bytes, RevKey]
"""A deleted key: the tombstone, the key, the record, and the previous live revision."""
Page = tuple[list[bytes], list[KeyIndex], bytes | None]
"""Consecutive keys of a range, their index entries, and where to continue (None: at the end)."""
TO_THE_END: Final = b"\x00"
PAGE: Final = 1000
"""How many keys to look at together if it is unknown how many are needed."""
_ALL: Final = 1 << 62


class Mismatch(Exception):
    """Raised when a record contradicts the index entry of its key.

    This means that the index is wrong.
    """


class LayeredIndex:
    """The index entries of all keys.

    ``stored`` is the part in the file, or None if there is no file. After each step of a compaction
    in the file, it must be replaced.

    If a write to the file was interrupted, the file contains only some of its revisions. In this
    case, ``doubtful`` is the last revision of that write.
    """

    def __init__(self, stored: StoredIndex | None = None, doubtful: bytes = b"") -> None:
        self.stored = stored
        self._doubtful = doubtful
        self._new = Layer()
        self._old = Layer()
        self._long = Layer()
        self._plans: dict[tuple[bytes, bytes], DeletePlan] = {}
        if stored is not None:
            self._keep_long(dict(stored.long_keys()))

    def __len__(self) -> int:
        """The number of live keys."""
        below = 0 if self.stored is None else self.stored.total
        return below + sum(len(some.names) - len(some.dead) for some in self._layers())

    def held(self, lease: int) -> list[bytes]:
        """Return the keys that the file lists under a lease, except those that have since been
        detached or moved to another lease."""
        if self.stored is None:
            return []
        old, new = self._old.leased, self._new.leased
        held = self.stored.held(lease)
        return [key for key in held if new.get(key, old.get(key, lease)) == lease]

    def leased(self) -> list[tuple[bytes, int]]:
        """Return the keys that received a lease since the last write to the file started, with the
        lease."""
        return [(key, lease) for key, lease in self._new.leased.items() if lease]

    @property
    def changes(self) -> int:
        """The number of changes in memory that are not being written to the file."""
        return len(self._new)

    @property
    def backlog(self) -> int:
        """Like `changes`, but without those of the largest delete, which has two for each key. A
        single request says nothing about whether the file keeps up with the writes."""
        return len(self._new) - 2 * self._new.largest_delete

    def _layers(self) -> tuple[Layer, Layer, Layer]:
        """Return the layers in memory, from bottom to top."""
        return self._long, self._old, self._new

    # Single keys

    def _find(self, key: bytes) -> KeyIndex | None:
        """Return the index entry of a key."""
        found = self._new.newest.get(key)
        return self._below(key) if found is None else found

    def _below(self, key: bytes) -> KeyIndex | None:
        """Return the index entry of a key, ignoring the newest layer."""
        found = self._old.newest.get(key)
        if found is not None or self.stored is None:
            return found
        if len(key) >= KEY_LIMIT or not key:
            return self._long.newest.get(key)
        return self.stored.find(key)

    def _older(self, rev: RevKey) -> KeyIndex | None:
        """Return the index entry that a key had before this revision."""
        found = self._new.older.get(rev)
        if found is None:
            found = self._old.older.get(rev)
            if found is None and self.stored is not None:
                return self.stored.older(rev)
        return found

    def live(self, key: bytes) -> RevKey | None:
        """Return the current revision of a key, or None if it does not exist."""
        found = self._find(key)
        return None if found is None or is_dead(found) else revision(found)

    def live_at(self, key: bytes, main: int) -> RevKey | None:
        """Return the revision that a key had at revision `main`, or None if it did not exist
        then."""
        found = self._find(key)
        return None if found is None else as_of(found, before(main + 1), self._older)

    def previous(self, rev: RevKey) -> RevKey | None:
        """Return the revision that a key had before this one, or None if it did not exist."""
        found = self._older(rev)
        return None if not found or is_dead(found) else revision(found)

    def knows(self, key: bytes, rev: RevKey, compacted: int) -> bool:
        """Whether the index accounts for a record of a key. Of the revisions up to ``compacted``,
        it only has to know that they are not the newest."""
        found, is_delete = self._find(key), len(rev) > REV_KEY_LEN
        if main_of(rev) <= compacted:
            return is_delete if found is None else found[:REV_KEY_LEN] >= rev[:REV_KEY_LEN]
        if found is None:
            return False
        then = as_of(found, rev[:REV_KEY_LEN] + b"\xff", self._older)
        return then is None if is_delete else then == rev

    def lease_of(self, key: bytes) -> int:
        """Return the lease of a key, or 0 if it has none."""
        for layer in (self._new, self._old):
            if key in layer.leased:
                return layer.leased[key]
        return 0 if self.stored is None else self.stored.lease_of(key)

    def is_reborn(self, rev: RevKey) -> bool:
        """Whether a revision is a put of a key that was deleted earlier in the same transaction."""
        found = self._older(rev)
        return found is not None and is_dead(found) and main_of(found) == main_of(rev)

    # Writing

    def put(self, key: bytes, rev: RevKey, main: int, lease: int) -> tuple[int, int, RevKey | None]:
        """Put a key at `rev`, whose main revision is `main`, with a lease (0: none).

        Returns the create revision and the version of the put, and the previous live revision (None
        if there was none).
        """
        if self._plans:
            self._invalidate_plans(key, key)
        layer = self._new
        found = layer.newest.get(key)
        kind = LEASED if lease else PUT
        if found is None:
            found = self._below(key)
            if len(key) >= KEY_LIMIT or not key:
                layer.long.add(key)
            if found is None:
                layer.newest[key] = founded(rev, kind, main, 1) if lease else rev
                layer.names.add(key)
                if lease:
                    layer.leased[key] = lease
                return main, 1, None
            was_dead = is_dead(found)
            if was_dead:
                layer.names.add(key)
                layer.reborn.add(key)
        else:
            was_dead = is_dead(found)
            if was_dead:
                layer.dead.remove(key)
        layer.older[rev] = found
        entry, created, version = after_put(found, rev, main, kind)
        layer.newest[key] = entry
        if lease or is_leased(found):
            layer.leased[key] = lease
        return created, version, None if was_dead else revision(found)

    def prepare_delete(self, key: bytes, end: bytes) -> bool:
        """Do a few milliseconds of the work of `delete` for a range, and return whether all that
        can be done in advance is done. This never changes the result of any other method.

        The memory is kept until `delete` or `discard_prepared` is called for the same range.
        """
        assert end, "a single key needs no preparation"
        plan = self._plans.get((key, end))
        if plan is None:
            plan = self._plans[key, end] = DeletePlan(key, None if end == TO_THE_END else end)
        if plan.unread:
            keys, entries, rest = self._page(*plan.unread[-1], PAGE)
            plan.add(DeleteBatch(keys, entries), rest)
        return not plan.unread

    def discard_prepared(self, key: bytes, end: bytes) -> None:
        self._plans.pop((key, end), None)

    def _invalidate_plans(self, first: bytes, last: bytes) -> None:
        """Must be called for every change of keys. The bounds are inclusive."""
        for plan in self._plans.values():
            plan.invalidate(first, last)

    def delete(self, key: bytes, end: bytes, main: int, sub: int) -> list[Deletion]:
        """Delete the live keys of a range, in key order.

        The tombstones have the main revision `main`, and sub revisions that increase from `sub`.
        """
        if not end:
            return self.delete_keys((key,), main, sub)
        while not self.prepare_delete(key, end):
            pass
        deleted: list[Deletion] = []
        keys: list[bytes] = []
        for batch in self._plans.pop((key, end)).batches:
            deleted += self._add_tombstones(batch, main, sub + len(deleted))
            keys += batch.keys
        self._mark_deleted(keys)
        return deleted

    def delete_keys(self, keys: Iterable[bytes], main: int, sub: int) -> list[Deletion]:
        """Delete individual keys in the given order. Otherwise the same as `delete`."""
        entries = {key: found for key in keys if (found := self._find(key)) is not None}
        batch = DeleteBatch(list(entries), list(entries.values()))
        self._mark_deleted(sorted(batch.keys))
        return self._add_tombstones(batch, main, sub)

    def _mark_deleted(self, keys: list[bytes]) -> None:
        """Add ascending keys to ``dead``, which is much faster for all of them together."""
        if keys:
            layer = self._new
            layer.dead = united(layer.dead, keys)
            layer.largest_delete = max(layer.largest_delete, len(keys))
            self._invalidate_plans(keys[0], keys[-1])

    def _add_tombstones(self, batch: DeleteBatch, main: int, sub: int) -> list[Deletion]:
        layer, keys, suffixes = self._new, batch.keys, batch.suffixes
        # Sub revisions number the changes of a transaction, so the events are in key order.
        tombstones = tombstones_from(main, sub, len(keys))
        assert not keys or batch.newest < tombstones[0], (batch.newest.hex(), main, sub)
        _update(layer.newest, keys, [tombstones[at] + suffixes[at] for at in range(len(keys))])
        _update(layer.older, tombstones, batch.entries)
        for key in batch.leased:
            layer.leased[key] = 0
        layer.long.update(batch.long)
        # Untyped for the same reason as in `_update`.
        deleted: Any = zip(tombstones, keys, batch.records, batch.revisions, strict=True)
        return list(deleted)

    # Ranges

    def _page(
        self,
        start: bytes,
        end: bytes | None,
        size: int,
        *,
        past: bool = False,
        back: bool = False,
    ) -> Page:
        """Return the first keys of a range, or with `back` the last ones, in ascending order.

        Each layer contributes up to `size` keys. The page includes deleted keys that are still in
        memory, and with `past` all deleted keys.
        """
        stored: list[Columns] = []
        if self.stored is not None:
            stored = self.stored.runs(start, end, size, past=past, back=back)
        runs = [names for names, _ in stored]
        for layer in self._layers():
            if layer.names:
                names = layer.names.keys(start, end, False, end is not None)
                runs.append(list(names[-size:] if back else islice(names, size)))
        keys, rest = _merged(runs, size, back)
        found: list[KeyIndex | None] = []
        if stored and len(keys) == len(runs[0]) and keys == runs[0]:
            found = stored[0][1]  # type: ignore[assignment] # more than it may hold
        elif stored:
            below = dict(chain.from_iterable(zip(*columns, strict=True) for columns in stored))
            found = list(map(below.get, keys))
        # From bottom to top, because each layer overrides those below it.
        for get in [layer.newest.get for layer in self._layers() if layer.newest]:
            found = list(map(get, keys, found) if found else map(get, keys))
        assert all(found), f"a key without an entry after {start!r}"
        return keys, found, rest  # type: ignore[return-value] # None was looked for

    def range(self, key: bytes, end: bytes, limit: int = 0) -> list[RevKey]:
        """Return the current revisions of the live keys in a range, in key order.

        Returns at most `limit` revisions. 0 or less means no limit.
        """
        if not end:
            found = self.live(key)
            return [] if found is None else [found]
        most = limit if limit > 0 else _ALL
        revs: list[RevKey] = []
        start: bytes | None = key
        last = None if end == TO_THE_END else end
        size = min(most, PAGE)
        while start is not None and len(revs) < most:
            _, entries, start = self._page(start, last, size)
            revs += present(entries)
            size = PAGE  # some keys were deleted, and there may be many more
        return revs[:most] if len(revs) > most else revs

    def range_at(self, key: bytes, end: bytes, main: int, limit: int = 0) -> list[RevKey]:
        """Like `range`, but return the revisions that the keys had at the main revision `main`."""
        most = limit if limit > 0 else _ALL
        revs: list[RevKey] = []
        for some in self.slices(key, end, before(main + 1), min(most, PAGE)):
            revs += some
            if len(revs) >= most:
                break
        return revs[:most] if len(revs) > most else revs

    def last(self, key: bytes, end: bytes, most: int) -> list[RevKey]:
        """Return the current revisions of the last live keys in a range, in descending key order.

        Returns at most `most` revisions. The range is read from its end, and only as far as
        necessary.
        """
        assert most > 0, most
        if not end:
            return self.range(key, end)
        revs: list[RevKey] = []
        before_it = None if end == TO_THE_END else end
        size = min(most, PAGE)
        while len(revs) < most:
            _, entries, before_it = self._page(key, before_it, size, back=True)
            revs += reversed(present(entries))
            if before_it is None:
                break
            size = PAGE
        return revs[:most]

    def slices(self, key: bytes, end: bytes, bound: bytes, size: int) -> Iterator[list[RevKey]]:
        """Iterate over the revisions that a range contained once all revisions below `bound` were
        made.

        They are in key order. Each slice is based on `size` entries. Between two slices, keys can
        be put, deleted, and compacted up to that revision.
        """
        assert size > 0, size
        if not end:
            entry = self._find(key)
            found = None if entry is None else as_of(entry, bound, self._older)
            yield [] if found is None else [found]
            return
        last = None if end == TO_THE_END else end
        start: bytes | None = key
        while start is not None:
            # The next slice starts at a key, not at a position, because keys can be added or
            # removed in between.
            _, entries, start = self._page(start, last, size, past=True)
            yield _all_as_of(entries, bound, self._older)

    def names_after(self, key: bytes | None, size: int) -> list[bytes]:
        """Return some keys after `key` (None: the first ones), based on `size` entries.

        Includes deleted keys. The result is empty only at the end.
        """
        return self._page(b"" if key is None else key + b"\0", None, size, past=True)[0]

    def next_keys(self, start: bytes, size: int) -> list[tuple[bytes, RevKey]]:
        """Return the next `size` live keys from `start` on, with their current revisions."""
        pairs: list[tuple[bytes, RevKey]] = []
        at: bytes | None = start
        while at is not None and len(pairs) < size:
            keys, entries, at = self._page(at, None, size)
            found = zip(keys, entries, strict=True)
            pairs += [(key, revision(entry)) for key, entry in found if not is_dead(entry)]
        return pairs[:size]

    def versions(self, key: bytes, compacted: int) -> Iterator[RevKey]:
        """Iterate over the revisions of a key, newest first, including deletes.

        This omits the revisions that a compaction at `compacted` would delete.
        """
        found = self._find(key)
        while found:
            rev = revision(found)
            old = rev < before(compacted + 1)
            if old and is_dead(found) and rev < before(compacted):
                return
            yield rev
            if old or len(found) == REV_KEY_LEN:
                return
            found = self._older(rev)

    def width(self, key: bytes, end: bytes) -> int:
        """Return roughly how many keys must be read to go through a range.

        This is at least the number of live keys. Of the deleted ones, only a limited number is
        counted.
        """
        if not end:
            return 1
        last = None if end == TO_THE_END else end
        dead = 0 if self.stored is None else self.stored.some_dead(key, last)
        for layer in self._layers():
            if layer.dead:
                dead += len(layer.dead.keys(key, last, False, last is not None))
        return self.count(key, end) + dead

    def live_size(self, key: bytes, end: bytes) -> tuple[int, int]:
        """Return the number of live keys in a range, and the total length of the long ones."""
        count, size = self.count(key, end), 0
        last = None if end == TO_THE_END else end
        for layer in self._layers():
            if count and (layer.long or layer is self._long):
                for keys, sign in (layer.names, 1), (layer.dead, -1):
                    for name in keys.keys(key, last, False, last is not None):
                        if len(name) >= KEY_LIMIT:
                            size += sign * len(name)
        return count, size

    def count(self, key: bytes, end: bytes) -> int:
        """Return the number of live keys in a range."""
        if not end:
            return 0 if self.live(key) is None else 1
        last = None if end == TO_THE_END else end
        # The arguments for BTrees: the lowest and highest key, and whether to exclude them.
        bounds = (key, last, False, last is not None)
        count = 0 if self.stored is None else self.stored.count(key, last)
        for layer in self._layers():
            if layer.names:
                count += len(layer.names.keys(*bounds))
            if layer.dead:
                count -= len(layer.dead.keys(*bounds))
        return count

    def count_at(self, key: bytes, end: bytes, main: int) -> int:
        """Return the number of keys in a range that were live at revision `main`.

        This reads all of them.
        """
        return sum(map(len, self.slices(key, end, before(main + 1), PAGE)))

    # Building the index from records at startup

    def replace(self, other: LayeredIndex) -> None:
        """Take over the content of another index. Reads in parts can continue."""
        self.stored, self._doubtful = other.stored, other._doubtful
        self._new, self._old, self._long = other._new, other._old, other._long
        self._plans.clear()

    def replay(self, records: Iterable[Item], *, doubted: bool = False) -> int:
        """Add records that the index does not contain yet, in revision order.

        Returns the size of the largest record in bytes. If the first record of a key is not its
        first revision, a compaction has deleted the earlier ones. Raises Mismatch if the index is
        `doubted` and a record contradicts it.
        """
        self._plans.clear()
        largest = 0
        for item in records:
            rev, record = RevKey(item[0]), item[1]
            if len(record) > largest:
                largest = len(record)
            key = key_of(record)
            if rev <= self._doubtful and (self._find(key) or b"") >= rev:
                continue
            if len(rev) > REV_KEY_LEN:
                self._replay_delete(key, rev)
                continue
            created, version = create_and_version(record) if record else (0, 0)
            lease = lease_of(record)
            if version != 1 and self._find(key) is None:
                kind = LEASED if lease else PUT
                self._found(key, founded(rev, kind, created, version), lease)
            elif self.put(key, rev, main_of(rev), lease)[:2] != (created, version):
                if doubted:
                    raise Mismatch(f"revision {rev.hex()} cannot be version {version} of its key")
                newest = self._new.newest
                newest[key] = renumbered(newest[key], created, version)
        return largest

    def _found(self, key: bytes, found: KeyIndex, lease: int) -> None:
        """Add a key without any known older revisions."""
        layer = self._new
        layer.newest[key] = found
        layer.names.add(key)
        if lease:
            layer.leased[key] = lease
        if len(key) >= KEY_LIMIT or not key:
            layer.long.add(key)

    def _replay_delete(self, key: bytes, rev: RevKey) -> None:
        """Add a tombstone.

        If the key is unknown or already deleted, the only known fact is that it was deleted.
        """
        found = self._find(key)
        if found is not None and not is_dead(found):
            self.delete_keys((key,), main_of(rev), int.from_bytes(rev[9:REV_KEY_LEN], "big"))
            return
        layer = self._new
        if key not in layer.newest:
            layer.names.add(key)
            layer.dead.add(key)
            if found is not None:
                layer.reborn.add(key)
            if len(key) >= KEY_LIMIT or not key:
                layer.long.add(key)
        layer.older[rev] = b"" if found is None else found
        layer.newest[key] = (
            founded(rev, TOMBSTONE_MARK, 0, 0) if found is None else after_delete(found, rev)
        )

    # Writing to the file

    def freeze(self) -> Layer:
        """Start writing all new changes to the file.

        They remain readable until `landed` is called.
        """
        assert not self._old, "the index is being written already"
        self._old, self._new = self._new, Layer()
        return self._old

    def landed(self, stored: StoredIndex) -> Layer:
        """Use the new state of the file after a write.

        Returns the layer that was written, which is no longer needed.
        """
        old = self._old
        self._keep_long({key: old.newest[key] for key in old.long})
        self.stored = stored
        self._old = Layer()
        return old

    def _keep_long(self, entries: dict[bytes, KeyIndex]) -> None:
        """Keep the entries of keys that are too long for the file."""
        long = self._long
        added: list[bytes] = []
        deleted: list[bytes] = []
        for key in sorted(entries):
            previous, is_deleted = long.newest.get(key), is_dead(entries[key])
            was_deleted = previous is not None and is_dead(previous)
            if previous is None:
                added.append(key)
            if is_deleted and not was_deleted:
                deleted.append(key)
            elif was_deleted and not is_deleted:
                long.dead.remove(key)
        long.newest.update(entries)
        long.names, long.dead = united(long.names, added), united(long.dead, deleted)

    def forget(self, main: int) -> None:
        """Remove long keys from memory that cannot be read any more after a compaction at
        `main`."""
        long, bound = self._long, before(main)
        for key in [key for key in long.dead if long.newest[key] < bound]:
            del long.newest[key]
            long.names.remove(key)
            long.dead.remove(key)


def _update(table: Any, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
    rows: Any = zip(keys, values, strict=True)  # mypyc would unpack a typed one
    table.update(rows)


def _merged(runs: list[list[bytes]], size: int, back: bool) -> tuple[list[bytes], bytes | None]:
    """Merge the keys of several ascending lists, and return where to continue.

    A list of `size` keys may be incomplete, so nothing is known beyond its last key (with `back`:
    its first key).
    """
    full = [run for run in runs if len(run) >= size]
    rest: bytes | None = None
    if full and back:
        rest = floor = max([run[0] for run in full])
        runs = [run[bisect_left(run, floor) :] for run in runs]
    elif full:
        cap = min([run[-1] for run in full])
        runs, rest = [run[: bisect_right(run, cap)] for run in runs], cap + b"\0"
    runs = [run for run in runs if run]
    if len(runs) == 1:
        return runs[0], rest
    # Python sorts ascending runs in linear time, which a set would have shuffled.
    return list(dict.fromkeys(sorted(chain.from_iterable(runs)))), rest


def _all_as_of(entries: list[KeyIndex], bound: bytes, older: FindOlder) -> list[RevKey]:
    """Apply `as_of` to many keys, and omit those that did not exist."""
    # Most keys have not been written since.
    if entries and max(entries) < bound:
        return present(entries)
    found = [as_of(entry, bound, older) for entry in entries]
    return [rev for rev in found if rev is not None]
