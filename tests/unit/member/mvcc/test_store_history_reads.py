"""Tests for the history that the MVCC store provides to watches."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum._common.types import Revision
from kvorum._member.mvcc.revision import is_tombstone, main_revision
from tests.unit.member.mvcc.watch_harness import RealStoreAdapter


@pytest.fixture
def store(tmp_path: Path) -> Iterator[RealStoreAdapter]:
    store = RealStoreAdapter(tmp_path)
    yield store
    store.close()


def read_history_revisions(store: RealStoreAdapter, first: int, last: int) -> list[int]:
    return [main_revision(c[0]) for c in store.source.history(Revision(first), Revision(last))]


@pytest.mark.parametrize("count", [0, 1, 20])
@pytest.mark.parametrize("committed", [0, 10, 20])
def test_history_includes_committed_and_buffered_writes(
    store: RealStoreAdapter, count: int, committed: int
) -> None:
    for i in range(count):
        store.write((b"a", b"v"))
        if i + 1 == committed:
            store.backend.commit_now()
    last = count + 1
    assert read_history_revisions(store, 1, last) == list(range(2, last + 1))
    assert read_history_revisions(store, last, last) == ([last] if count else [])
    assert read_history_revisions(store, 3, last - 1) == list(range(3, last))
    assert read_history_revisions(store, last + 1, last + 9) == []


def test_history_reports_keys_records_and_tombstones(store: RealStoreAdapter) -> None:
    written = store.write((b"k" * 200, b"v"), (b"b", b"v"))
    written += store.write((b"b", None))
    changes = list(store.source.history(Revision(2), Revision(3)))
    assert [c[:3] for c in changes] == [c[:3] for c in written]
    assert [is_tombstone(c[0]) for c in changes] == [False, False, True]


def test_old_kvs_are_readable_until_compacted(store: RealStoreAdapter) -> None:
    source = store.source
    first = store.write((b"a", b"1"))[0]
    store.write((b"a", b"2"))
    store.write((b"a", None))
    assert [source.kv_at(b"a", Revision(r)) for r in (1, 4)] == [None, None]
    assert source.kv_at(b"a", Revision(2)) == first[2]
    assert source.kv_by_rev(first[0]) == first[2]
    store.compact(4)
    assert source.kv_at(b"a", Revision(2)) is None
    assert source.kv_by_rev(first[0]) is None
