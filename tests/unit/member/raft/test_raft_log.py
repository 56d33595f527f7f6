"""Tests stable storage, unstable entries, and the `RaftLog` that combines them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._common.types import Index, Term
from kvorum._member.raft.entry_size import entries_size
from kvorum._member.raft.errors import (
    InvariantViolationError,
    LogCompactedError,
    LogUnavailableError,
    SnapshotOutOfDateError,
)
from kvorum._member.raft.log import LogSlice, RaftLog
from kvorum._member.raft.logger import NullLogger
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
    NO_LIMIT,
    ConfState,
    Entry,
    EntryID,
    HardState,
    Snapshot,
    SnapshotMetadata,
)
from tests.unit.member.raft.rafttest.node_driver import make_entries


def make_snapshot(index: int, term: int = 1) -> Snapshot:
    return Snapshot(b"s", SnapshotMetadata(ConfState(), Index(index), Term(term)))


def make_storage(*terms: int, base: int = 0) -> MemoryStorage:
    storage = MemoryStorage()
    if base:
        storage.apply_snapshot(make_snapshot(base))
    storage.append(make_entries(*terms, after=base))
    return storage


def get_entry_terms(entries: list[Entry]) -> list[int]:
    return [entry.term for entry in entries]


# --- MemoryStorage


class TestMemoryStorage:
    def test_new_storage_is_empty(self):
        storage = MemoryStorage()
        assert storage.initial_state() == (HardState(), ConfState())
        assert (storage.first_index(), storage.last_index(), storage.term(Index(0))) == (1, 0, 0)
        assert storage.snapshot().is_empty()

    def test_terms_are_available_from_last_compacted_entry(self):
        storage = make_storage(4, 5, base=3)
        assert [storage.term(Index(i)) for i in (3, 4, 5)] == [1, 4, 5]
        with pytest.raises(LogCompactedError):
            storage.term(Index(2))
        with pytest.raises(LogUnavailableError):
            storage.term(Index(6))

    def test_out_of_range_read_is_rejected(self):
        storage = make_storage(4, 5, base=3)
        assert get_entry_terms(storage.entries(Index(4), Index(6), NO_LIMIT)) == [4, 5]
        assert get_entry_terms(storage.entries(Index(4), Index(6), 0)) == [4]
        with pytest.raises(LogCompactedError):
            storage.entries(Index(3), Index(6), NO_LIMIT)
        with pytest.raises(InvariantViolationError, match=r"entries' hi\(7\) is out of bound"):
            storage.entries(Index(4), Index(7), NO_LIMIT)

    @pytest.mark.parametrize(
        ("terms", "after", "expected_terms"),
        [
            ((), 3, [3, 4, 5]),
            ((1, 2), 1, [3, 4, 5]),
            ((3, 4, 5), 3, [3, 4, 5]),
            ((3, 6, 6), 3, [3, 6, 6]),
            ((3, 4, 5, 5), 3, [3, 4, 5, 5]),
            ((2, 3, 6), 2, [3, 6]),
            ((6,), 4, [3, 6]),
            ((5,), 6, [3, 4, 5, 5]),
        ],
    )
    def test_append_replaces_overlapping_entries(self, terms, after, expected_terms):
        storage = make_storage(3, 4, 5, base=3)
        storage.append(make_entries(*terms, after=after))
        assert (
            get_entry_terms(storage.entries(Index(4), Index(4 + len(expected_terms)), NO_LIMIT))
            == expected_terms
        )
        assert storage.last_index() == 3 + len(expected_terms)

    def test_append_rejects_gap(self):
        with pytest.raises(InvariantViolationError, match="missing log entry"):
            make_storage(1, base=3).append(make_entries(1, after=5))

    def test_compact_discards_log_prefix(self):
        storage = make_storage(3, 4, 5, base=3)
        storage.compact(Index(5))
        assert (storage.first_index(), storage.last_index(), storage.term(Index(5))) == (6, 6, 4)
        with pytest.raises(LogCompactedError):
            storage.compact(Index(5))
        with pytest.raises(InvariantViolationError, match="compact 7 is out of bound"):
            storage.compact(Index(7))

    def test_create_snapshot_keeps_or_replaces_the_configuration(self):
        storage = make_storage(3, 4, 5, base=3)
        members = ConfState(voters=(1,))
        assert storage.create_snapshot(Index(4), members, b"x").metadata.term == 3
        second_snapshot = storage.create_snapshot(Index(5), data=b"y")
        assert second_snapshot == Snapshot(b"y", SnapshotMetadata(members, Index(5), Term(4)))
        assert storage.snapshot() is second_snapshot
        assert storage.initial_state()[1] == members
        with pytest.raises(SnapshotOutOfDateError):
            storage.create_snapshot(Index(5))
        with pytest.raises(InvariantViolationError, match="snapshot 7 is out of bound"):
            storage.create_snapshot(Index(7))

    def test_apply_snapshot_rejects_stale_snapshot(self):
        storage = make_storage(3, 4)
        storage.apply_snapshot(make_snapshot(4, 4))
        assert (storage.first_index(), storage.last_index(), storage.term(Index(4))) == (5, 4, 4)
        for index in (3, 4):
            with pytest.raises(SnapshotOutOfDateError):
                storage.apply_snapshot(make_snapshot(index, 4))


# --- the unstable entries


class TestUnstableEntries:
    def make_unstable_log(self, *terms: int, snapshot: int = 0) -> RaftLog:
        """Return a log whose entries from index 5 onward are unstable and are currently being
        written to disk."""
        log = make_raft_log(1, 1, 1) if snapshot else make_raft_log(1, 1, 1, 1)
        if snapshot:
            log.restore(make_snapshot(snapshot))
            log.storage.apply_snapshot(make_snapshot(snapshot))
        log.append(make_entries(*terms, after=4))
        log.storage.append(log.take_unwritten())
        return log

    def test_unwritten_entries_are_returned_once(self):
        log = self.make_unstable_log(1, 1)
        assert log.take_unwritten() == []
        log.append(make_entries(1, after=6))
        assert [e.index for e in log.take_unwritten()] == [7]

    @pytest.mark.parametrize(
        ("index", "term", "offset", "remaining"),
        [
            (5, 1, 6, [1, 2]),  # entries up to this index become stable
            (6, 1, 7, [2]),
            (7, 2, 8, []),
            (6, 2, 5, [1, 1, 2]),  # entry 6 has a different term
            (8, 2, 5, [1, 1, 2]),  # no entry with this index and term
            (4, 1, 5, [1, 1, 2]),  # at the snapshot index
            (3, 1, 5, [1, 1, 2]),  # before the snapshot
        ],
    )
    def test_stable_to_advances_only_to_matching_entry(self, index, term, offset, remaining):
        log = self.make_unstable_log(1, 1, 2, snapshot=4)
        log.append(make_entries(3, after=7))
        log.stable_to(EntryID(Term(term), Index(index)))
        assert log.offset == offset
        assert get_entry_terms(log.unstable) == [*remaining, 3]
        assert [e.term for e in log.take_unwritten()] == [3]

    @pytest.mark.parametrize(
        ("after", "terms", "offset", "expected_terms", "unwritten"),
        [
            (7, (2,), 5, [1, 1, 1, 2], [8]),  # appends at the end
            (4, (2, 2), 5, [2, 2], [5, 6]),  # replaces all unstable entries
            (3, (2, 2), 4, [2, 2], [4, 5]),  # also replaces stable entries
            (5, (2,), 5, [1, 2], [6]),  # replaces only the entries after index 5
        ],
    )
    def test_append_truncates_conflicting_entries(
        self, after, terms, offset, expected_terms, unwritten
    ):
        log = self.make_unstable_log(1, 1, 1)
        log.append(make_entries(*terms, after=after))
        assert log.offset == offset
        assert get_entry_terms(log.unstable) == expected_terms
        assert [e.index for e in log.take_unwritten()] == unwritten

    def test_truncation_does_not_modify_entries_being_written(self):
        log = make_raft_log(1, 1, 1, 1, unstable=(1, 1, 1))
        taken = log.take_unwritten()
        log.append(make_entries(2, after=5))
        assert get_entry_terms(taken) == [1, 1, 1]


# --- RaftLog


def make_raft_log(*stable: int, unstable: tuple[int, ...] = (), base: int = 0) -> RaftLog:
    log = RaftLog(make_storage(*stable, base=base), NullLogger())
    if unstable:
        log.append(make_entries(*unstable, after=base + len(stable)))
    return log


class TestRaftLog:
    def test_term_lookup_spans_stable_and_unstable_entries(self):
        log = make_raft_log(1, 2, unstable=(3, 3), base=4)
        assert [log.term(Index(i)) for i in range(3, 10)] == [None, 1, 1, 2, 3, 3, None]
        assert log.last_entry_id() == (3, 8)

    @pytest.mark.parametrize(
        ("term", "index", "expected"),
        [(4, 1, True), (2, 9, False), (3, 2, False), (3, 3, True), (3, 4, True)],
    )
    def test_is_up_to_date_compares_term_then_index(self, term, index, expected):
        assert make_raft_log(1, 2, 3).is_up_to_date(EntryID(Term(term), Index(index))) is expected

    @pytest.mark.parametrize(
        ("index", "term", "expected"),
        [
            (7, 9, (5, 7)),
            (7, 5, (5, 7)),
            (7, 4, (4, 6)),
            (7, 3, (2, 5)),
            (4, 1, (1, 4)),
            (9, 5, (0, 9)),  # an index past the end of the log counts as a possible match
            (5, 0, (0, 2)),  # a compacted index counts as a possible match
        ],
    )
    def test_find_conflict_by_term_returns_last_possible_match(self, index, term, expected):
        log = make_raft_log(1, 2, unstable=(4, 5), base=3)
        assert log.find_conflict_by_term(Index(index), Term(term)) == expected

    @pytest.mark.parametrize(
        ("prev", "terms", "committed", "last", "expected_commit", "expected_terms"),
        [
            ((3, 2), (3,), 3, None, 1, [1, 2, 3]),  # previous term does not match
            ((3, 4), (4,), 4, None, 1, [1, 2, 3]),  # previous entry is missing
            ((3, 3), (), 3, 3, 3, [1, 2, 3]),
            ((3, 3), (), 9, 3, 3, [1, 2, 3]),  # commit is capped at the last matched index
            ((3, 3), (), 0, 3, 1, [1, 2, 3]),  # commit does not decrease
            ((3, 3), (4, 4), 4, 5, 4, [1, 2, 3, 4, 4]),
            ((1, 1), (2,), 9, 2, 2, [1, 2, 3]),  # a delayed message does not truncate the log
            ((1, 1), (2, 4), 2, 3, 2, [1, 2, 4]),
            ((1, 1), (4,), 2, 2, 2, [1, 4]),
        ],
    )
    def test_maybe_append_updates_log_only_if_previous_entry_matches(
        self, prev, terms, committed, last, expected_commit, expected_terms
    ):
        log = make_raft_log(1, 2, 3)
        log.commit_to(Index(1))
        entries = make_entries(*terms, after=prev[1])
        log_slice = LogSlice(Term(9), EntryID(*prev), entries)
        assert log.maybe_append(log_slice, Index(committed)) == last
        assert log.committed == expected_commit
        assert get_entry_terms(log.entries_from(Index(1), NO_LIMIT)) == expected_terms

    def test_committed_entries_are_never_replaced(self):
        log = make_raft_log(1, 2, 3)
        log.commit_to(Index(2))
        log_slice = LogSlice(Term(9), EntryID(Term(1), Index(1)), make_entries(4, after=1))
        with pytest.raises(InvariantViolationError, match="conflict with committed entry"):
            log.maybe_append(log_slice, Index(2))
        with pytest.raises(InvariantViolationError, match=r"after\(1\) is out of range"):
            log.append(make_entries(4, after=1))

    @pytest.mark.parametrize(
        ("prev", "ids", "error_text"),
        [
            ((1, 1), [], None),
            ((1, 1), [(1, 2), (2, 3), (5, 4)], None),
            ((1, 1), [(1, 3)], "not consecutive"),
            ((1, 1), [(1, 2), (1, 2)], "not consecutive"),
            ((2, 1), [(1, 2)], "not in 2..5"),
            ((1, 1), [(6, 2)], "not in 1..5"),
            ((1, 1), [(1, 2), (4, 3), (3, 4)], "terms decrease"),
            ((1, 1), [(2, 2), (99, 3), (2, 4)], "terms decrease"),
        ],
    )
    def test_log_slice_validation_checks_indexes_and_terms(self, prev, ids, error_text):
        entries = [Entry(Term(term), Index(index)) for term, index in ids]
        violation = LogSlice(Term(5), EntryID(*prev), entries).find_violation()
        assert violation is None if error_text is None else error_text in violation

    def test_commit_beyond_last_index_reports_corruption(self):
        with pytest.raises(InvariantViolationError, match="corrupted, truncated, or lost"):
            make_raft_log(1).commit_to(Index(2))

    def test_maybe_commit_requires_matching_term(self):
        log = make_raft_log(1, 2)
        assert not log.maybe_commit(EntryID(Term(2), Index(1)))
        assert not log.maybe_commit(EntryID(Term(0), Index(3)))
        assert log.maybe_commit(EntryID(Term(2), Index(2)))
        assert not log.maybe_commit(EntryID(Term(2), Index(2)))

    def test_restore_resets_log_to_snapshot(self):
        log = make_raft_log(1, 2, unstable=(3,))
        log.restore(make_snapshot(9, 4))
        assert (log.committed, log.first_index(), log.last_index()) == (9, 10, 9)
        assert log.term(Index(9)) == 4
        assert log.take_committed(NO_LIMIT) == []
        with pytest.raises(LogCompactedError):
            log.entries_from(Index(1), NO_LIMIT)

    def test_only_committed_and_stable_entries_are_applied(self):
        log = make_raft_log(1, 1, unstable=(1, 1))
        log.commit_to(Index(3))
        assert [e.index for e in log.take_committed(NO_LIMIT)] == [1, 2]
        assert log.take_committed(NO_LIMIT) == []
        log.storage.append(log.take_unwritten())
        log.stable_to(log.last_entry_id())
        assert [e.index for e in log.take_committed(NO_LIMIT)] == [3]
        log.applied_to(Index(3))
        assert (log.applied, log.applying) == (3, 3)

    @pytest.mark.parametrize("index", [1, 4])
    def test_applied_index_cannot_decrease_or_exceed_commit_index(self, index):
        log = make_raft_log(1, 1, 1, 1)
        log.commit_to(Index(3))
        log.applied_to(Index(2))
        with pytest.raises(InvariantViolationError, match=r"applied\(\d\) is out of range"):
            log.applied_to(Index(index))

    @given(st.integers(0, 6), st.integers(0, 6), st.integers(0, 80), st.data())
    def test_slice_spans_stable_and_unstable_entries(self, stable, unstable, limit, data):
        log = make_raft_log(*[1] * stable, unstable=(1,) * unstable)
        total = stable + unstable
        lo = data.draw(st.integers(1, total + 1))
        hi = data.draw(st.integers(lo, total + 1))
        all_entries = make_entries(*[1] * total, after=0)
        taken = log.slice(Index(lo), Index(hi), limit)
        assert taken == all_entries[lo - 1 : lo - 1 + len(taken)]
        assert bool(taken) == (lo < hi)
        assert len(taken) <= max(1, hi - lo)
        if len(taken) > 1:
            assert entries_size(taken) <= limit
        assert [e.index for e in log.scan(Index(lo), Index(hi), limit)] == list(range(lo, hi))

    def test_slice_size_limit_applies_to_first_unstable_entry(self):
        log = make_raft_log(1)
        log.append([Entry(Term(1), Index(2), data=b"x" * 100)])
        assert len(log.slice(Index(1), Index(3), 50)) == 1
        assert len(log.slice(Index(1), Index(3), NO_LIMIT)) == 2

    def test_out_of_range_slice_is_rejected(self):
        log = make_raft_log(1, 1, base=3)
        with pytest.raises(LogCompactedError):
            log.slice(Index(3), Index(5), NO_LIMIT)
        with pytest.raises(InvariantViolationError, match="out of bound"):
            log.slice(Index(5), Index(4), NO_LIMIT)
        with pytest.raises(InvariantViolationError, match="out of bound"):
            log.slice(Index(4), Index(7), NO_LIMIT)
        assert log.entries_from(Index(6), NO_LIMIT) == []


def test_modifying_returned_list_does_not_change_log():
    log = make_raft_log(1, unstable=(1,))
    for read in (log.take_unwritten, lambda: log.entries_from(Index(1), NO_LIMIT)):
        read().clear()
    assert log.last_index() == 2
