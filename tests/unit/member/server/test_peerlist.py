"""Whom the transport is told to speak with."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.membership.changes import MemberChange
from kvorum.member.server.cluster.peerlist import PeerList
from tests.harness.buckets import DictBuckets
from tests.unit.member.server.members_kit import ME, THREE, TWO, member


class Wire:
    """The transport, as far as it is used here."""

    def __init__(self) -> None:
        self.peers: dict[MemberID, tuple[str, ...]] = {}

    def add_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        assert member != ME
        self.peers.setdefault(member, _checked(urls))

    def update_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        assert member != ME
        checked = _checked(urls)
        if member in self.peers:
            self.peers[member] = checked

    def remove_peer(self, member: MemberID) -> None:
        assert member != ME
        self.peers.pop(member, None)


def _checked(urls: Iterable[str]) -> tuple[str, ...]:
    checked = tuple(urls)
    if not checked or any("://" not in url for url in checked):
        raise ValueError("bad URLs")
    return checked


class Bench:
    def __init__(self, *members: ClusterMember) -> None:
        self.wire = Wire()
        self.cluster = RaftCluster(7, ME, DictBuckets())
        for one in members:
            self.cluster.add(one)
        self.list = PeerList(self.cluster, self.wire)  # type: ignore[arg-type]


def test_changes_are_followed() -> None:
    bench = Bench()
    bench.list.changed(MemberChange("add", TWO, ("http://a:1",)))
    bench.list.changed(MemberChange("add", ME, ("http://me:1",)))
    assert bench.wire.peers == {TWO: ("http://a:1",)}
    bench.list.changed(MemberChange("promote", TWO))
    bench.list.changed(MemberChange("update", TWO, ("http://b:1",)))
    bench.list.changed(MemberChange("update", ME, ("http://b:2",)))
    assert bench.wire.peers == {TWO: ("http://b:1",)}
    bench.list.changed(MemberChange("remove", TWO))
    bench.list.changed(MemberChange("remove", ME))
    assert bench.wire.peers == {}


def test_a_list_that_was_replaced() -> None:
    bench = Bench(member(ME), member(TWO))
    bench.list.meet(bench.cluster.others())
    bench.cluster.remove(TWO)
    bench.cluster.add(member(THREE))
    bench.list.restore()
    assert set(bench.wire.peers) == {THREE}
    bench.cluster.set_peer_urls(THREE, ["http://new:1"])
    bench.list.restore()
    assert bench.wire.peers == {THREE: ("http://new:1",)}


@pytest.mark.parametrize("urls", [(), ("nonsense",)])
def test_urls_that_nobody_could_use(urls: tuple[str, ...]) -> None:
    """They come out of the log, so the member has to go on with them there."""
    bench = Bench(member(ME), ClusterMember(TWO, urls))
    bench.list.meet(bench.cluster.others())
    bench.list.changed(MemberChange("add", TWO, urls))
    bench.list.restore()
    assert bench.wire.peers == {}
    bench.list.changed(MemberChange("add", THREE, ("http://a:1",)))
    bench.list.changed(MemberChange("update", THREE, urls))
    assert bench.wire.peers == {THREE: ("http://a:1",)}
