"""The v2 store: the form that etcd reads, and that all is in it."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember
from kvorum.member.membership.v2store import build_store
from tests.harness.v2store import read_store

MEMBERS = (
    ClusterMember(MemberID(0xDD0B5F7DDB13B49), ("http://a:2380",), "one", ("http://a",)),
    ClusterMember(MemberID(0xFCE4CCDB9802DA4A), ("http://b:2380", "http://b:1"), is_learner=True),
)
STORE = build_store(MEMBERS, (MemberID(0x1C34485C6D2C5344),), "3.5.0")


def test_the_tree() -> None:
    store = json.loads(STORE)
    assert list(store) == ["Root", "WatcherHub", "CurrentIndex", "Stats", "CurrentVersion"]
    assert store["CurrentVersion"] == 2
    root = store["Root"]
    fields = ["Path", "CreatedIndex", "ModifiedIndex", "ExpireTime", "Value", "Children"]
    assert list(root) == fields
    assert root["ExpireTime"] == "0001-01-01T00:00:00Z"
    assert list(root["Children"]) == ["0", "1"]
    assert root["Children"]["1"]["Children"] == {}
    zero = root["Children"]["0"]["Children"]
    assert list(zero["removed_members"]["Children"]) == ["1c34485c6d2c5344"]
    assert zero["version"]["Value"] == "3.5.0"
    one, two = zero["members"]["Children"].values()
    assert one["Path"] == "/0/members/dd0b5f7ddb13b49"
    assert {name: node["Value"] for name, node in one["Children"].items()} == {
        "raftAttributes": '{"peerURLs":["http://a:2380"]}',
        "attributes": '{"name":"one","clientURLs":["http://a"]}',
    }
    assert one["Children"]["attributes"]["Children"] is None
    assert {name: node["Value"] for name, node in two["Children"].items()} == {
        "raftAttributes": '{"peerURLs":["http://b:2380","http://b:1"],"isLearner":true}'
    }


def test_the_rest_of_the_store() -> None:
    store = json.loads(STORE)
    history = store["WatcherHub"]["EventHistory"]
    assert history["Queue"]["Events"] == [None] * 1000
    assert history["Queue"]["Capacity"] == 1000
    assert len(store["Stats"]) == 16
    assert list(store["Stats"])[:4] == ["getsSuccess", "getsFail", "setsSuccess", "setsFail"]
    assert store["CurrentIndex"] == 5


def test_what_go_escapes_is_escaped() -> None:
    member = ClusterMember(MemberID(1), ("http://h/?a=1&b=<2>",), "zoë", ("x",))
    text = build_store((member,)).decode()
    assert r"a=1\\u0026b=\\u003c2\\u003e" in text
    assert "&" not in text
    assert "zoë" in text
    assert read_store(text.encode()).members == [member]


urls = st.lists(st.text(st.characters(codec="utf-8"), max_size=20), max_size=3).map(tuple)
ids = st.integers(0, (1 << 64) - 1).map(MemberID)


@st.composite
def members(draw: st.DrawFn) -> ClusterMember:
    client = draw(urls)
    name = draw(st.text(st.characters(codec="utf-8"), max_size=10)) if client else ""
    return ClusterMember(draw(ids), draw(urls), name, client, draw(st.booleans()))


@given(
    st.lists(members(), max_size=5, unique_by=lambda member: member.id),
    st.lists(ids, max_size=4, unique=True),
    st.sampled_from(("", "3.7.0")),
)
def test_what_is_built_is_read_back(
    some: list[ClusterMember], removed: list[MemberID], version: str
) -> None:
    stored = read_store(build_store(some, removed, version))
    assert stored == (sorted(some), sorted(removed), version)
