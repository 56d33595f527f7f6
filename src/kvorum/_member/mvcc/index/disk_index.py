"""The index file: its tables, and how to read and write them.

=======  ==============================  =======================================================
table    key                             value
=======  ==============================  =======================================================
live     a key that exists               its entry (``key_index.py``)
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
         ``owner``                       the ID of the database (``database_index_pairing.py``)
=======  ==============================  =======================================================

``older`` grows only at its end, whatever keys are written.

Fences are used to count the keys in a range. There are three levels. The fences of the first level
are between the live keys, those of the second level are between the fences of the first, and so on.
Each fence contains the number of live keys up to the next fence on its level, and the number of
rows on the level below, which is at most `MAX_ROWS_PER_FENCE`. Finding out how many keys precede a
given key therefore requires reading only a few hundred rows. A write to the file changes only the
fences next to its keys, however many keys there are.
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

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._common.types import KeyValuePair, RevKey
from kvorum._member.backend import (
    LMDB_MAX_KEY_BYTES,
    IndexFileTransaction,
    KeyValueColumns,
    Throttle,
    split_into_chunks,
)
from kvorum._member.backend.bucket import (
    LONG_KEY_PREFIX_BYTES,
    decode_lmdb_item,
    encode_lmdb_item,
    encode_lmdb_key,
)
from kvorum._member.mvcc.index.database_index_pairing import NO_DATABASE_ID
from kvorum._member.mvcc.index.key_index import KeyIndex, entry_revision, is_deleted_entry
from kvorum._member.mvcc.index.memtable import LeaseKeyPage, Memtable, encode_lease_id
from kvorum._member.mvcc.revision import REV_KEY_LEN, is_tombstone, rev_lower_bound

LIVE_TABLE: Final = "live"
DEAD_TABLE: Final = "dead"
OLDER_TABLE: Final = "older"
LONG_KEY_TABLE: Final = "long"
KEY_TO_LEASE_TABLE: Final = "leased"
LEASE_TO_KEYS_TABLE: Final = "held"
FENCE_TABLES: Final = ("fences", "fences2", "fences3")
META_TABLE: Final = "meta"
INDEX_TABLES: Final = (
    LIVE_TABLE,
    DEAD_TABLE,
    OLDER_TABLE,
    LONG_KEY_TABLE,
    KEY_TO_LEASE_TABLE,
    LEASE_TO_KEYS_TABLE,
    *FENCE_TABLES,
    META_TABLE,
)

MAX_ROWS_PER_FENCE: Final = 128
"""If there are more rows than this between two fences, new fences are added."""
MAX_DIRECT_COUNT: Final = 64
"""Up to this many keys are counted one by one."""
RANK_CACHE_SIZE: Final = 1000
"""How many key ranks are cached, for repeated counts of the same ranges."""
KEYS_PER_TXN: Final = 5000
"""How many keys are written in one transaction. LMDB keeps each changed page in memory and never
releases it, which takes 20 MB if the keys are far apart."""
COMPACTION_STEP_ROWS: Final = 10_000
"""How many rows a compaction processes before others can write to the file."""
ORDERED_LEASE_KEY_BYTES: Final = LONG_KEY_PREFIX_BYTES - len(encode_lease_id(0))
"""In the table ``held``, the rest of a longer key may be replaced by a hash."""
_KEYS_PER_SORT: Final = 2000
"""How many keys are sorted at a time.

