"""The index file: its tables, and how to read and write them.

=======  ==============================  =======================================================
table    key                             value
=======  ==============================  =======================================================
live     a key that exists               its entry (``keyindex.py``)
dead     a key that was deleted          its entry, until a compaction removes it
older    a revision, except a key's      the entry that the key had before
         first
long     a key that is too long for      its entry
         ``live`` and ``dead``
leased   a key with a lease              the ID of the lease
held     the ID of a lease, and a key    nothing
fences   (below)
meta     ``state``                       what the index covers
         ``begun``                       the same for a write that has not finished
         ``owner``                       the ID of the database (``ownership.py``)
=======  ==============================  =======================================================

``older`` grows only at its end, whatever keys are written.

Fences are used to count the keys in a range. There are three levels. The fences of the first level
are between the live keys, those of the second level are between the fences of the first, and so on.
Each fence contains the number of live keys up to the next fence on its level, and the number of
rows on the level below, which is at most `MOST`. Finding out how many keys precede a given key
therefore requires reading only a few hundred rows. A write to the file changes only the fences next
to its keys, however many keys there are.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from heapq import merge
from itertools import chain
from operator import itemgetter
from struct import Struct
from typing import Final, NamedTuple

from kvorum.common.keyranges import end_of
from kvorum.common.types import Item, RevKey
from kvorum.member.backend import KEY_LIMIT, Columns, Paced, Tables, cut
from kvorum.member.backend.bucket import loaded_item, stored_item, stored_key
from kvorum.member.mvcc.keyindex import KeyIndex, is_dead, revision
from kvorum.member.mvcc.layer import Layer
from kvorum.member.mvcc.ownership import NOBODY
from kvorum.member.mvcc.revision import before, is_tombstone

LIVE: Final = "live"
DEAD: Final = "dead"
OLDER: Final = "older"
LONG: Final = "long"
LEASED: Final = "leased"
HELD: Final = "held"
FENCES: Final = ("fences", "fences2", "fences3")
META: Final = "meta"
TABLES: Final = (LIVE, DEAD, OLDER, LONG, LEASED, HELD, *FENCES, META)

MOST: Final = 128
"""If there are more rows than this between two fences, new fences are added."""
FEW: Final = 64
"""Up to this many keys are counted one by one."""
SOME_DEAD: Final = 1001
"""The maximum number of deleted keys that are counted in a range."""
RANKS: Final = 1000
"""How many positions are cached, for repeated counts of the same ranges."""
PART: Final = 5000
"""How many keys are written in one transaction. LMDB keeps each changed page in memory and never
releases it, which takes 20 MB if the keys are far apart."""
STEP: Final = 10_000
"""How many rows a compaction processes before others can write to the file."""
_SORTED: Final = 2000
"""How many keys are sorted at a time.

