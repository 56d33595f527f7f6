"""The raft log as the state machine sees it: the stored entries, followed by the unstable ones.

New entries, and a received snapshot, are unstable until the server reports them as durable:

    index       3   4   5   6   7   8   9
                stored  |   unstable
                        ^offset     ^unwritten

    5, 6 and 7 are being written; 8 and 9 are part of the next write.

``offset`` can be lower than the end of the stored log. In that case, the next write truncates the
stored log.

Invariant: ``applied <= applying <= committed <= last_index()``.

    applied     the state machine has applied all entries up to this index
    applying    all entries up to this index have been handed out to be applied
    committed   a quorum has stored all entries up to this index (section 5.3)
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvorum._common.types import Index, Term
from kvorum._member.raft.entry_size import slice_entries_by_size
from kvorum._member.raft.errors import InvariantViolationError, LogCompactedError
from kvorum._member.raft.logger import RaftLogger
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import NO_INDEX, NO_TERM, Entry, EntryID, Snapshot


class LogSlice(NamedTuple):
    """Consecutive entries from the log of the leader of ``term``, and the ID of the entry before
    them.

    The following holds. For slices from other members, ``message_validation`` checks it:

    1. ``entries[i].index == prev.index + 1 + i``
    2. ``prev.term <= entries[0].term <= ... <= entries[-1].term <= term``
    """

    term: Term
    prev: EntryID
    entries: Sequence[Entry]

    def last_index(self) -> Index:
        return Index(self.prev.index + len(self.entries))

    def find_violation(self) -> str | None:
        """Describe which of the two guarantees is violated, for the log.

        Return None if both hold.
        """
        entries = self.entries
        if not entries:
            return None
        first = self.prev.index + 1
        if [entry.index for entry in entries] != list(range(first, first + len(entries))):
            return f"entries after index {self.prev.index} are not consecutive"
        terms = [entry.term for entry in entries]
        if terms[0] < self.prev.term or terms[-1] > self.term:
            return f"entry terms {terms[0]}..{terms[-1]} not in {self.prev.term}..{self.term}"
        # Usually all terms are equal, so there is no need to sort them.
        if terms.count(terms[0]) != len(terms) and terms != sorted(terms):
            return "entry terms decrease"
        return None


class RaftLog:
    """The whole log: the stored entries and the unstable ones after them, as a single sequence."""

    def __init__(self, storage: MemoryStorage, logger: RaftLogger) -> None:
        before_first = Index(storage.first_index() - 1)
        self.storage = storage
        self._logger = logger
        # ``unstable[i]`` is at index ``offset + i``. Invariant: offset <= unwritten <= the index
        # after the last entry.
        self.unstable: list[Entry] = []
        self.offset = self.unwritten = Index(storage.last_index() + 1)
        # A received snapshot, until it is durable. It replaces everything in the storage.
        self.unstable_snapshot: Snapshot | None = None
        # The same snapshot, until it is handed out to be written.
        self.unwritten_snapshot: Snapshot | None = None
        # The term of the entry before ``offset``, which is requested most often.
        self._term_before_offset = storage.term(storage.last_index())
        # The storage only ever compacts applied entries. ``RawNode`` raises these indexes to the
        # values in the hard state and the settings.
        self.committed = self.applying = self.applied = before_first

    def __str__(self) -> str:
        return (
            f"committed={self.committed}, applied={self.applied}, applying={self.applying}, "
            f"unstable.offset={self.offset}, unstable.offsetInProgress={self.unwritten}, "
            f"len(unstable.Entries)={len(self.unstable)}"
        )

    # --- bounds, terms, ids

    def first_index(self) -> Index:
        if self.unstable_snapshot is not None:
            return Index(self.unstable_snapshot.metadata.index + 1)
        return self.storage.first_index()

    def last_index(self) -> Index:
        return Index(self.offset + len(self.unstable) - 1)

    def term(self, index: Index) -> Term | None:
        """Return the term at ``index``, or None if that entry is compacted or does not exist yet.

        The term is available from ``first_index() - 1`` on, because an append that starts at the
        first index contains the term of the entry before it.
        """
        position = index - self.offset
        if position >= 0:
            return self.unstable[position].term if position < len(self.unstable) else None
        if position == -1:
            return self._term_before_offset
        return self.storage.term(index) if index + 1 >= self.first_index() else None

    def last_entry_id(self) -> EntryID:
        """Return the term and index of the last entry, which may already be compacted."""
        index = self.last_index()
        term = self.term(index)
        if term is None:
            raise InvariantViolationError(f"the last entry, at {index}, has no term")
        return EntryID(term, index)

    def has_entry(self, entry: EntryID) -> bool:
        """Whether this log contains ``entry``.

        If so, all earlier entries are also the same (section 5.3).
        """
        return self.term(entry.index) == entry.term

    def is_up_to_date(self, other: EntryID) -> bool:
        """Whether a log that ends with ``other`` is at least as up to date as this one.

        The log with the later last term is more up to date. If the terms are equal, the longer log
        is (section 5.4.1).
        """
        return other >= self.last_entry_id()

    def find_conflict_by_term(self, index: Index, term: Term) -> EntryID:
        """Return the last entry of this log, up to ``index``, that another log may also contain.

        The other log has ``term`` at ``index``. Terms never decrease along a log, so it cannot
        contain entries of this log with a later term, and these are skipped. If the term of an
        entry is not known here, the entry may match, and is returned with term 0.
        """
        while index > 0:
            local_term = self.term(index)
            # The entry is compacted here, so it was committed, and the other log may also contain
            # it.
            if local_term is None:
                return EntryID(NO_TERM, index)
            if local_term <= term:
                return EntryID(local_term, index)
            index = Index(index - 1)
        return EntryID(NO_TERM, NO_INDEX)

    # --- appending

    def append(self, entries: Sequence[Entry]) -> None:
        """Store ``entries`` at their indexes, after the existing entries or in place of uncommitted
        ones."""
        first = entries[0].index
        # A committed entry may already have been applied, on this member or on others.
        if first <= self.committed:
            raise InvariantViolationError(
                f"after({first - 1}) is out of range [committed({self.committed})]"
            )
        position = first - self.offset
        # The position in the list determines the index, so there must be no gaps.
        assert position <= len(self.unstable), (first, str(self))
        assert entries[-1].index == first + len(entries) - 1, (first, entries[-1].index)
        if position == len(self.unstable):
            self.unstable.extend(entries)
            return
        if position > 0:
            self._logger.info(f"truncate the unstable entries before index {first}")
            self.unstable[position:] = entries
        else:
            self._logger.info(f"replace the unstable entries from index {first}")
            prev_term = self.term(Index(first - 1))
            assert prev_term is not None, (first, str(self))
            self.unstable, self.offset, self._term_before_offset = list(entries), first, prev_term
        # The old entries may be on disk, or on their way there. The new ones must replace them.
        self.unwritten = min(self.unwritten, first)

    def maybe_append(self, log_slice: LogSlice, committed: Index) -> Index | None:
        """Append a leader's entries.

        Return None if this log does not contain the entry before them. ``committed`` is the
        leader's commit index. Returns the last index that is known to match the leader's log.
        Entries that already match are left alone, so that a delayed message cannot truncate the log
        (figure 2, AppendEntries, step 3):

            this log             1/1  1/2  1/3        (term/index)
            delayed message      1/1  1/2             1/3 must stay: it may have been acknowledged
        """
        if not self.has_entry(log_slice.prev):
            return None
        last = log_slice.last_index()
        first_new = self._find_first_new_index(log_slice)
        if first_new is not None:
            if first_new <= self.committed:
                raise InvariantViolationError(
                    f"entry {first_new} conflict with committed entry [committed({self.committed})]"
                )
            skip = first_new - log_slice.prev.index - 1
            self.append(log_slice.entries[skip:] if skip else log_slice.entries)
        assert last <= self.last_index(), (last, self.last_index())
        # After ``last``, this log may still differ from the leader's.
        self.commit_to(min(committed, last))
        return last

    def _find_first_new_index(self, log_slice: LogSlice) -> Index | None:
        """Return the index of the first entry in ``log_slice`` that this log lacks, or None if it
        has all."""
        if not log_slice.entries:
            return None
        # The common case: all entries come after the end of this log.
        if log_slice.prev.index == self.last_index():
            return log_slice.entries[0].index
        for entry in log_slice.entries:
            local_term = self.term(entry.index)
            if local_term == entry.term:
                continue
            if entry.index <= self.last_index():
                self._logger.info(
                    f"found conflict at index {entry.index} "
                    f"[existing term: {local_term or 0}, conflicting term: {entry.term}]"
                )
            # All entries from here on are new: once two logs differ, they differ to the end.
            return entry.index
        return None

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log with ``snapshot``, which contains only committed entries."""
        meta = snapshot.metadata
        # An older snapshot would undo committed entries.
        assert meta.index > self.committed, (meta.index, self.committed)
        self._logger.info(
            f"log [{self}] starts to restore snapshot [index: {meta.index}, term: {meta.term}]"
        )
        self.committed = meta.index
        self.unstable_snapshot = self.unwritten_snapshot = snapshot
        self.unstable = []
        self.offset = self.unwritten = Index(meta.index + 1)
        self._term_before_offset = meta.term

    # --- writing

    def take_unwritten(self) -> list[Entry]:
        """Return the entries that have not been handed out to be written yet."""
        entries = self.unstable[self.unwritten - self.offset :]
        self.unwritten = Index(self.unwritten + len(entries))
        return entries

    def stable_to(self, last: EntryID) -> None:
        """Record that the entries up to ``last`` are durable, and that no pending write replaces
        them. Does nothing if a new leader or a snapshot has replaced ``last`` in the meantime."""
        index, snapshot = last.index, self.unstable_snapshot
        position = index - self.offset
        if snapshot is not None and snapshot.metadata.index == index:
            self._logger.debug(f"entry at index {index} matched unstable snapshot; ignoring")
        elif not 0 <= position < len(self.unstable):
            # This is normal, because several writes can cover the same entry (see
            # ``PendingStorageWrite``).
            self._logger.debug(f"entry at index {index} missing from unstable log; ignoring")
        elif (term := self.unstable[position].term) != last.term:
            self._logger.info(
                f"entry at (index,term)=({index},{last.term}) mismatched with "
                f"entry at ({index},{term}) in unstable log; ignoring"
            )
        else:
            # From now on, these entries are read from the storage.
            assert index < self.unwritten, (index, str(self))
            assert self.storage.term(index) == term, (last, str(self))
            del self.unstable[: position + 1]
            self.offset, self._term_before_offset = Index(index + 1), term

    # --- committing

    def commit_to(self, index: Index) -> None:
        """Raise the commit index to ``index``.

        A lower index comes from a delayed message and is ignored.
        """
        if self.committed < index:
            if self.last_index() < index:
                raise InvariantViolationError(
                    f"tocommit({index}) is out of range [lastIndex({self.last_index()})]. "
                    "Was the raft log corrupted, truncated, or lost?"
                )
            self.committed = index

    def maybe_commit(self, entry_id: EntryID) -> bool:
        """Commit entries up to ``entry_id`` if this log contains it.

        Return whether the commit index has increased. ``entry_id.term`` is the leader's current
        term. Entries from earlier terms are committed only indirectly, with a later entry of the
        current term (section 5.4.2, figure 8).
        """
        if entry_id.index > self.committed and self.term(entry_id.index) == entry_id.term:
            self.committed = entry_id.index
            return True
        return False

    # --- applying

    def take_committed(self, max_size: int) -> list[Entry]:
        """Return the next entries that are both committed and durable on this member, up to
        ``max_size`` bytes, but at least one if there are any. Each entry is returned only once."""
        last = min(self.committed, self.offset - 1)
        # A received snapshot comes first, because the following entries build on its state.
        if self.applying >= last or self.unstable_snapshot is not None:
            return []
        entries = self.storage.entries(Index(self.applying + 1), Index(last + 1), max_size)
        assert entries[0].index == self.applying + 1, (entries[0].index, self.applying)
        self.applying = entries[-1].index
        return entries

    def applied_to(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to ``index``."""
        if not self.applied <= index <= self.committed:
            raise InvariantViolationError(
                f"applied({index}) is out of range "
                f"[prevApplied({self.applied}), committed({self.committed})]"
            )
        self.applied = index
        # A snapshot was applied, whose entries were never handed out.
        if self.applying < index:
            self.applying = index

    # --- reading

    def entries_from(self, lo: Index, max_size: int) -> list[Entry]:
        """Return the entries from ``lo`` on, like ``slice``, or none if the log ends before it."""
        end = Index(self.offset + len(self.unstable))
        return self.slice(lo, end, max_size) if lo < end else []

    def slice(self, lo: Index, hi: Index, max_size: int) -> list[Entry]:
        """Return the entries in ``[lo, hi)``, up to ``max_size`` bytes, but at least one.

        Raises LogCompactedError if ``lo`` is compacted.
        """
        offset, unstable = self.offset, self.unstable
        if not lo <= hi <= offset + len(unstable):
            raise InvariantViolationError(f"slice[{lo},{hi}) out of bound [{self}]")
        if lo >= offset:
            return slice_entries_by_size(unstable, lo - offset, hi - offset, max_size)
        if self.unstable_snapshot is not None and lo < self.first_index():
            raise LogCompactedError
        stored = self.storage.entries(lo, min(hi, offset), max_size)
        # If the storage returned fewer entries than requested, they have used up ``max_size``.
        if hi <= offset or len(stored) < offset - lo:
            return stored
        return slice_entries_by_size(stored + unstable[: hi - offset], 0, hi - lo, max_size)

    def scan(self, lo: Index, hi: Index, page_size: int) -> Iterator[Entry]:
        """Iterate over the entries in ``[lo, hi)``, reading them in pages of about ``page_size``
        bytes."""
        while lo < hi:
            page = self.slice(lo, hi, page_size)
            yield from page
            lo = Index(lo + len(page))