This takes half a millisecond, during which no other thread can run.
"""
_NO_LIMIT: Final = 1 << 62
_MIN_KEY: Final = b"\0"
"""The lowest possible key."""
_EMPTY_KEY_PLACEHOLDER: Final = bytes(LMDB_MAX_KEY_BYTES)
"""Represents the empty key, which etcd's log can contain. LMDB does not support it, and no other
key is stored in this way."""
_CHECKPOINT_KEY: Final = b"state"
_PENDING_CHECKPOINT_KEY: Final = b"begun"
_FLUSH_PROGRESS_KEY: Final = b"parts"
_DATABASE_ID_KEY: Final = b"owner"
_checkpoint_struct: Final = Struct(">BQ8xI")  # eight bytes are no longer used
_FORMAT_VERSION: Final = 2
_fence_struct: Final = Struct(">QQ")
_get_key: Final = itemgetter(0)

FlushStep = Callable[[IndexFileTransaction], None]
"""Writes one part of a memtable in one transaction."""
FenceCount = tuple[bytes, int, int]
"""A key, and the number of live keys and of rows on the level below from there on. As a change,
these numbers can be negative."""


class IndexCheckpoint(NamedTuple):
    """What the index covers.

    ``last_rev`` is the last revision in it, and ``crc`` is the checksum of its record, which shows
    whether the index matches the database. ``main`` is the store's revision at that time.
    ``database_id`` is the ID of the database (see ``database_index_pairing.py``).
    """

    last_rev: RevKey
    crc: int
    main: int
    database_id: bytes = NO_DATABASE_ID


class DiskIndex:
    """The state of the index file after one write."""

    def __init__(self, tables: IndexFileTransaction) -> None:
        self._tables = tables
        self._live, self._dead, self._older = (
            tables[LIVE_TABLE],
            tables[DEAD_TABLE],
            tables[OLDER_TABLE],
        )
        self._has_deleted = self._dead.row_count() > 0
        self._rank_cache: dict[bytes, int] = {}  # maps a key to the number of live keys below it
        self.live_count = self._live.row_count()
        """The number of live keys, except long ones."""
        self._last_rev = b""

    def has_deletes_since(self, bound: bytes) -> bool:
        """Whether the file may contain keys that were deleted at or after a revision."""
        if self._has_deleted and not self._last_rev:
            checkpoints = self.read_checkpoints()
            self._last_rev = checkpoints[-1].last_rev if checkpoints else b"\xff"
        return self._has_deleted and self._last_rev >= bound

    def find_entry(self, key: bytes) -> KeyIndex | None:
        """Return the entry of a key."""
        entry = self._live.get(key)
        return self._dead.get(key) if entry is None and self._has_deleted else entry

    def find_previous_entry(self, rev: RevKey) -> KeyIndex | None:
        """Return the entry that a key had before this revision."""
        return self._older.get(rev)

    def read_range(
        self, start: bytes, end: bytes | None, size: int, *, include_deleted: bool, reverse: bool
    ) -> list[KeyValueColumns]:
        """Return the first keys of a range with their entries (with `reverse`: the last ones), at
        most `size`.

        The first list contains the live keys. With `include_deleted`, a second list contains the
        deleted ones.
        """
        tables = [self._live, self._dead] if include_deleted and self._has_deleted else [self._live]
        if reverse:
            return [table.read_last_rows(start, end, size) for table in tables]
        return [table.read_rows(start, end, size) for table in tables]

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of live keys in a range."""
        count = self._live.count(start, end, MAX_DIRECT_COUNT)
        if count < MAX_DIRECT_COUNT:
            return count
        return (
            self.live_count if end is None else self._count_keys_below(end)
        ) - self._count_keys_below(start)

    def _count_keys_below(self, key: bytes) -> int:
        """Return the number of live keys below ``key``."""
        rank = self._rank_cache.get(key)
        if rank is None:
            rank, fence = 0, _MIN_KEY
            # On each level, start at the fence found on the level above.
            for name in reversed(FENCE_TABLES):
                fences, counts = self._tables[name].read_rows(
                    fence, max(key, _MIN_KEY) + b"\0", _NO_LIMIT
                )
                rank += sum([_fence_struct.unpack(value)[0] for value in counts[:-1]])
                fence = fences[-1]
            rank += self._live.count(fence, key, _NO_LIMIT)
            if len(self._rank_cache) >= RANK_CACHE_SIZE:
                self._rank_cache.clear()
            self._rank_cache[key] = rank
        return rank

    def read_lease_keys(self, lease: int, position: bytes, size: int) -> LeaseKeyPage:
        """Return up to ``size`` keys that are attached to a lease. ``position`` is empty at first.
        The keys are in the order of their first `ORDERED_LEASE_KEY_BYTES`."""
        prefix = encode_lease_id(lease)
        end = get_prefix_range_end(prefix)
        row_keys, values = self._tables[LEASE_TO_KEYS_TABLE].read_rows(
            prefix + position, None if end == _MIN_KEY else end, size
        )
        rows, skipped = row_keys, len(prefix)
        if any(values):  # only the rows of long keys have one
            rows = [decode_lmdb_item(row_key, values[i])[0] for i, row_key in enumerate(row_keys)]
        keys = [row[skipped:] for row in rows]
        return keys, row_keys[-1][skipped:] + b"\0" if len(keys) == size else None

    def get_lease_id(self, key: bytes) -> int:
        """Return the lease of a key, or 0 unless both tables of leases have it."""
        lease = self._tables[KEY_TO_LEASE_TABLE].get(_encode_row_key(key))
        if (
            lease is None
            or self._tables[LEASE_TO_KEYS_TABLE].get(encode_lmdb_key(lease + key)) is None
        ):
            return 0
        return int.from_bytes(lease, "big", signed=True)

    def read_lease_attachments(
        self, start: bytes, size: int
    ) -> tuple[list[tuple[int, bytes]], bytes | None]:
        """Return up to ``size`` pairs of a lease and an attached key, and where to continue (None:
        at the end)."""
        row_keys, values = self._tables[LEASE_TO_KEYS_TABLE].read_rows(start, None, size)
        rows = [decode_lmdb_item(*row)[0] for row in zip(row_keys, values, strict=True)]
        pairs = [(int.from_bytes(row[:8], "big", signed=True), row[8:]) for row in rows]
        return pairs, row_keys[-1] + b"\0" if len(row_keys) == size else None

    # Startup

    def read_checkpoints(self) -> list[IndexCheckpoint]:
        """Return what the index covers and, if the last write to it did not finish, what it would
        cover after that.

        The result is empty if the index was never complete, or if it comes from an incompatible
        release.
        """
        values = [
            self._tables[META_TABLE].get(name)
            for name in (_CHECKPOINT_KEY, _PENDING_CHECKPOINT_KEY)
        ]
        if values[0] is None or any(value and value[0] != _FORMAT_VERSION for value in values):
            return []
        return [
            _decode_checkpoint(value, self.read_database_id())
            for value in values
            if value is not None
        ]

    def read_database_id(self) -> bytes:
        """Return the ID of the database to which the index belongs."""
        return self._tables[META_TABLE].get(_DATABASE_ID_KEY) or NO_DATABASE_ID

    def iter_long_keys(self) -> Iterator[KeyValuePair]:
        """Iterate over the keys that are too long for the file, with their entries."""
        return map(_decode_row, chain.from_iterable(self._tables[LONG_KEY_TABLE].iter_chunks()))