This takes half a millisecond, during which no other thread can run.
"""
_ALL: Final = 1 << 62
_FIRST: Final = b"\0"
"""The lowest possible key."""
_EMPTY: Final = bytes(KEY_LIMIT)
"""Represents the empty key, which etcd's log can contain. LMDB does not support it, and no other
key is stored in this way."""
_STATE: Final = b"state"
_BEGUN: Final = b"begun"
_PARTS: Final = b"parts"
_OWNER: Final = b"owner"
_state: Final = Struct(">BQQI")
_FORM: Final = 2
_counts: Final = Struct(">QQ")
_key_of: Final = itemgetter(0)

Saving = Callable[[Tables], None]
"""Writes a part of a layer in one transaction."""
Came = tuple[bytes, int, int]
"""A key, and the number of live keys and of rows on the level below from there on. As a change,
these numbers can be negative."""


class Reached(NamedTuple):
    """What the index covers.

    ``last`` is the last revision in it, and ``crc`` is the checksum of its record, which shows
    whether the index matches the database. ``main`` is the store's revision at that time.
    ``largest`` is the size of the largest record in bytes. ``owner`` is the ID of the database (see
    `ownership`).
    """

    last: RevKey
    crc: int
    main: int
    largest: int
    owner: bytes = NOBODY


class StoredIndex:
    """The state of the index file after one write."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._live, self._dead, self._older = tables[LIVE], tables[DEAD], tables[OLDER]
        self._any_dead = self._dead.size() > 0
        self._known: dict[bytes, int] = {}  # the cached positions of keys
        self.total = self._live.size()
        """The number of live keys, except long ones."""

    def find(self, key: bytes) -> KeyIndex | None:
        """Return the entry of a key."""
        found = self._live.get(key)
        return self._dead.get(key) if found is None and self._any_dead else found

    def older(self, rev: RevKey) -> KeyIndex | None:
        """Return the entry that a key had before this revision."""
        return self._older.get(rev)

    def runs(
        self, start: bytes, end: bytes | None, size: int, *, past: bool, back: bool
    ) -> list[Columns]:
        """Return the first keys of a range with their entries (with `back`: the last ones), at most
        `size`.

        The first list contains the live keys. With `past`, a second list contains the deleted ones.
        """
        tables = [self._live, self._dead] if past and self._any_dead else [self._live]
        if back:
            return [table.last_rows(start, end, size) for table in tables]
        return [table.rows(start, end, size) for table in tables]

    def some_dead(self, start: bytes, end: bytes | None) -> int:
        """Return the number of deleted keys in a range, up to `SOME_DEAD`."""
        return self._dead.count(start, end, SOME_DEAD) if self._any_dead else 0

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of live keys in a range."""
        few = self._live.count(start, end, FEW)
        if few < FEW:
            return few
        return (self.total if end is None else self._rank(end)) - self._rank(start)

    def _rank(self, key: bytes) -> int:
        """Return the number of live keys below ``key``."""
        rank = self._known.get(key)
        if rank is None:
            rank, fence = 0, _FIRST
            # On each level, start at the fence found on the level above.
            for name in reversed(FENCES):
                fences, counts = self._tables[name].rows(fence, max(key, _FIRST) + b"\0", _ALL)
                rank += sum([_counts.unpack(value)[0] for value in counts[:-1]])
                fence = fences[-1]
            rank += self._live.count(fence, key, _ALL)
            if len(self._known) >= RANKS:
                self._known.clear()
            self._known[key] = rank
        return rank

    def held(self, lease: int) -> list[bytes]:
        """Return the keys that are attached to a lease."""
        first = _lease_id(lease)
        after = end_of(first)
        rows = self._tables[HELD].rows(first, None if after == _FIRST else after, _ALL)
        return [loaded_item(*row)[0][len(first) :] for row in zip(*rows, strict=True)]

    def lease_of(self, key: bytes) -> int:
        """Return the lease of a key, or 0 unless both tables of leases have it."""
        lease = self._tables[LEASED].get(_place(key))
        if lease is None or self._tables[HELD].get(stored_key(lease + key)) is None:
            return 0
        return int.from_bytes(lease, "big", signed=True)

    def attachments(self, start: bytes, size: int) -> tuple[list[tuple[int, bytes]], bytes | None]:
        """Return up to ``size`` pairs of a lease and an attached key, and where to continue (None:
        at the end)."""
        places, values = self._tables[HELD].rows(start, None, size)
        rows = [loaded_item(*row)[0] for row in zip(places, values, strict=True)]
        pairs = [(int.from_bytes(row[:8], "big", signed=True), row[8:]) for row in rows]
        return pairs, places[-1] + b"\0" if len(places) == size else None

    # Startup

    def reached(self) -> list[Reached]:
        """Return what the index covers and, if the last write to it did not finish, what it would
        cover after that.

        The result is empty if the index was never complete, or if it comes from an incompatible
        release.
        """
        values = [self._tables[META].get(name) for name in (_STATE, _BEGUN)]
        if values[0] is None or any(value and value[0] != _FORM for value in values):
            return []
        return [_unpacked(value, self.owner()) for value in values if value is not None]

    def owner(self) -> bytes:
        """Return the ID of the database to which the index belongs."""
        return self._tables[META].get(_OWNER) or NOBODY

    def long_keys(self) -> Iterator[Item]:
        """Iterate over the keys that are too long for the file, with their entries."""
        return map(_loaded, chain.from_iterable(self._tables[LONG].chunks()))


def _unpacked(value: bytes, owner: bytes) -> Reached:
    _, main, largest, crc = _state.unpack_from(value)
    return Reached(RevKey(value[_state.size :]), crc, main, largest, owner)


def _packed(reached: Reached) -> bytes:
    return _state.pack(_FORM, reached.main, reached.largest, reached.crc) + reached.last


def _place(key: bytes) -> bytes:
    """Return the database key for a key of any length."""
    return stored_key(key) if key else _EMPTY


def _placed(key: bytes, value: bytes) -> Item:
    """Return the row for a key of any length."""
    return stored_item(key, value) if key else (_EMPTY, value)


def _loaded(row: Item) -> Item:
    """Return the key and value in a row. This is the inverse of `_placed`."""
    return (b"", row[1]) if row[0] == _EMPTY else loaded_item(*row)


def _lease_id(lease: int) -> bytes:
    return lease.to_bytes(8, "big", signed=True)


# Writing, in the file's thread


def save(layer: Layer, reached: Reached, pace: Paced, mark: bytes = b"") -> list[Saving]:
    """Return the steps for writing a layer to the file, each of which is a separate transaction.

    After some of the steps, only some of the keys have their newest entries. Therefore the first
    step records that a write has started. If it is interrupted, the next start reads the records
    again, and skips those that are already in the index. ``mark`` allows finding out later how many
    parts were written.
    """
    # Without pauses, sort all keys at once, which takes a third of the time.
    size = len(layer.newest) if pace is iter else _SORTED
    runs = [sorted(some) for some in pace(cut(iter(layer.newest), size))]
    ordered: list[bytes] = []
    for some in pace(cut(merge(*runs), _SORTED)):
        ordered += some
    parts = [ordered[at : at + PART] for at in range(0, len(ordered), PART)]
    return [
        partial(
            _save_part,
            layer=layer,
            keys=keys,
            begun=reached if number == 1 else None,
            ended=reached if number == len(parts) else None,
            marked=mark and mark + number.to_bytes(4, "big"),
        )
        for number, keys in enumerate(parts, 1)
    ]


def own(tables: Tables, owner: bytes) -> None:
    """Record the ID of the database to which the index belongs."""
    if owner != NOBODY:
        tables[META].put([(_OWNER, owner)])


def parts_written(tables: Tables, mark: bytes) -> int:
    """Return how many parts of the write with this mark are in the file."""
    parts = tables[META].get(_PARTS) or b""
    return int.from_bytes(parts[len(mark) :], "big") if parts.startswith(mark) else 0


def _save_part(
    tables: Tables,
    *,
    layer: Layer,
    keys: Sequence[bytes],
    begun: Reached | None,
    ended: Reached | None,
    marked: bytes,
) -> None:
    """Write the entries of some keys.

    ``begun`` is set for the first part, and ``ended`` for the last. ``marked`` is saved as a record
    of what has been written.
    """
    if marked:
        tables[META].put([(_PARTS, marked)])
    if begun is not None:
        own(tables, begun.owner)
        tables[META].put([(_BEGUN, _packed(begun))])
        tables[OLDER].put(layer.older.items(), ascending=True)
    newest, long = layer.newest, layer.long
    names = set(layer.names.keys(keys[0], keys[-1]))  # faster than the tree for this many lookups
    live: list[Item] = []
    dead: list[Item] = []
    came: list[Came] = []
    for key in keys:
        if key in long:
            continue
        entry = newest[key]
        gone = is_dead(entry)
        (dead if gone else live).append((key, entry))
        more = (key in names) - gone
        if more:
            came.append((key, more, more))
    tables[LIVE].delete([key for key, _ in dead])
    tables[LIVE].put(live)
    tables[DEAD].delete([key for key, _ in live if key in layer.reborn])
    tables[DEAD].put(dead)
    if long:
        tables[LONG].put([_placed(key, newest[key]) for key in keys if key in long])
    if layer.leased:
        _save_leases(tables, [(key, layer.leased[key]) for key in keys if key in layer.leased])
    _move_fences(tables, came)
    if ended is not None:
        tables[META].put([(_STATE, _packed(ended))])
        tables[META].delete([_BEGUN])


def _save_leases(tables: Tables, changes: Sequence[tuple[bytes, int]]) -> None:
    """Save the new leases of keys. 0 means no lease."""
    leased, held = tables[LEASED], tables[HELD]
    former = [(leased.get(_place(key)), key) for key, _ in changes]
    held.delete([stored_key(lease + key) for lease, key in former if lease is not None])
    leased.delete([_place(key) for key, lease in changes if not lease])
    given = [(key, _lease_id(lease)) for key, lease in changes if lease]
    leased.put([(_place(key), lease) for key, lease in given])
    held.put([stored_item(lease + key, b"") for key, lease in given])


def _move_fences(tables: Tables, changes: list[Came]) -> None:
    """Count the live keys that were added and removed. They must be in ascending order."""
    if not tables[FENCES[0]].size():
        for name in FENCES:
            tables[name].put([(_FIRST, _counts.pack(0, name != FENCES[0]))])
    for level in range(len(FENCES)):
        changes = _recount(tables, level, changes)


def _recount(tables: Tables, level: int, changes: list[Came]) -> list[Came]:
    """Count the changes between the fences of a level, and add or remove fences.

    Returns the changes for the next level.
    """
    table = tables[FENCES[level]]
    above = tables[FENCES[level + 1]] if level + 1 < len(FENCES) else None
    counted: list[Came] = []
    gone: list[bytes] = []
    found: list[Came] = []
    at = 0
    while at < len(changes):
        (fence, value), end = table.last_up_to(changes[at][0])
        upto = len(changes) if end is None else bisect_left(changes, end, at, key=_key_of)
        more = sum([change[1] for change in changes[at:upto]])
        keys, rows = _counts.unpack(value)
        keys, rows = keys + more, rows + sum([change[2] for change in changes[at:upto]])
        if keys < 0 or rows < 0:
            raise tables.damaged(f"{keys} keys between two fences")
        # A fence that also exists on the level above must stay, so that the levels remain
        # consistent.
        if keys or fence == _FIRST or (above is not None and above.get(fence) is not None):
            pieces = [(fence, keys, rows)] if rows <= MOST else _divided(tables, level, fence, end)
        else:
            pieces = []
            gone.append(fence)
        counted += pieces
        if more or len(pieces) != 1:
            found.append((fence, more, len(pieces) - 1))
        at = upto
    for name in FENCES[: level + 1]:
        tables[name].delete(gone)
    table.put([(fence, _counts.pack(keys, rows)) for fence, keys, rows in counted])
    return found


def _divided(tables: Tables, level: int, fence: bytes, end: bytes | None) -> list[Came]:
    """Split the range between a fence and the next one.

    Return the resulting fences with their counts.
    """
    size = MOST // 2
    if not level:
        keys = tables[LIVE].keys(fence, end, _ALL)
        counts = [min(size, len(keys) - at) for at in range(0, len(keys), size)]
        return list(zip([fence, *keys[size::size]], counts, counts, strict=True))
    rows = list(zip(*tables[FENCES[level - 1]].rows(fence, end, _ALL), strict=True))
    some = [rows[at : at + size] for at in range(0, len(rows), size)]
    return [
        (few[0][0], sum([_counts.unpack(value)[0] for _, value in few]), len(few)) for few in some
    ]


# Compactions, in the file's thread. They process a limited number of rows at a time, so that others
# can write.


def superseded(
    tables: Tables, start: bytes, main: int, border: int
) -> tuple[list[RevKey], bytes | None]:
    """Return some of the revisions up to `border` that a compaction at `main` need not keep.

    These are revisions that had a successor by then, and tombstones before `main`. A tombstone at
    `main` must stay, because a watch may start there and must receive the delete. Also returns
    where to continue, or None at the end.
    """
    found: list[RevKey] = []
    kept, last, passed = before(main), before(border + 1), 0
    for rows in tables[OLDER].chunks(start, before(main + 1)):
        for rev, entry in rows:
            if is_tombstone(rev) and rev < kept and rev < last:
                found.append(RevKey(rev))
            # Tombstones before `main` are found through their own rows.
            if entry and entry < last and not (is_dead(entry) and entry < kept):
                found.append(revision(entry))
        passed += len(rows)
        if passed >= STEP:
            return found, rows[-1][0] + b"\0"
    return found, None


FORGETFUL: Final = (OLDER, DEAD, LONG)
"""The tables from which compactions remove rows."""


def forget(tables: Tables, name: str, start: bytes, main: int) -> bytes | None:
    """Remove some rows that cannot be read any more after a compaction at `main` from one table.

    The compaction must already have deleted the revisions. Returns where to continue, or None at
    the end.
    """
    table, bound, passed = tables[name], before(main), 0
    for rows in table.chunks(start, before(main + 1) if name == OLDER else None):
        if name == OLDER:
            # The row of a tombstone at `main` tells the next compaction to delete it.
            kept = [rev for rev, _ in rows if rev >= bound and is_tombstone(rev)]
            table.delete([rev for rev, _ in rows if rev not in kept])
            table.put([(rev, b"") for rev in kept])
        else:
            entries = [(place, _loaded((place, value))[1]) for place, value in rows]
            table.delete([place for place, entry in entries if is_dead(entry) and entry < bound])
        passed += len(rows)
        if passed >= STEP:
            return rows[-1][0] + b"\0"
    return None
