"""Present a full backup and the changes after it as one database: the cluster at one revision."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from kvorum._common.types import KeyValuePair, LeaseID
from kvorum._member.backend import Bucket
from kvorum._member.backend.read_view import DatabaseView
from kvorum._member.lease.record_codec import encode_record, encode_record_key
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.revision import main_revision, rev_lower_bound
from kvorum._operations.backup.increment_codec import FALLBACK_TTL_SECONDS, IncrementalBackupReader
from kvorum._operations.backup.live_index import LiveKeyIndex
from kvorum._operations.backup.object_names import BackupObject
from kvorum._operations.backup.timelines import RestoreChain
from kvorum._wire.pb import backuppb as pb

RECORDS_PER_BATCH: Final = 2000
"""Number of changed records to yield at a time."""

IncrementFetcher = Callable[[Sequence[BackupObject]], Iterator[IncrementalBackupReader]]
"""Yields a reader for each object. A reader is only valid until the next one is requested."""


class ViewScope(NamedTuple):
    """The keys that start with ``prefix``, as of ``revision``. Records that were overwritten or
    deleted by the revision ``compacted`` are left out."""

    revision: int
    compacted: int
    prefix: bytes = b""


class MergedBackupView:
    """The database ``base`` of a chain's full backup, with the chain's changes applied.

    The changes can be far larger than the database, so they are never all on this machine. They are
    read once to fill the empty ``index``, and again on demand if they have records in the view.
    """

    def __init__(
        self,
        base: DatabaseView,
        backups: RestoreChain,
        scope: ViewScope,
        *,
        fetch: IncrementFetcher,
        index: LiveKeyIndex,
    ) -> None:
        assert 0 < backups.full.last <= scope.revision, (backups.full.last, scope)
        self.full = backups.full
        self._base = base
        self._revision, self._compacted, self._prefix = scope
        self._compacted_end = rev_lower_bound(self._compacted + 1)
        self._fetch = fetch
        self._index = index
        leases = dict(chain.from_iterable(base.chunks(Bucket.LEASE, RECORDS_PER_BATCH)))
        self._unversioned_buckets: dict[str, dict[bytes, bytes]] = {Bucket.LEASE: leases}
        """Buckets that can change without a new revision, as of ``revision``."""
        self._starts: dict[BackupObject, bytes] = {}
        """Where the records of each object begin that no earlier one has. Two members may have
        written the same changes."""
        self._scan(backups.changes)
        self._changes = self._select_needed(backups.changes)

    def _scan(self, changes: Sequence[BackupObject]) -> None:
        for items in self._read_base(RECORDS_PER_BATCH, b"", self._compacted_end):
            self._index.add(items)
        last_revision = self.full.last
        for file in self._fetch(changes):
            self._starts[file.backup] = rev_lower_bound(last_revision + 1)
            metadata = pb.Increment()
            for items in self._read_increment(file, b"", self._compacted_end, metadata):
                self._index.add(items)
            self._apply_lease_and_auth_changes(metadata)
            last_revision = file.backup.last

    def _select_needed(self, changes: Sequence[BackupObject]) -> list[BackupObject]:
        """Return the objects that have records in the view."""
        ends = [backup.last for backup in (self.full, *changes)]
        live = {bisect_left(ends, revision) for revision in self._index.iter_revisions()}
        return [
            backup
            for position, backup in enumerate(changes, 1)
            if position in live or backup.last > self._compacted
        ]

    def _apply_lease_and_auth_changes(self, increment: pb.Increment) -> None:
        self._apply_lease_changes(increment)
        if 0 < increment.users_at <= self._revision:
            buckets = {
                bucket.name: dict(zip(bucket.keys, bucket.values, strict=True))
                for bucket in increment.users
            }
            # A member that was behind when it stopped may have stored older users later.
            auth = buckets.get(Bucket.AUTH, {})
            if _get_auth_version(auth.get) >= _get_auth_version(partial(self.get, Bucket.AUTH)):
                self._unversioned_buckets.update(buckets)

    def _apply_lease_changes(self, increment: pb.Increment) -> None:
        """When in doubt, keep a lease: without its lease, a key would never expire."""
        leases = self._unversioned_buckets[Bucket.LEASE]
        if 0 < increment.leases_at <= self._revision:
            # These changes start with a list of all leases that existed at that revision.
            leases.clear()
        granted_later = set[LeaseID]()
        for change in increment.leases:
            lease_id, ttl = LeaseID(change.id), change.ttl
            if change.revision <= self._revision:
                if ttl:
                    leases[encode_record_key(lease_id)] = encode_record(lease_id, ttl, 0)
                else:
                    leases.pop(encode_record_key(lease_id), None)
            elif ttl and change.revision > increment.leases_at:
                granted_later.add(lease_id)
            elif lease_id not in granted_later:
                # The lease was revoked or expired after the target revision, or appears in a list
                # that was made later. So it existed, or may have existed, at the target revision.
                # The full backup may lack it, because its leases are slightly newer than its
                # revision.
                leases.setdefault(
                    encode_record_key(lease_id),
                    encode_record(lease_id, ttl or FALLBACK_TTL_SECONDS, 0),
                )

    def get(self, bucket: str, key: bytes) -> bytes | None:
        if bucket in self._unversioned_buckets:
            return self._unversioned_buckets[bucket].get(key)
        return self._base.get(bucket, key)

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[KeyValuePair]]:
        if bucket == Bucket.KEY:
            yield from self._iter_key_records(size, lo, hi)
        elif bucket in self._unversioned_buckets:
            items = sorted(self._unversioned_buckets[bucket].items())
            in_range = [item for item in items if item[0] >= lo and (hi is None or item[0] < hi)]
            if in_range:
                yield in_range
        else:
            yield from self._base.chunks(bucket, size, lo, hi)

    def _iter_key_records(
        self, size: int, lo: bytes, hi: bytes | None
    ) -> Iterator[list[KeyValuePair]]:
        end = rev_lower_bound(self._revision + 1)
        end = end if hi is None else min(end, hi)
        changes = [
            backup
            for backup in self._changes
            if max(lo, self._starts[backup]) < min(end, rev_lower_bound(backup.last + 1))
        ]
        later = (
            self._read_increment(file, lo, end, pb.Increment()) for file in self._fetch(changes)
        )
        for items in chain(self._read_base(size, lo, end), chain.from_iterable(later)):
            split = bisect_right(items, self._compacted, key=lambda item: main_revision(item[0]))
            if kept := self._index.select_live(items[:split]) + items[split:]:
                yield kept

    def _read_base(self, size: int, lo: bytes, hi: bytes) -> Iterator[list[KeyValuePair]]:
        # The full backup may also contain some later revisions, written while it was starting. They
        # are skipped here, because the changes include them, too.
        hi = min(hi, rev_lower_bound(self.full.last + 1))
        return map(self._filter_by_prefix, self._base.chunks(Bucket.KEY, size, lo, hi))

    def _read_increment(
        self, file: IncrementalBackupReader, lo: bytes, hi: bytes, metadata: pb.Increment
    ) -> Iterator[list[KeyValuePair]]:
        lo = max(lo, self._starts[file.backup])
        for items in file.iter_records(metadata):
            in_range = [item for item in items if lo <= item[0] < hi]
            for start in range(0, len(in_range), RECORDS_PER_BATCH):
                yield self._filter_by_prefix(in_range[start : start + RECORDS_PER_BATCH])

    def _filter_by_prefix(self, items: list[KeyValuePair]) -> list[KeyValuePair]:
        prefix = self._prefix
        if not prefix:
            return items
        return [item for item in items if decode_key(item[1]).startswith(prefix)]


def _get_auth_version(get: Callable[[bytes], bytes | None]) -> tuple[bytes, bytes]:
    """Return a value that grows with every change of users and roles. Enabling authentication is
    the only change that keeps their revision, which is stored in big-endian order."""
    return get(b"authRevision") or b"", get(b"authEnabled") or b""
