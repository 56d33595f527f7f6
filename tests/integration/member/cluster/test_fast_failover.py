"""Tests for early elections, and for the requests and leases that the old leader leaves behind."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import async_test
from harness.inprocess_cluster import (
    InProcessCluster,
    InProcessNode,
    RequestFailedError,
    run_inprocess_cluster,
)
from harness.polling import HANG_SECONDS
from kvorum._common import errors
from kvorum._common.types import LeaseID
from kvorum._member.raft.types import Entry, Message, MsgType, StateType
from kvorum._member.server.consensus.request_codec import encode_request
from kvorum._wire.pb import etcdserverpb as pb

LEASE = LeaseID(7)
SEVERAL_TICKS_SECONDS = 0.3


@asynccontextmanager
async def run_without_timeouts(
    directory: Path, **settings: Any
) -> AsyncIterator[tuple[InProcessCluster, InProcessNode, list[InProcessNode]]]:
    """Yield a cluster, its leader, and its followers sorted by ID. Neither an election timeout nor
    a request timeout can expire during a test."""
    settings |= {"heartbeat_interval": 100, "initial_election_tick_advance": False}
    async with run_inprocess_cluster(directory, election_timeout=50_000, **settings) as cluster:
        for node in cluster.running_nodes:
            node.server.consensus.raft.core.is_abstaining = False
        cluster["a"].server.consensus.raft.campaign()
        leader = await cluster.wait_for_leader()
        await cluster.wait_for_bootstrap()
        yield cluster, leader, sorted(cluster.get_followers(leader), key=lambda node: node.id)


def reject_connections(
    cluster: InProcessCluster, leader: InProcessNode, *at: InProcessNode
) -> None:
    for node in at:
        cluster.network.cut_links |= {(leader.id, node.id), (node.id, leader.id)}
        node.server.peers.host.report_down(leader.id)


@async_test
@pytest.mark.parametrize("lagging", [0, 1])
async def test_follower_with_complete_log_wins_at_once(tmp_path: Path, lagging: int) -> None:
    async with run_without_timeouts(tmp_path) as (cluster, leader, followers):
        term = leader.server.consensus.raft.term
        cluster.network.cut_links.add((leader.id, followers[lagging].id))
        await leader.put("k", "v")
        reject_connections(cluster, leader, *followers)
        successor = await cluster.wait_for_leader(*followers)
        assert successor is followers[1 - lagging]
        assert successor.server.consensus.raft.term == term + 1


@async_test
@pytest.mark.parametrize("pre_vote", [True, False])
async def test_one_follower_cannot_depose_leader(tmp_path: Path, pre_vote: bool) -> None:
    async with run_without_timeouts(tmp_path, pre_vote=pre_vote) as (cluster, leader, followers):
        term = leader.server.consensus.raft.term
        reject_connections(cluster, leader, followers[0])
        await asyncio.sleep(SEVERAL_TICKS_SECONDS)
        assert {node.server.consensus.raft.term for node in cluster.running_nodes} == {term}


@async_test
async def test_leader_that_reconnects_is_not_challenged(tmp_path: Path) -> None:
    async with run_without_timeouts(tmp_path) as (cluster, leader, followers):
        cluster.network.sent_counts.clear()
        reject_connections(cluster, leader, *followers)
        cluster.network.heal()
        await asyncio.sleep(SEVERAL_TICKS_SECONDS)
        assert await cluster.wait_for_leader() is leader
        assert MsgType.PRE_VOTE not in cluster.network.sent_counts


@async_test
async def test_lost_requests_fail_and_unsent_ones_succeed(tmp_path: Path) -> None:
    async with run_without_timeouts(tmp_path) as (cluster, leader, followers):
        cluster.network.loss = 1.0
        lost = [asyncio.create_task(node.put("lost")) for node in (*followers, leader)]
        await cluster.wait_until(
            "sent", lambda: all(node.server.consensus.proposer.forwarded for node in followers)
        )
        cluster.network.loss = 0.0
        reject_connections(cluster, leader, *followers)
        await asyncio.gather(*(node.put("unsent") for node in followers))
        assert [put.done() for put in lost] == [True, True, False]
        cluster.network.heal()
        for put in lost:
            with pytest.raises(RequestFailedError, match=errors.TimeoutDueToLeaderFail.message):
                await put
        assert await leader.get("lost") is None


@async_test
async def test_transfer_fails_no_forwarded_request(tmp_path: Path) -> None:
    async with run_without_timeouts(tmp_path) as (cluster, leader, followers):
        cluster.network.delay = 0.02
        leader.server.consensus.raft.transfer_leader(followers[0].id)
        await asyncio.gather(*(node.put("k") for node in cluster.running_nodes))
        assert await cluster.wait_for_leader() is followers[0]


@async_test
async def test_request_lost_before_transfer_does_not_wait_for_timeout(tmp_path: Path) -> None:
    async with run_without_timeouts(tmp_path) as (cluster, leader, (successor, follower)):
        cluster.network.loss = 1.0
        put = asyncio.create_task(follower.put("lost"))
        await cluster.wait_until("sent", lambda: bool(follower.server.consensus.proposer.forwarded))
        cluster.network.loss = 0.0
        leader.server.consensus.raft.transfer_leader(successor.id)
        with pytest.raises(RequestFailedError, match=errors.TimeoutDueToLeaderFail.message):
            await asyncio.wait_for(put, HANG_SECONDS)  # the request would time out after 105 s


@async_test
async def test_replaced_leader_does_not_deny_new_lease(tmp_path: Path) -> None:
    async with run_without_timeouts(tmp_path) as (cluster, leader, followers):
        raft = leader.server.consensus.raft
        await cluster.wait_until("a confirmation", lambda: raft.quorum_confirmed_at > 0)
        reject_connections(cluster, leader, *followers)
        await followers[0].propose("lease_grant", pb.LeaseGrantRequest(ID=LEASE, TTL=600))
        leases = leader.server.leases
        renewal = leases.renew(LEASE)
        query = asyncio.create_task(leases.time_to_live(LEASE, keys=False))
        await asyncio.sleep(0.01)
        cluster.network.heal()
        assert (await renewal, (await query).grantedTTL) == (600, 600)


@async_test
async def test_confirmation_dates_from_when_heartbeat_was_sent(tmp_path: Path) -> None:
    """A late response says nothing about the present."""
    async with run_without_timeouts(tmp_path) as (cluster, leader, _):
        raft, clock = leader.server.consensus.raft, leader.server.loop.time
        cluster.network.delay, delayed_at = 0.15, clock()
        await cluster.wait_until("a confirmation", lambda: raft.quorum_confirmed_at > delayed_at)
        assert clock() - raft.quorum_confirmed_at > cluster.network.delay


@async_test
async def test_replaced_leader_does_not_relay_late_proposal(tmp_path: Path) -> None:
    """Its sender has already reported a failure, and the client may have moved on."""
    async with run_without_timeouts(tmp_path) as (cluster, leader, followers):
        reject_connections(cluster, leader, *followers)
        await cluster.wait_for_leader(*followers)
        cluster.network.heal()
        await cluster.wait_for_leader()
        data = encode_request("put", pb.PutRequest(key=b"late").SerializeToString(), b"\x01")
        late = Message(MsgType.PROP, leader.id, followers[0].id, entries=[Entry(data=data)])
        leader.server.consensus.raft.receive(late)
        await leader.put("later")
        assert await leader.get("late") is None


@async_test
async def test_follower_that_granted_pre_vote_skips_its_turn(tmp_path: Path) -> None:
    async with run_without_timeouts(tmp_path) as (cluster, leader, (first, second)):
        raft = second.server.consensus.raft
        cluster.network.isolate(second.id)
        reject_connections(cluster, leader, second)
        term = raft.term
        raft.receive(
            Message(MsgType.PRE_VOTE, second.id, first.id, term + 1, log_term=term, index=99)
        )
        await asyncio.sleep(SEVERAL_TICKS_SECONDS)
        assert raft.core.state is StateType.FOLLOWER


@async_test
async def test_simultaneous_pre_votes_do_not_split_vote(tmp_path: Path) -> None:
    """A short pause of one process is enough to make two turns coincide."""
    async with run_without_timeouts(tmp_path) as (cluster, leader, followers):
        term = leader.server.consensus.raft.term
        reject_connections(cluster, leader, *followers)
        for node in followers:
            node.server.consensus.raft.campaign()
        successor = await cluster.wait_for_leader(*followers)
        assert successor.server.consensus.raft.term == term + 1
