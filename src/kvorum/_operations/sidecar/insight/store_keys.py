"""Gives `kvorum._toolkit.survey` access to the member's store."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from kvorum._common.key_ranges import prefix_range
from kvorum._member.mvcc.index.key_index import (
    entry_create_rev,
    has_lease,
    is_deleted_entry,
    live_revisions,
)
from kvorum._member.mvcc.index.layered_index import IndexRows
from kvorum._member.mvcc.revision import main_revision
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._wire.pb.mvccpb import KeyValue

_FIRST_PAGE_KEYS: Final = 8


class MemberStoreKeys:
    """Implements `survey.keys.StoreKeys`. The store can change at each ``await``."""

    def __init__(self, store: StoreReader) -> None:
        self._store = store

    def count(self, prefix: bytes) -> int:
        return self._store.index.count(*prefix_range(prefix))

    def _iter_rows(self, prefix: bytes, start: bytes = b"") -> Iterator[IndexRows]:
        first, end = prefix_range(prefix)
        return self._store.snapshot().iter_batches(max(first, start), end, _FIRST_PAGE_KEYS)

    def iter_pages(self, prefix: bytes, start: bytes = b"") -> Iterator[list[bytes]]:
        for keys, entries in self._iter_rows(prefix, start):
            if len(live_revisions(entries)) == len(keys):  # quick for a backlog
                yield keys
            else:
                rows = zip(keys, entries, strict=True)
                yield [key for key, entry in rows if not is_deleted_entry(entry)]

    def get_create_revision(self, key: bytes) -> int:
        entry = self._store.snapshot().find_entry(key)
        return 0 if entry is None else entry_create_rev(entry)

    def get(self, key: bytes) -> KeyValue | None:
        record = self._store.get(key)
        return None if record is None else KeyValue.FromString(record)

    def list_leased(self, prefix: bytes) -> list[KeyValue]:
        found = (
            self.get(key)
            for keys, entries in self._iter_rows(prefix)
            for key, entry in zip(keys, entries, strict=True)
            if has_lease(entry)
        )
        return sorted(filter(None, found), key=lambda entry: entry.create_revision)

    def find_last_deletion(self, prefix: bytes) -> int:
        entries = chain.from_iterable(entries for _, entries in self._iter_rows(prefix))
        # Entries start with their revision, and sort by it.
        newest = max(filter(is_deleted_entry, entries), default=None)
        return 0 if newest is None else main_revision(newest)
