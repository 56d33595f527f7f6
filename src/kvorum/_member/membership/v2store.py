"""Writes the members and the cluster version in the format of etcd's v2 store.

The v2 API and its store are obsolete. But ``.snap`` files and snapshot messages still contain a v2
store, and etcd up to 3.6 reads the members from it. The tree, as JSON::

    /0/members/<hex id>/raftAttributes    {"peerURLs":[...],"isLearner":true}
    /0/members/<hex id>/attributes        {"name":"...","clientURLs":[...]}
    /0/removed_members/<hex id>
    /0/version                            3.7.0
    /1                                    keys of v2 users, empty
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Any, Final

from kvorum._common.gocompat.json import encode_go_json
from kvorum._common.types import MemberID
from kvorum._member.membership.member import ClusterMember

EVENT_HISTORY_CAPACITY: Final = 1000
"""The capacity of the store's event history, which is always empty here."""
_GO_ZERO_TIME: Final = "0001-01-01T00:00:00Z"
"""Go's zero time, used as the expiry of a node that does not expire."""
_COUNTED_OPERATIONS: Final = "gets sets delete update create compareAndSwap compareAndDelete"
_STATS_COUNTERS: Final = (
    *(
        f"{name}{suffix}"
        for name in _COUNTED_OPERATIONS.split(" ")
        for suffix in ("Success", "Fail")
    ),
    "expireCount",
    "watchers",
)

JsonObject = dict[str, Any]


def encode_v2_store(
    members: Collection[ClusterMember], removed: Collection[MemberID] = (), version: str = ""
) -> bytes:
    """Return the store as JSON, for the data of a snapshot. The IDs of the members must be unique.

    ``removed`` contains the IDs of former members. ``version`` is the cluster version, or empty if
    there is none yet.
    """
    root = _make_v2_node("/", 0, "", {})
    members_node = _make_v2_node("/0/members", 0, "", {})
    _insert_v2_node(root, members_node)
    # Newer versions of etcd refuse a store that contains anything below /1.
    _insert_v2_node(root, _make_v2_node("/1", 0, "", {}))
    # In etcd, each leaf was written separately, and its index is the number of that write.
    writes = 0
    for writes, (path, value) in enumerate(_iter_v2_leaves(members, removed, version), 1):
        _insert_v2_node(root, _make_v2_node(path, writes, value, None))
    count = len(members_node["Children"])
    assert count == len(members), (count, len(members))
    return encode_go_json(_make_v2_store(root, writes)).encode()


def parse_v2_removed_members(store: bytes) -> set[MemberID]:
    """Return the IDs of the former members in the data of a snapshot."""
    return {MemberID(int(id, 16)) for id in re.findall(rb'"/0/removed_members/([0-9a-f]+)"', store)}


def _iter_v2_leaves(
    members: Collection[ClusterMember], removed: Collection[MemberID], version: str
) -> Iterator[tuple[str, str]]:
    """Iterate over the paths and values of all leaves, in the order in which they are written."""
    for member in sorted(members):
        path = f"/0/members/{member.id:x}"
        raft: JsonObject = {"peerURLs": list(member.peer_urls)}
        if member.is_learner:  # Go's encoder omits the field if it is false
            raft["isLearner"] = True
        yield f"{path}/raftAttributes", encode_go_json(raft)
        # The member publishes these URLs itself when it has started.
        if member.client_urls:
            name = {"name": member.name} if member.name else {}
            yield (
                f"{path}/attributes",
                encode_go_json({**name, "clientURLs": list(member.client_urls)}),
            )
    for removed_id in sorted(removed):
        yield f"/0/removed_members/{removed_id:x}", ""
    if version:
        yield "/0/version", version


def _insert_v2_node(root: JsonObject, node: JsonObject) -> None:
    """Add a node to the tree, and any missing directories above it."""
    *directories, name = node["Path"][1:].split("/")
    path, children = "", root["Children"]
    for directory in directories:
        path += f"/{directory}"
        children = children.setdefault(directory, _make_v2_node(path, 0, "", {}))["Children"]
    children[name] = node


def _make_v2_node(path: str, index: int, value: str, children: JsonObject | None) -> JsonObject:
    """Create a node of the tree. ``children`` is None for a leaf."""
    return {
        "Path": path,
        "CreatedIndex": index,
        "ModifiedIndex": index,
        "ExpireTime": _GO_ZERO_TIME,
        "Value": value,
        "Children": children,
    }


def _make_v2_store(root: JsonObject, writes: int) -> JsonObject:
    """Return the complete store with its tree, as etcd's decoder expects it."""
    queue = {
        # etcd's queue is a ring buffer of this size, and Go writes all of its slots.
        "Events": [None] * EVENT_HISTORY_CAPACITY,
        "Size": 0,
        "Front": 0,
        "Back": 0,
        "Capacity": EVENT_HISTORY_CAPACITY,
    }
    history = {"Queue": queue, "StartIndex": 0, "LastIndex": 0}
    return {
        "Root": root,
        "WatcherHub": {"EventHistory": history},
        "CurrentIndex": writes,
        "Stats": dict.fromkeys(_STATS_COUNTERS, 0),
        "CurrentVersion": 2,
    }