def peek_last_revision(read_row: Callable[[bytes, bytes], bytes | None]) -> bytes:
    """Return the last revision in a file that has not been checked yet, or b"" if it has none.
    ``read_row`` is called with a table and a key, and returns the value as it is stored."""
    value = read_row(META_TABLE.encode(), _CHECKPOINT_KEY) or b""
    return value[_checkpoint_struct.size :][:REV_KEY_LEN]


def _decode_checkpoint(value: bytes, database_id: bytes) -> IndexCheckpoint:
    _, main, crc = _checkpoint_struct.unpack_from(value)
    return IndexCheckpoint(RevKey(value[_checkpoint_struct.size :]), crc, main, database_id)


def _encode_checkpoint(checkpoint: IndexCheckpoint) -> bytes:
    return (
        _checkpoint_struct.pack(_FORMAT_VERSION, checkpoint.main, checkpoint.crc)
        + checkpoint.last_rev
    )


def _encode_row_key(key: bytes) -> bytes:
    """Return the database key for a key of any length."""
    return encode_lmdb_key(key) if key else _EMPTY_KEY_PLACEHOLDER


def _encode_row(key: bytes, value: bytes) -> KeyValuePair:
    """Return the row for a key of any length."""
    return encode_lmdb_item(key, value) if key else (_EMPTY_KEY_PLACEHOLDER, value)


