"""Scans the store to measure its space usage by prefix."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from kvorum._common.types import RevKey
from kvorum._member.ipc.key_truncation import truncate_key
from kvorum._member.mvcc.revision import is_tombstone, main_revision
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.key_prefix_totals import get_parent_prefix
from kvorum._operations.sidecar.insight.prefix_sizes import (
    PrefixSizeTable,
    PrefixStorageUsage,
    estimate_size_on_disk,
)

BATCH_SIZE: Final = 8
"""Number of keys, or versions of one key, to count before checking the clock. Each may have to be
read from disk."""
LARGE_KEY_DIVISOR: Final = 1000
"""A key gets its own entry if it is larger than the database's size divided by this."""
SAMPLE_SIZE: Final = 512
"""A `RevisionSample` has at most this many revisions."""


class RevisionSample:
    """One revision for every ``step`` bytes that were added, so that large values count as much as
    the space that they take. It shows whose writes fill the database."""

    def __init__(self) -> None:
        self.revisions: list[int] = []
        self.step = 1024.0
        self._pending = 0.0

    def add(self, revision: RevKey, size: float) -> None:
        self._pending += size
        while self._pending >= self.step:
            self._pending -= self.step
            self.revisions.append(main_revision(revision))
            if len(self.revisions) == SAMPLE_SIZE:
                self.revisions, self.step = self.revisions[1::2], 2 * self.step


class SpaceUsageScan:
    """Goes through all keys in order. The owner advances ``steps`` whenever there is time, and
    clients can write in between.

    ``used`` is the size of the database in bytes. ``sizes`` has the result. ``revisions`` maps a
    number of seconds to the newest revision at that time, and ``freed`` has the bytes that a
    compaction at each of them would free.
    """

    def __init__(self, store: StoreReader, used: int, revisions: Mapping[int, int]) -> None:
        self.sizes = PrefixSizeTable()
        self.sample = RevisionSample()
        self.used = used
        self.revisions = revisions
        self.freed = dict.fromkeys(revisions, 0)
        self.revision, self.compacted = store.rev, store.compact_rev
        self._store = store
        self._large_key_bytes = used // LARGE_KEY_DIVISOR
        self._position = b""
        """The last key that was counted. The empty one is no key, but the record of a restore."""
        self.steps = self._scan_keys()

    def on_key_changed(self, key: bytes, revision: RevKey, delta: PrefixStorageUsage) -> None:
        """Add a change, if its key has already been counted."""
        if key <= self._position:
            self.sizes.add(truncate_key(key), delta)
            self.sample.add(revision, delta.size)

    def _scan_keys(self) -> Iterator[None]:
        index = self._store.index
        while True:
            names = index.keys_after(self._position, BATCH_SIZE)
            if not names:
                return
            for name in names:
                self._position = name
                paused = False
                for _ in self._scan_key_versions(name):
                    paused = True
                    yield
                if paused:
                    break  # new keys may have been written between this one and the next
            yield

    def _scan_key_versions(self, name: bytes) -> Iterator[None]:
        """Count the versions of a key, a few at a time. `on_key_changed` adds versions that are
        written in the meantime."""
        usage = PrefixStorageUsage()
        versions = self._store.index.iter_key_revisions(name, self._store.compact_rev)
        next_version: RevKey | None = None
        while batch := list(islice(versions, BATCH_SIZE)):
            self._add_version_sizes(usage, batch, next_version)
            next_version = batch[-1]
            if len(batch) == BATCH_SIZE:
                yield
        self._record_key_usage(name, usage)

    def _add_version_sizes(
        self, usage: PrefixStorageUsage, revs: Sequence[RevKey], next_version: RevKey | None
    ) -> None:
        """Add some versions of a key, the newest first. ``next_version`` is the version after them,
        or None if they start with the latest one."""
        get_size = self._store.reader.get_stored_size
        for rev in revs:
            stored_size = get_size(rev)  # None if it has been compacted in the meantime
            size = 0 if stored_size is None else estimate_size_on_disk(stored_size)
            self.sample.add(rev, size)
            if next_version is None and not is_tombstone(rev):
                usage.live, usage.keys = size, 1
            else:
                usage.history += size
            for seconds, revision in self.revisions.items():
                # A compaction keeps the version that was the newest at its revision. As in etcd, it
                # keeps a tombstone only if it is from exactly that revision.
                replaced = next_version is not None and main_revision(next_version) <= revision
                if replaced or (is_tombstone(rev) and main_revision(rev) < revision):
                    self.freed[seconds] += size
            next_version = rev

    def _record_key_usage(self, key: bytes, usage: PrefixStorageUsage) -> None:
        name = truncate_key(key)
        parent_prefix = get_parent_prefix(name)
        is_large = usage.size > self._large_key_bytes
        self.sizes.add(name if is_large or parent_prefix is None else parent_prefix, usage)
