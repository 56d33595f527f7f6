"""Finds the keys that describe queues. They can be anywhere, because applications choose the names,
and may not be allowed to write to a common list.

The first search reads all keys in the index. After that, it is enough to read the new revisions.
Nothing is done between requests.
"""

from __future__ import annotations

from collections.abc import Iterable
from time import perf_counter
from typing import Final

from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.handlers.base import CooperativeTask
from kvorum._operations.sidecar.insight.store_keys import MemberStoreKeys
from kvorum._toolkit.survey.queues import Root, find_root, get_clue

MAX_DESCRIPTIONS: Final = 20_000
"""Limits the memory, and the time of a survey. Each queue and each worker has about one."""
MAX_SEARCH_SECONDS: Final = 1.0
"""For one request. The next one continues."""
_KEYS_PER_STEP: Final = 1000
_KEYS_PER_REVISION: Final = 10
"""Reading a revision takes about as long as reading this many keys in the index."""


class QueueFinder:
    def __init__(self) -> None:
        self._roots: dict[bytes, Root] = {}
        """By their clues."""
        self._revision = 0
        """The changes up to this one have been read, except for the keys from `_position` on."""
        self._position: bytes | None = b""
        self.is_searching = False
        """Whether it has run out of time."""
        self.has_finished = False
        """Whether it has ever read all keys."""
        self.has_too_many = False

    def list_roots(self) -> list[Root]:
        return sorted(set(self._roots.values()))

    def update(self, store: StoreReader) -> CooperativeTask[None]:
        deadline, newest = perf_counter() + MAX_SEARCH_SECONDS, store.rev
        if self._position == b"" or (self._position is None and self._should_start_over(store)):
            self._start_over(store)
        while self._position is not None or self._revision < min(newest, store.rev):
            if perf_counter() > deadline:
                self.is_searching = True
                return
            if self._position is not None:
                self._read_keys(store, self._position)
            elif self._revision < store.intact_rev:
                self._start_over(store)
            else:
                self._read_revisions(store)
            yield
        self.is_searching, self.has_finished = False, True

    def _should_start_over(self, store: StoreReader) -> bool:
        behind = store.rev - self._revision
        has_room_again = self.has_too_many and len(self._roots) < MAX_DESCRIPTIONS // 2
        return behind < 0 or behind * _KEYS_PER_REVISION > len(store.index) or has_room_again

    def _start_over(self, store: StoreReader) -> None:
        self._revision, self._position, self.has_too_many = store.rev, b"", False
        self._examine(store, list(self._roots))

    def _read_keys(self, store: StoreReader, start: bytes) -> None:
        keys = store.index.keys_after(start or None, _KEYS_PER_STEP)
        self._position = keys[-1] if keys else None
        self._examine(store, keys)

    def _read_revisions(self, store: StoreReader) -> None:
        last = min(self._revision + _KEYS_PER_STEP // _KEYS_PER_REVISION, store.rev)
        keys = (key for _, key, _, _ in store.history(self._revision + 1, last))
        self._examine(store, keys)
        self._revision = last

    def _examine(self, store: StoreReader, keys: Iterable[bytes]) -> None:
        for key in set(filter(None, map(get_clue, keys))):
            self._roots.pop(key, None)
            if root := find_root(MemberStoreKeys(store), key):
                if len(self._roots) < MAX_DESCRIPTIONS:
                    self._roots[key] = root
                else:
                    self.has_too_many = True
