"""What a user can do with keys: the merged permissions of all the user's roles."""

from __future__ import annotations

from typing import Final

from kvorum._common.key_ranges import KeyRangeSet
from kvorum._member.auth.inverted_range_perms import Interval, PermissionIntervalTree
from kvorum._wire.pb import authpb

OPEN_RANGE_END: Final = b"\0"
"""In requests and permissions, the end of a range without an upper limit."""


class PermittedKeyRanges:
    """The keys that a user can read, or those that it can write."""

    def __init__(self) -> None:
        self.keys = KeyRangeSet()
        self.intervals: list[Interval] = []
        self._interval_tree: PermissionIntervalTree | None = None

    def add(self, start: bytes, end: bytes | None) -> None:
        """Allow the keys from ``start`` up to, but not including, ``end`` (None: no upper
        limit)."""
        self.intervals.append((start, end))
        # Old versions of etcd allowed permissions without a key. They have no effect.
        if start:
            self.keys.add(start, end)

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Whether all keys of a range are allowed.

        The range has the same form as in a request: if ``range_end`` is empty, it is a single key,
        and if it is one zero byte, there is no upper limit.
        """
        if not range_end:
            return key in self.keys
        if range_end == OPEN_RANGE_END:
            return self.keys.covers(key, None)
        if range_end >= key:
            return self.keys.covers(key, range_end)
        # Create the tree only when it is needed, because hardly any request has such a range.
        if self._interval_tree is None:
            self._interval_tree = PermissionIntervalTree(self.intervals)
        return self._interval_tree.allows_inverted_range(key, range_end)


class UserPermissions:
    """What a user can do with keys.

    If ``is_root`` is set, the user has the root role and can do everything.
    """

    def __init__(self, *, is_root: bool) -> None:
        self.is_root = is_root
        self.read = PermittedKeyRanges()
        self.write = PermittedKeyRanges()

    def grant(self, permission: authpb.Permission) -> None:
        """Add a permission from a role."""
        start, end = permission.key, permission.range_end
        # A permission for a single key is a range that ends right after it.
        stop = None if end == OPEN_RANGE_END else end or start + b"\0"
        if permission.permType in (authpb.Permission.READ, authpb.Permission.READWRITE):
            self.read.add(start, stop)
        if permission.permType in (authpb.Permission.WRITE, authpb.Permission.READWRITE):
            self.write.add(start, stop)

    def reads_same_keys(self, other: UserPermissions) -> bool:
        """Whether both were granted the same ranges for reading."""
        return self.is_root == other.is_root and self.read.intervals == other.read.intervals

    def allows(self, key: bytes, range_end: bytes, *, write: bool) -> bool:
        """Whether the user can write (or read) all keys of a range (see
        `PermittedKeyRanges.covers`)."""
        return self.is_root or (self.write if write else self.read).covers(key, range_end)
