"""A peer is reported as down only if its streams are closed and it refuses new ones."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.async_runner import async_test, poll_until
from tests.integration.member.peer.transport_harness import FAST_TIMING, start_nodes

pytestmark = pytest.mark.realtime

SEVERAL_DIALS_SECONDS = 10 * FAST_TIMING.redial


@async_test
@pytest.mark.parametrize("etcd_member", [None, 2, 3])
async def test_exit_is_reported_unless_there_is_etcd_member(
    tmp_path: Path, etcd_member: int | None
) -> None:
    async with start_nodes(3, tmp_path) as (observer, victim, _):
        peers = observer.transport.peers
        await poll_until(lambda: peers[victim.id].state.was_dialed_directly)
        if etcd_member:
            peers[etcd_member].state.is_kvorum = False
        for member in peers:
            assert observer.transport.runs_etcd(member) == (member == etcd_member)
        await victim.close()
        await poll_until(lambda: peers[victim.id].is_down)
        await asyncio.sleep(0)
        assert set(observer.host.down) == (set() if etcd_member else {victim.id})


@async_test
async def test_peer_with_open_streams_is_not_down(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (observer, peer):
        peer.stop_listening()
        await poll_until(lambda: observer.transport.peers[peer.id].state.refuses_connections)
        await asyncio.sleep(SEVERAL_DIALS_SECONDS)
        assert not observer.host.down


@async_test
async def test_peer_that_accepts_connections_is_not_down(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (observer, peer):
        peer.transport.remove_peer(observer.id)
        await poll_until(lambda: observer.transport.active_since(peer.id) is None)
        await asyncio.sleep(SEVERAL_DIALS_SECONDS)
        assert not observer.host.down


@async_test
async def test_refusal_by_one_way_firewall_is_no_evidence(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (observer, peer):
        observer.transport.remove_peer(peer.id)
        observer.transport.add_peer(peer.id, ["http://127.0.0.1:1"])
        readers = observer.transport.peers[peer.id]._readers
        await poll_until(lambda: all(reader.is_open for reader in readers))
        await peer.close()
        await poll_until(lambda: observer.transport.peers[peer.id].state.refuses_connections)
        await asyncio.sleep(SEVERAL_DIALS_SECONDS)
        assert not observer.host.down
