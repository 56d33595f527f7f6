"""A digest of all buckets except the records, which is equal on members that have applied the same
entries.

It is the sum of one checksum per row, so each change updates it in constant time. The checksums
cover the meaning of a row instead of its bytes, because etcd encodes some rows differently.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google_crc32c import value as crc32c

from kvorum._common.gocompat.json import parse_json
from kvorum._member.backend import Backend, Bucket
from kvorum._member.membership import ClusterMember
from kvorum._wire.pb import authpb

NormalizedRow = tuple[object, object]
"""The essential part of a row, and its details. None means that there is no such part.

Details can differ in a healthy cluster that was taken over from etcd. For example, each member of
etcd 3.4 hashed passwords with its own salt. So a member's details are corrected if a majority
disagrees, but without a majority, they are no reason to stop the cluster.
"""


def _normalize_lease(key: bytes, value: bytes) -> NormalizedRow:
    # The stored times depend on each member's flags.
    return True, None


def _normalize_member(key: bytes, value: bytes) -> NormalizedRow:
    member = ClusterMember.from_json(value)
    # etcd 3.5.1 to 3.5.19 do not store the result of `member update` in this table.
    return member.is_learner, (member.name, member.peer_urls, member.client_urls)


def _normalize_cluster_row(key: bytes, value: bytes) -> NormalizedRow:
    if key != b"downgrade":
        return None, value
    fields = parse_json(value)
    return None, fields["target-version"] if fields.get("enabled") else None


def _normalize_auth_row(key: bytes, value: bytes) -> NormalizedRow:
    # A missing row means that authentication is disabled, or that the revision is 1.
    if key == b"authEnabled":
        return value == b"\x01" or None, None
    return None, value if int.from_bytes(value, "big") > 1 else None


def _normalize_user(key: bytes, value: bytes) -> NormalizedRow:
    user = authpb.User.FromString(value)
    return (sorted(user.roles), user.options.no_password), user.password


def _normalize_role(key: bytes, value: bytes) -> NormalizedRow:
    permissions = authpb.Role.FromString(value).keyPermission
    return sorted((perm.key, perm.range_end, perm.permType) for perm in permissions), None


_NORMALIZERS: Final[dict[str, Callable[[bytes, bytes], NormalizedRow]]] = {
    Bucket.LEASE: _normalize_lease,
    Bucket.ALARM: lambda key, value: (True, None),
    Bucket.MEMBERS: _normalize_member,
    Bucket.MEMBERS_REMOVED: lambda key, value: (None, True),
    Bucket.CLUSTER: _normalize_cluster_row,
    Bucket.AUTH: _normalize_auth_row,
    Bucket.AUTH_USERS: _normalize_user,
    Bucket.AUTH_ROLES: _normalize_role,
}
"""The bucket ``meta`` is missing, because it describes each member's own progress."""


class TableDigest:
    """Tracks the changes to a backend. ``essential`` and ``details`` are the digests of the two
    parts of a `NormalizedRow`."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.reload()
        backend.on_change = self._on_row_change

    def reload(self) -> None:
        """Read all rows, because the content of the backend is new."""
        self.essential = self.details = 0
        for bucket in _NORMALIZERS:
            for key, value in self._backend.scan(bucket):
                self._update_digests(1, bucket, key, value)

    def _on_row_change(self, bucket: str, key: bytes, value: bytes | None) -> None:
        if bucket not in _NORMALIZERS:
            return
        previous = self._backend.get(bucket, key)
        if previous is not None:
            self._update_digests(-1, bucket, key, previous)
        if value is not None:
            self._update_digests(1, bucket, key, value)

    def _update_digests(self, sign: int, bucket: str, key: bytes, value: bytes) -> None:
        essential, details = _NORMALIZERS[bucket](key, value)
        name = bucket.encode() + key
        # Unlike `repr`, `ascii` does not depend on the Unicode version of Python.
        if essential is not None:
            self.essential += sign * crc32c(name + ascii(essential).encode())
        if details is not None:
            self.details += sign * crc32c(name + ascii(details).encode())
