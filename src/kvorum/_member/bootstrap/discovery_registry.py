"""The keys through which the members of a new cluster find each other at a discovery service::

    /_etcd/registry/<token>/_config/size     the number of members that the cluster will have
    /_etcd/registry/<token>/members/<id>     name=url,name=url of one member, by its id in hex

The first members to register form the cluster. With a size of 3, these are the three keys with the
lowest create revisions, and a fourth member is told that the cluster is full. Keys and values are
the same as in etcd.
"""

from __future__ import annotations

import posixpath
import re
from typing import Final

from kvorum._common.types import MemberID

REGISTRY_PREFIX: Final = "/_etcd/registry"
_SIZE_PATTERN: Final = re.compile(rb"\+?0*([1-9][0-9]{0,8})")


class DiscoveryRegistryError(Exception):
    """Raised when the service does not know the cluster, or this member cannot join it."""


class DiscoveredMemberList:
    """The members that have registered under a token, in order of registration."""

    def __init__(self, token: str) -> None:
        # etcd joins the parts of the path like Go's path.Join, which removes double slashes and
        # dots. A token may contain any bytes.
        root = posixpath.normpath(f"{REGISTRY_PREFIX}/{token}").encode("utf-8", "surrogateescape")
        self.size_key = root + b"/_config/size"
        self.members_key = root + b"/members"
        self._members: list[tuple[int, str, str]] = []

    def __len__(self) -> int:
        return len(self._members)

    def member_key(self, member: MemberID) -> bytes:
        return self.members_key + b"/%x" % member

    def clear(self) -> None:
        self._members.clear()

    def add_member(self, key: bytes, value: bytes, create_revision: int) -> str:
        """Add a member that has registered. If its record is ignored, return the reason, worded as
        in etcd. Otherwise, return an empty string."""
        name = key.decode("utf-8", "surrogateescape").strip()
        info = value.decode("utf-8", "replace").strip()
        if not name.startswith(self.members_key.decode("utf-8", "surrogateescape")):
            return "invalid peer registry key"
        if "=" not in info:
            return "invalid peer info returned from discovery service"
        if any(existing == name for _, existing, _ in self._members):
            return "found duplicate peer from discovery service"
        self._members.append((create_revision, name, info))
        # The create revision comes first, so this is the order in which the members registered.
        self._members.sort()
        return ""

    def check_not_full(self, member: MemberID, size: int) -> None:
        """Raise DiscoveryRegistryError if the cluster is complete without this member."""
        assert size > 0, size
        key = self.member_key(member).decode("utf-8", "surrogateescape")
        # A member whose first start was interrupted finds itself among them, and may continue.
        first_registered = [name for _, name, _ in self._members[:size]]
        if len(first_registered) == size and key not in first_registered:
            raise DiscoveryRegistryError("discovery: cluster is full")

    def format_initial_cluster(self, size: int) -> str:
        """Return the first ``size`` members, in the format of ``--initial-cluster``."""
        return ",".join(info for _, _, info in self._members[:size])


def parse_cluster_size(value: bytes | None) -> int:
    """Return the size of the cluster, from the value of its key, or from None if the key does not
    exist. Raise DiscoveryRegistryError if the size is missing or not a positive number."""
    if value is None:
        raise DiscoveryRegistryError("discovery: size key not found")
    match = _SIZE_PATTERN.fullmatch(value)
    if match is None:
        raise DiscoveryRegistryError("discovery: size key is bad")
    return int(match[1])