def _decode_row(row: KeyValuePair) -> KeyValuePair:
    """Return the key and value in a row. This is the inverse of `_encode_row`."""
    return (b"", row[1]) if row[0] == _EMPTY_KEY_PLACEHOLDER else decode_lmdb_item(*row)


# Writing, in the file's thread


def plan_flush_steps(
    memtable: Memtable, checkpoint: IndexCheckpoint, pace: Throttle, flush_id: bytes = b""
) -> list[FlushStep]:
    """Return the steps for writing a memtable to the file, each of which is a separate transaction.

    Until the last step, only some of the keys have their newest entries. Therefore the first step
    records that a flush has started. If the flush is interrupted, the next start reads the records
    again, and skips those that are already in the index. ``flush_id`` identifies the flush for
    `count_flushed_parts`.
    """
    # Without pauses, sort all keys at once, which takes a third of the time.
    size = len(memtable.newest) if pace is iter else _KEYS_PER_SORT
    runs = [sorted(chunk) for chunk in pace(split_into_chunks(iter(memtable.newest), size))]
    ordered: list[bytes] = []
    for chunk in pace(split_into_chunks(merge(*runs), _KEYS_PER_SORT)):
        ordered += chunk
    parts = [ordered[i : i + KEYS_PER_TXN] for i in range(0, len(ordered), KEYS_PER_TXN)]
    return [
        partial(
            _flush_part,
            memtable=memtable,
            keys=keys,
            pending_checkpoint=checkpoint if number == 1 else None,
            final_checkpoint=checkpoint if number == len(parts) else None,
            progress=flush_id and flush_id + number.to_bytes(4, "big"),
        )
        for number, keys in enumerate(parts, 1)
    ]


def write_database_id(tables: IndexFileTransaction, database_id: bytes) -> None:
    """Record the ID of the database to which the index belongs."""
    if database_id != NO_DATABASE_ID:
        tables[META_TABLE].put([(_DATABASE_ID_KEY, database_id)])


def count_flushed_parts(tables: IndexFileTransaction, flush_id: bytes) -> int:
    """Return how many parts of the flush with this ID are in the file."""
    progress = tables[META_TABLE].get(_FLUSH_PROGRESS_KEY) or b""
    return int.from_bytes(progress[len(flush_id) :], "big") if progress.startswith(flush_id) else 0


def _flush_part(
    tables: IndexFileTransaction,
    *,
    memtable: Memtable,
    keys: Sequence[bytes],
    pending_checkpoint: IndexCheckpoint | None,
    final_checkpoint: IndexCheckpoint | None,
    progress: bytes,
) -> None:
    """Write the entries of some keys.

    ``pending_checkpoint`` is set for the first part, and ``final_checkpoint`` for the last.
    ``progress`` is saved as a record of what has been written.
    """
    if progress:
        tables[META_TABLE].put([(_FLUSH_PROGRESS_KEY, progress)])
    if pending_checkpoint is not None:
        write_database_id(tables, pending_checkpoint.database_id)
        tables[META_TABLE].put([(_PENDING_CHECKPOINT_KEY, _encode_checkpoint(pending_checkpoint))])
        tables[OLDER_TABLE].put(memtable.older.items(), ascending=True)
    newest, long_keys = memtable.newest, memtable.long_keys
    added = set(memtable.added.irange(keys[0], keys[-1]))
    live: list[KeyValuePair] = []
    dead: list[KeyValuePair] = []
    count_changes: list[FenceCount] = []
    for key in keys:
        if key in long_keys:
            continue
        entry = newest[key]
        is_deleted = is_deleted_entry(entry)
        (dead if is_deleted else live).append((key, entry))
        delta = (key in added) - is_deleted
        if delta:
            count_changes.append((key, delta, delta))
    tables[LIVE_TABLE].delete([key for key, _ in dead])
    tables[LIVE_TABLE].put(live)
    tables[DEAD_TABLE].delete([key for key, _ in live if key in memtable.recreated])
    tables[DEAD_TABLE].put(dead)
    if long_keys:
        tables[LONG_KEY_TABLE].put(
            [_encode_row(key, newest[key]) for key in keys if key in long_keys]
        )
    if memtable.leased:
        _write_lease_changes(
            tables, [(key, memtable.leased[key]) for key in keys if key in memtable.leased]
        )
    _update_fence_counts(tables, count_changes)
    if final_checkpoint is not None:
        tables[META_TABLE].put([(_CHECKPOINT_KEY, _encode_checkpoint(final_checkpoint))])
        tables[META_TABLE].delete([_PENDING_CHECKPOINT_KEY])


