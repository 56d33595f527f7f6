"""Tests for keeping the transport's peers in sync with the cluster membership."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from harness.fake_backend import InMemoryBackend
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.membership.conf_change_codec import MemberChangeResult
from kvorum._member.server.cluster.transport_peers import TransportPeerUpdater
from tests.unit.member.server.membership_harness import LOCAL_ID, SECOND_ID, THIRD_ID, make_member


class FakeTransport:
    """A transport that only tracks its peers and their URLs."""

    def __init__(self) -> None:
        self.peers: dict[MemberID, tuple[str, ...]] = {}

    def add_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        assert member != LOCAL_ID
        self.peers.setdefault(member, _validate_urls(urls))

    def update_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        assert member != LOCAL_ID
        validated = _validate_urls(urls)
        if member in self.peers:
            self.peers[member] = validated

    def remove_peer(self, member: MemberID) -> None:
        assert member != LOCAL_ID
        self.peers.pop(member, None)


def _validate_urls(urls: Iterable[str]) -> tuple[str, ...]:
    validated = tuple(urls)
    if not validated or any("://" not in url for url in validated):
        raise ValueError("bad URLs")
    return validated


class PeerUpdaterHarness:
    def __init__(self, *members: ClusterMember) -> None:
        self.transport = FakeTransport()
        self.cluster = RaftCluster(7, LOCAL_ID, InMemoryBackend())
        for member in members:
            self.cluster.add(member)
        self.updater = TransportPeerUpdater(self.cluster, self.transport)


def test_transport_follows_membership_changes() -> None:
    harness = PeerUpdaterHarness()
    harness.updater.on_member_change(MemberChangeResult("add", SECOND_ID, ("http://a:1",)))
    harness.updater.on_member_change(MemberChangeResult("add", LOCAL_ID, ("http://me:1",)))
    assert harness.transport.peers == {SECOND_ID: ("http://a:1",)}
    harness.updater.on_member_change(MemberChangeResult("promote", SECOND_ID))
    harness.updater.on_member_change(MemberChangeResult("update", SECOND_ID, ("http://b:1",)))
    harness.updater.on_member_change(MemberChangeResult("update", LOCAL_ID, ("http://b:2",)))
    assert harness.transport.peers == {SECOND_ID: ("http://b:1",)}
    harness.updater.on_member_change(MemberChangeResult("remove", SECOND_ID))
    harness.updater.on_member_change(MemberChangeResult("remove", LOCAL_ID))
    assert harness.transport.peers == {}


def test_restore_syncs_transport_with_member_list() -> None:
    harness = PeerUpdaterHarness(make_member(LOCAL_ID), make_member(SECOND_ID))
    harness.updater.add_peers(harness.cluster.remote_members())
    harness.cluster.remove(SECOND_ID)
    harness.cluster.add(make_member(THIRD_ID))
    harness.updater.reload_state()
    assert set(harness.transport.peers) == {THIRD_ID}
    harness.cluster.set_peer_urls(THIRD_ID, ["http://new:1"])
    harness.updater.reload_state()
    assert harness.transport.peers == {THIRD_ID: ("http://new:1",)}


@pytest.mark.parametrize("urls", [(), ("nonsense",)])
def test_invalid_peer_urls_are_ignored(urls: tuple[str, ...]) -> None:
    """The invalid URLs have already been committed to the log, so it is too late to reject them.
    The member must keep running."""
    harness = PeerUpdaterHarness(make_member(LOCAL_ID), ClusterMember(SECOND_ID, urls))
    harness.updater.add_peers(harness.cluster.remote_members())
    harness.updater.on_member_change(MemberChangeResult("add", SECOND_ID, urls))
    harness.updater.reload_state()
    assert harness.transport.peers == {}
    harness.updater.on_member_change(MemberChangeResult("add", THIRD_ID, ("http://a:1",)))
    harness.updater.on_member_change(MemberChangeResult("update", THIRD_ID, urls))
    assert harness.transport.peers == {THIRD_ID: ("http://a:1",)}
