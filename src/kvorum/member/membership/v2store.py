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

from kvorum.common.jsontext import go_json
from kvorum.common.types import MemberID
from kvorum.member.membership.member import ClusterMember

EVENT_HISTORY: Final = 1000
"""The capacity of the store's event history, which is always empty here."""
_NEVER: Final = "0001-01-01T00:00:00Z"
"""Go's zero time, used as the expiry of a node that does not expire."""
_COUNTED: Final = "gets sets delete update create compareAndSwap compareAndDelete"
_COUNTERS: Final = (
    *(f"{name}{end}" for name in _COUNTED.split(" ") for end in ("Success", "Fail")),
    "expireCount",
    "watchers",
)

Json = dict[str, Any]


def build_store(
    members: Collection[ClusterMember], removed: Collection[MemberID] = (), version: str = ""
) -> bytes:
    """Return the store as JSON, for the data of a snapshot. The IDs of the members must be unique.

    ``removed`` contains the IDs of former members. ``version`` is the cluster version, or empty if
    there is none yet.
    """
    root = _node("/", 0, "", {})
    stored = _node("/0/members", 0, "", {})
    _put(root, stored)
    # Newer versions of etcd refuse a store that contains anything below /1.
    _put(root, _node("/1", 0, "", {}))
    # In etcd, each leaf was written separately, and its index is the number of that write.
    writes = 0
    for writes, (path, value) in enumerate(_leaves(members, removed, version), 1):
        _put(root, _node(path, writes, value, None))
    count = len(stored["Children"])
    assert count == len(members), (count, len(members))
    return go_json(_store(root, writes)).encode()


def removed_in(store: bytes) -> set[MemberID]:
    """Return the IDs of the former members in the data of a snapshot."""
    return {MemberID(int(id, 16)) for id in re.findall(rb'"/0/removed_members/([0-9a-f]+)"', store)}


def _leaves(
    members: Collection[ClusterMember], removed: Collection[MemberID], version: str
) -> Iterator[tuple[str, str]]:
    """Iterate over the paths and values of all leaves, in the order in which they are written."""
    for member in sorted(members):
        path = f"/0/members/{member.id:x}"
        raft: Json = {"peerURLs": list(member.peer_urls)}
        if member.is_learner:  # Go's encoder omits the field if it is false
            raft["isLearner"] = True
        yield f"{path}/raftAttributes", go_json(raft)
        # The member publishes these URLs itself when it has started.
        if member.client_urls:
            name = {"name": member.name} if member.name else {}
            yield f"{path}/attributes", go_json({**name, "clientURLs": list(member.client_urls)})
    for former in sorted(removed):
        yield f"/0/removed_members/{former:x}", ""
    if version:
        yield "/0/version", version


def _put(root: Json, node: Json) -> None:
    """Add a node to the tree, and any missing directories above it."""
    *folders, name = node["Path"][1:].split("/")
    path, children = "", root["Children"]
    for folder in folders:
        path += f"/{folder}"
        children = children.setdefault(folder, _node(path, 0, "", {}))["Children"]
    children[name] = node


def _node(path: str, index: int, value: str, children: Json | None) -> Json:
    """Create a node of the tree. ``children`` is None for a leaf."""
    return {
        "Path": path,
        "CreatedIndex": index,
        "ModifiedIndex": index,
        "ExpireTime": _NEVER,
        "Value": value,
        "Children": children,
    }


def _store(root: Json, writes: int) -> Json:
    """Return the complete store with its tree, as etcd's decoder expects it."""
    queue = {
        # etcd's queue is a ring buffer of this size, and Go writes all of its slots.
        "Events": [None] * EVENT_HISTORY,
        "Size": 0,
        "Front": 0,
        "Back": 0,
        "Capacity": EVENT_HISTORY,
    }
    history = {"Queue": queue, "StartIndex": 0, "LastIndex": 0}
    return {
        "Root": root,
        "WatcherHub": {"EventHistory": history},
        "CurrentIndex": writes,
        "Stats": dict.fromkeys(_COUNTERS, 0),
        "CurrentVersion": 2,
    }