def _write_lease_changes(
    tables: IndexFileTransaction, changes: Sequence[tuple[bytes, int]]
) -> None:
    """Save the new leases of keys. 0 means no lease."""
    key_to_lease, lease_to_keys = tables[KEY_TO_LEASE_TABLE], tables[LEASE_TO_KEYS_TABLE]
    previous = [(key_to_lease.get(_encode_row_key(key)), key) for key, _ in changes]
    lease_to_keys.delete(
        [encode_lmdb_key(lease + key) for lease, key in previous if lease is not None]
    )
    key_to_lease.delete([_encode_row_key(key) for key, lease in changes if not lease])
    attached = [(key, encode_lease_id(lease)) for key, lease in changes if lease]
    key_to_lease.put([(_encode_row_key(key), lease) for key, lease in attached])
    lease_to_keys.put([encode_lmdb_item(lease + key, b"") for key, lease in attached])


def _update_fence_counts(tables: IndexFileTransaction, changes: list[FenceCount]) -> None:
    """Count the live keys that were added and removed. They must be in ascending order."""
    if not tables[FENCE_TABLES[0]].row_count():
        for name in FENCE_TABLES:
            tables[name].put([(_MIN_KEY, _fence_struct.pack(0, name != FENCE_TABLES[0]))])
    for level in range(len(FENCE_TABLES)):
        changes = _update_fence_level(tables, level, changes)


def _update_fence_level(
    tables: IndexFileTransaction, level: int, changes: list[FenceCount]
) -> list[FenceCount]:
    """Count the changes between the fences of a level, and add or remove fences.

    Returns the changes for the next level.
    """
    table = tables[FENCE_TABLES[level]]
    parent_table = tables[FENCE_TABLES[level + 1]] if level + 1 < len(FENCE_TABLES) else None
    updated: list[FenceCount] = []
    removed: list[bytes] = []
    parent_changes: list[FenceCount] = []
    i = 0
    while i < len(changes):
        (fence, value), end = table.find_floor_row(changes[i][0])
        stop = len(changes) if end is None else bisect_left(changes, end, i, key=_get_key)
        delta = sum([change[1] for change in changes[i:stop]])
        keys, rows = _fence_struct.unpack(value)
        keys, rows = keys + delta, rows + sum([change[2] for change in changes[i:stop]])
        if keys < 0 or rows < 0:
            raise tables.report_corruption(f"{keys} keys between two fences")
        # A fence that also exists on the level above must stay, so that the levels remain
        # consistent.
        if (
            keys
            or fence == _MIN_KEY
            or (parent_table is not None and parent_table.get(fence) is not None)
        ):
            pieces = (
                [(fence, keys, rows)]
                if rows <= MAX_ROWS_PER_FENCE
                else _split_fence_range(tables, level, fence, end)
            )
        else:
            pieces = []
            removed.append(fence)
        updated += pieces
        if delta or len(pieces) != 1:
            parent_changes.append((fence, delta, len(pieces) - 1))
        i = stop
    for name in FENCE_TABLES[: level + 1]:
        tables[name].delete(removed)
    table.put([(fence, _fence_struct.pack(keys, rows)) for fence, keys, rows in updated])
    return parent_changes


