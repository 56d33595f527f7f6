"""Tests that the v2 store is in etcd's format and contains the complete membership."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st

from harness.v2store_parser import parse_v2_store
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember
from kvorum._member.membership.v2store import encode_v2_store

MEMBERS = (
    ClusterMember(MemberID(0xDD0B5F7DDB13B49), ("http://a:2380",), "one", ("http://a",)),
    ClusterMember(MemberID(0xFCE4CCDB9802DA4A), ("http://b:2380", "http://b:1"), is_learner=True),
)
STORE_JSON = encode_v2_store(MEMBERS, (MemberID(0x1C34485C6D2C5344),), "3.5.0")


def test_node_tree_matches_etcd_layout() -> None:
    store = json.loads(STORE_JSON)
    assert list(store) == ["Root", "WatcherHub", "CurrentIndex", "Stats", "CurrentVersion"]
    assert store["CurrentVersion"] == 2
    root = store["Root"]
    fields = ["Path", "CreatedIndex", "ModifiedIndex", "ExpireTime", "Value", "Children"]
    assert list(root) == fields
    assert root["ExpireTime"] == "0001-01-01T00:00:00Z"
    assert list(root["Children"]) == ["0", "1"]
    assert root["Children"]["1"]["Children"] == {}
    cluster_dir = root["Children"]["0"]["Children"]
    assert list(cluster_dir["removed_members"]["Children"]) == ["1c34485c6d2c5344"]
    assert cluster_dir["version"]["Value"] == "3.5.0"
    voter, learner = cluster_dir["members"]["Children"].values()
    assert voter["Path"] == "/0/members/dd0b5f7ddb13b49"
    assert {name: node["Value"] for name, node in voter["Children"].items()} == {
        "raftAttributes": '{"peerURLs":["http://a:2380"]}',
        "attributes": '{"name":"one","clientURLs":["http://a"]}',
    }
    assert voter["Children"]["attributes"]["Children"] is None
    assert {name: node["Value"] for name, node in learner["Children"].items()} == {
        "raftAttributes": '{"peerURLs":["http://b:2380","http://b:1"],"isLearner":true}'
    }


def test_store_has_event_history_stats_and_index() -> None:
    store = json.loads(STORE_JSON)
    history = store["WatcherHub"]["EventHistory"]
    assert history["Queue"]["Events"] == [None] * 1000
    assert history["Queue"]["Capacity"] == 1000
    assert len(store["Stats"]) == 16
    assert list(store["Stats"])[:4] == ["getsSuccess", "getsFail", "setsSuccess", "setsFail"]
    assert store["CurrentIndex"] == 5


def test_json_escaping_matches_go() -> None:
    member = ClusterMember(MemberID(1), ("http://h/?a=1&b=<2>",), "zoë", ("x",))
    text = encode_v2_store((member,)).decode()
    assert r"a=1\\u0026b=\\u003c2\\u003e" in text
    assert "&" not in text
    assert "zoë" in text
    assert parse_v2_store(text.encode()).members == [member]


urls = st.lists(st.text(st.characters(codec="utf-8"), max_size=20), max_size=3).map(tuple)
ids = st.integers(0, (1 << 64) - 1).map(MemberID)


@st.composite
def member_strategy(draw: st.DrawFn) -> ClusterMember:
    client_urls = draw(urls)
    name = draw(st.text(st.characters(codec="utf-8"), max_size=10)) if client_urls else ""
    return ClusterMember(draw(ids), draw(urls), name, client_urls, draw(st.booleans()))


@given(
    st.lists(member_strategy(), max_size=5, unique_by=lambda member: member.id),
    st.lists(ids, max_size=4, unique=True),
    st.sampled_from(("", "3.7.0")),
)
def test_store_round_trips(
    members: list[ClusterMember], removed: list[MemberID], version: str
) -> None:
    stored = parse_v2_store(encode_v2_store(members, removed, version))
    assert stored == (sorted(members), sorted(removed), version)
