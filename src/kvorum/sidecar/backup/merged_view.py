"""Present a full backup and the changes after it as one database: the cluster at one revision."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

from kvorum.common.types import KeyValuePair, LeaseID
from kvorum.member.backend import Bucket
from kvorum.member.backend.read_view import DatabaseView
from kvorum.member.lease.record_codec import encode_record, encode_record_key
from kvorum.member.mvcc.kv_codec import decode_key
from kvorum.member.mvcc.revision import main_revision, rev_lower_bound
from kvorum.pb import backuppb as pb
from kvorum.sidecar.backup.increment_codec import FALLBACK_TTL_SECONDS, IncrementalBackupReader

RECORDS_PER_BATCH: Final = 2000
"""Number of changed records to yield at a time."""


class MergedBackupView:
    """The database of the full backup ``base`` with ``changes`` applied, as of ``revision``.

    The full backup is complete up to revision ``base_revision``. Only keys that start with
    ``prefix`` are included.

    Changes are read on demand, so that only part of one object is in memory at a time.
    """

    def __init__(
        self,
        base: DatabaseView,
        base_revision: int,
        changes: Sequence[IncrementalBackupReader],
        *,
        revision: int,
        prefix: bytes = b"",
    ) -> None:
        assert 0 < base_revision <= revision, (base_revision, revision)
        self._base = base
        self._base_revision = base_revision
        self._changes = changes
        self._revision = revision
        self._prefix = prefix
        leases = dict(chain.from_iterable(base.chunks(Bucket.LEASE, RECORDS_PER_BATCH)))
        self._unversioned_buckets: dict[str, dict[bytes, bytes]] = {Bucket.LEASE: leases}
        """Buckets that can change without a new revision, as of ``revision``."""
        for file in changes:
            self._apply_lease_and_auth_changes(file.read_metadata())

    def _apply_lease_and_auth_changes(self, increment: pb.Increment) -> None:
        self._apply_lease_changes(increment)
        if 0 < increment.users_at <= self._revision:
            buckets = {
                bucket.name: dict(zip(bucket.keys, bucket.values, strict=True))
                for bucket in increment.users
            }
            # A member that was behind when it stopped may have stored older users later.
            if _get_auth_version(buckets) >= _get_auth_version(self._unversioned_buckets):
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
        # The full backup may also contain some later revisions, written while it was starting. They
        # are skipped here, because the changes include them, too.
        for chunk in self._base.chunks(
            Bucket.KEY, size, lo, min(end, rev_lower_bound(self._base_revision + 1))
        ):
            if matching := self._filter_by_prefix(chunk):
                yield matching
        last_revision = self._base_revision
        for file in self._changes:
            for items in file.iter_records():
                # Two members may have written the same changes. Use each revision only once.
                start = bisect_right(items, last_revision, key=lambda item: main_revision(item[0]))
                items = [item for item in items[start:] if lo <= item[0] < end]
                for start in range(0, len(items), RECORDS_PER_BATCH):
                    if matching := self._filter_by_prefix(items[start : start + RECORDS_PER_BATCH]):
                        yield matching
            last_revision = max(last_revision, file.backup.last)

    def _filter_by_prefix(self, items: list[KeyValuePair]) -> list[KeyValuePair]:
        prefix = self._prefix
        if not prefix:
            return items
        return [item for item in items if decode_key(item[1]).startswith(prefix)]


def _get_auth_version(buckets: dict[str, dict[bytes, bytes]]) -> tuple[bytes, bytes]:
    """Return a value that grows with every change of users and roles. Enabling authentication is
    the only change that keeps their revision, which is stored in big-endian order."""
    auth = buckets.get(Bucket.AUTH, {})
    return auth.get(b"authRevision", b""), auth.get(b"authEnabled", b"")
