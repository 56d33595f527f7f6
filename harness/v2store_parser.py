"""Parses the etcd v2 store in a snapshot: members, removed members and the cluster version."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember


class V2StoreContents(NamedTuple):
    members: list[ClusterMember]
    removed: list[int]
    version: str


def parse_v2_store(data: bytes) -> V2StoreContents:
    cluster_node = json.loads(data)["Root"]["Children"]["0"]["Children"]
    removed = cluster_node.get("removed_members", {"Children": {}})["Children"]
    version = cluster_node.get("version", {"Value": ""})["Value"]
    members = [_parse_member(*item) for item in cluster_node["members"]["Children"].items()]
    return V2StoreContents(members, [int(name, 16) for name in removed], version)


def _parse_member(name: str, node: dict[str, Any]) -> ClusterMember:
    fields = {key: json.loads(leaf["Value"]) for key, leaf in node["Children"].items()}
    raft, published = fields["raftAttributes"], fields.get("attributes", {})
    return ClusterMember(
        MemberID(int(name, 16)),
        tuple(raft["peerURLs"]),
        published.get("name", ""),
        tuple(published.get("clientURLs", ())),
        raft.get("isLearner", False),
    )
