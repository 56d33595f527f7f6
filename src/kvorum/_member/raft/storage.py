"""The in-memory copy of the log that is on disk."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from kvorum._common.types import Index, Term
from kvorum._member.raft.entry_size import slice_entries_by_size
from kvorum._member.raft.errors import (
    InvariantViolationError,
    LogCompactedError,
    LogUnavailableError,
    SnapshotOutOfDateError,
)
from kvorum._member.raft.types import (
    EMPTY_HARD_STATE,
    NO_INDEX,
    NO_TERM,
    ConfState,
    Entry,
    HardState,
    Snapshot,
    SnapshotMetadata,
)


class EntryLoader(Protocol):
    """Finds entries on disk again: see `MemoryStorage.evict`."""

    def make_placeholder(self, entry: Entry) -> Entry:
        """Return a small entry with the same term and index, which identifies this one."""

    def load(self, placeholders: Sequence[Entry]) -> list[Entry] | None:
        """Return the entries for consecutive placeholders, or None if some cannot be read."""


class MemoryStorage:
    """The durable part of the log since the last compaction. The server writes it; raft reads it.

    ``_entries[i]`` is at index ``_first + i``. The entry before the first one is compacted, but its
    term is kept in ``_base_term``, which is needed to check an append that starts at ``_first``.
    """

    __slots__ = (
        "_base_term",
        "_entries",
        "_evicted",
        "_first",
        "_hard_state",
        "_loaded",
        "_loader",
        "_snapshot",
    )

    def __init__(self) -> None:
        self._hard_state = EMPTY_HARD_STATE
        self._snapshot = Snapshot()
        self._entries: list[Entry] = []
        self._first = Index(1)
        self._base_term = NO_TERM
        self._evicted = NO_INDEX  # the entries up to this index are placeholders
        self._loaded = NO_INDEX  # the last entry that had to be read again
        self._loader: EntryLoader | None = None

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state and the configuration from before the restart."""
        return self._hard_state, self._snapshot.metadata.conf_state

    def entries(self, lo: Index, hi: Index, max_size: int) -> list[Entry]:
        """Return the entries in ``[lo, hi)``, up to ``max_size`` bytes, but at least one.

        Raises LogCompactedError if ``lo`` is compacted, or was evicted and cannot be read.
        """
        if self._first <= lo <= self._evicted:
            self._load_evicted()
        first = self._first
        if lo < first:
            raise LogCompactedError
        # Raft requests only entries that it knows to be stored.
        if hi > first + len(self._entries):
            raise InvariantViolationError(
                f"entries' hi({hi}) is out of bound lastindex({self.last_index()})"
            )
        return slice_entries_by_size(self._entries, lo - first, hi - first, max_size)

    def evict(self, index: Index, loader: EntryLoader) -> None:
        """Free the data of the entries up to ``index``, as far as the snapshot covers them.

        Unlike a compaction, this changes nothing for Raft. If one of them is needed after all,
        they are all read again, which is slow. So that this cannot repeat, nothing more is
        evicted until those entries are compacted.
        """
        index = min(index, self._snapshot.metadata.index)
        start, end = max(0, self._evicted + 1 - self._first), index + 1 - self._first
        if start < end and self._loaded < self._first:
            self._entries[start:end] = map(loader.make_placeholder, self._entries[start:end])
            self._evicted, self._loader = index, loader

    def _load_evicted(self) -> None:
        assert self._loader is not None
        entries = self._loader.load(self._entries[: self._evicted + 1 - self._first])
        if entries is None:
            self.compact(self._evicted)
        else:
            self._entries[: len(entries)] = entries
        self._loaded, self._evicted = self._evicted, NO_INDEX

    def term(self, index: Index) -> Term:
        """Return the term at ``index``. Raises LogCompactedError or LogUnavailableError."""
        offset = index - self._first
        if offset < 0:
            # The entry itself is compacted, but its term is needed to check the append that follows
            # it.
            if offset == -1:
                return self._base_term
            raise LogCompactedError
        if offset >= len(self._entries):
            raise LogUnavailableError
        return self._entries[offset].term

    def first_index(self) -> Index:
        return self._first

    def last_index(self) -> Index:
        return Index(self._first + len(self._entries) - 1)

    def snapshot(self) -> Snapshot:
        return self._snapshot

    def set_hard_state(self, state: HardState) -> None:
        self._hard_state = state

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace everything with ``snapshot``. Raises SnapshotOutOfDateError if it is not
        newer."""
        meta = snapshot.metadata
        current_index = self._snapshot.metadata.index
        # At index 0 there is no log yet. A new member can receive its first configuration this way.
        if current_index != NO_INDEX and current_index >= meta.index:
            raise SnapshotOutOfDateError
        # Drop all entries, including those after the snapshot, because they may come from a
        # different leader than the snapshot.
        self._snapshot = snapshot
        self._entries = []
        self._first = Index(meta.index + 1)
        self._base_term = meta.term

    def create_snapshot(
        self, index: Index, conf_state: ConfState | None = None, data: bytes = b""
    ) -> Snapshot:
        """Create, store and return a snapshot at ``index``, which must have been applied.

        By default, the previous snapshot's configuration is kept. Raises SnapshotOutOfDateError if
        the previous snapshot is not older.
        """
        current = self._snapshot.metadata
        if index <= current.index:
            raise SnapshotOutOfDateError
        if index > self.last_index():
            raise InvariantViolationError(
                f"snapshot {index} is out of bound lastindex({self.last_index()})"
            )
        conf_state = current.conf_state if conf_state is None else conf_state
        meta = SnapshotMetadata(conf_state, index, self.term(index))
        self._snapshot = self._snapshot._replace(data=data, metadata=meta)
        return self._snapshot

    def compact(self, index: Index) -> None:
        """Delete the entries up to and including ``index``, which must have been applied.

        Raises LogCompactedError if they were already deleted. The cost is proportional to the
        number of remaining entries, because the list moves them to its front.
        """
        if index < self._first:
            raise LogCompactedError
        if index > self.last_index():
            raise InvariantViolationError(
                f"compact {index} is out of bound lastindex({self.last_index()})"
            )
        # Read the term before the entry is deleted.
        self._base_term = self.term(index)
        del self._entries[: index - self._first + 1]
        self._first = Index(index + 1)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append consecutive ``entries``, replacing all stored entries from the first new index on.

        Entries that are already compacted are skipped. Raises InvariantViolationError if there
        would be a gap before the first one.
        """
        if not entries:
            return
        first, last = entries[0].index, entries[-1].index
        assert last == first + len(entries) - 1, (first, last, len(entries))
        offset = first - self._first
        stored = self._entries
        if offset == len(stored):
            stored.extend(entries)
            return
        if offset > len(stored):
            raise InvariantViolationError(
                f"missing log entry [last: {self.last_index()}, append at: {entries[0].index}]"
            )
        # Only applied entries are compacted, so these cannot differ from them.
        if offset < 0:
            entries = entries[-offset:]
            offset = 0
        if entries:
            stored[offset:] = entries