def _split_fence_range(
    tables: IndexFileTransaction, level: int, fence: bytes, end: bytes | None
) -> list[FenceCount]:
    """Split the range between a fence and the next one.

    Return the resulting fences with their counts.
    """
    size = MAX_ROWS_PER_FENCE // 2
    if not level:
        keys = tables[LIVE_TABLE].read_keys(fence, end, _NO_LIMIT)
        counts = [min(size, len(keys) - i) for i in range(0, len(keys), size)]
        return list(zip([fence, *keys[size::size]], counts, counts, strict=True))
    rows = list(zip(*tables[FENCE_TABLES[level - 1]].read_rows(fence, end, _NO_LIMIT), strict=True))
    groups = [rows[i : i + size] for i in range(0, len(rows), size)]
    return [
        (group[0][0], sum([_fence_struct.unpack(value)[0] for _, value in group]), len(group))
        for group in groups
    ]


# Compactions, in the file's thread. They process a limited number of rows at a time, so that others
# can write.


def scan_superseded_revisions(
    tables: IndexFileTransaction, start: bytes, main: int, max_rev: int
) -> tuple[list[RevKey], bytes | None]:
    """Return some of the revisions up to `max_rev` that a compaction at `main` need not keep.

    These are revisions that had been superseded by then, and tombstones before `main`. A tombstone
    at `main` must stay, because a watch may start there and must receive the delete. Also returns
    where to continue, or None at the end.
    """
    revisions: list[RevKey] = []
    keep_from, upper_bound, scanned = rev_lower_bound(main), rev_lower_bound(max_rev + 1), 0
    for rows in tables[OLDER_TABLE].iter_chunks(start, rev_lower_bound(main + 1)):
        for rev, entry in rows:
            if is_tombstone(rev) and rev < keep_from and rev < upper_bound:
                revisions.append(RevKey(rev))
            # Tombstones before `main` are found through their own rows.
            if (
                entry
                and entry < upper_bound
                and not (is_deleted_entry(entry) and entry < keep_from)
            ):
                revisions.append(entry_revision(entry))
        scanned += len(rows)
        if scanned >= COMPACTION_STEP_ROWS:
            return revisions, rows[-1][0] + b"\0"
    return revisions, None


PRUNED_TABLES: Final = (OLDER_TABLE, DEAD_TABLE, LONG_KEY_TABLE)
"""The tables from which compactions remove rows."""


def prune_compacted_rows(
    tables: IndexFileTransaction, name: str, start: bytes, main: int
) -> bytes | None:
    """Remove some rows that cannot be read any more after a compaction at `main` from one table.

    The compaction must already have deleted the revisions. Returns where to continue, or None at
    the end.
    """
    table, bound, scanned = tables[name], rev_lower_bound(main), 0
    for rows in table.iter_chunks(
        start, rev_lower_bound(main + 1) if name == OLDER_TABLE else None
    ):
        if name == OLDER_TABLE:
            # The row of a tombstone at `main` tells the next compaction to delete it.
            tombstones = {rev: b"" for rev, _ in rows if rev >= bound and is_tombstone(rev)}
            table.delete([rev for rev, _ in rows if rev not in tombstones])
            table.put(tombstones.items())
        else:
            entries = [(row_key, _decode_row((row_key, value))[1]) for row_key, value in rows]
            table.delete(
                [row_key for row_key, entry in entries if is_deleted_entry(entry) and entry < bound]
            )
        scanned += len(rows)
        if scanned >= COMPACTION_STEP_ROWS:
            return rows[-1][0] + b"\0"
    return None
