"""Member and cluster IDs, which are computed in the same way as in etcd.

When a cluster is created, its members agree on their IDs without communicating: each one computes
all of them from the initial configuration.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from kvorum._common.types import MemberID


def compute_member_id(
    peer_urls: Iterable[str], token: str, *, unix_seconds: int | None = None
) -> MemberID:
    """Return the ID of a member.

    When a cluster is created, the ID depends on the peer URLs and the cluster token. When a member
    is added to a running cluster, it depends on the peer URLs and the time, and the token is empty.
    A removed member can therefore be added again with the same URLs, and gets a new ID.
    """
    assert unix_seconds is None or not token, "etcd never uses both token and time"
    # Sort the URLs, because members may receive them in different orders.
    text = "".join(sorted(peer_urls)) + token
    if unix_seconds is not None:
        text += str(unix_seconds)
    return MemberID(_hash_to_id(text.encode("utf-8", "surrogateescape")))  # the original bytes


def compute_cluster_id(members: Iterable[MemberID]) -> int:
    """Return the ID of a cluster, from the IDs of its initial members."""
    # Sort the IDs, so that every member gets the same result, whatever order it has them in.
    return _hash_to_id(b"".join(m.to_bytes(8, "big") for m in sorted(members)))


def _hash_to_id(data: bytes) -> int:
    # SHA-1 only creates an ID here, and does not provide security. etcd uses it, and all members
    # must agree.
    return int.from_bytes(hashlib.sha1(data, usedforsecurity=False).digest()[:8], "big")
