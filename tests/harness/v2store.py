"""Reads what a snapshot has of etcd's v2 store: the members, the former ones, and the version."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember


class Stored(NamedTuple):
    members: list[ClusterMember]
    removed: list[int]
    version: str


def read_store(data: bytes) -> Stored:
    zero = json.loads(data)["Root"]["Children"]["0"]["Children"]
    removed = zero.get("removed_members", {"Children": {}})["Children"]
    version = zero.get("version", {"Value": ""})["Value"]
    members = [_member(*item) for item in zero["members"]["Children"].items()]
    return Stored(members, [int(name, 16) for name in removed], version)


def _member(name: str, node: dict[str, Any]) -> ClusterMember:
    fields = {key: json.loads(leaf["Value"]) for key, leaf in node["Children"].items()}
    raft, published = fields["raftAttributes"], fields.get("attributes", {})
    return ClusterMember(
        MemberID(int(name, 16)),
        tuple(raft["peerURLs"]),
        published.get("name", ""),
        tuple(published.get("clientURLs", ())),
        raft.get("isLearner", False),
    )
