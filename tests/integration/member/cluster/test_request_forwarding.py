"""Tests for requests sent to any member: forwarding, linearizable reads and timeouts."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.embedded_member import async_test
from harness.inprocess_cluster import RequestFailedError, run_inprocess_cluster
from kvorum._common import errors
from kvorum._member.config import server_config as config_module
from kvorum._member.server.consensus import proposer as proposer_module
from kvorum._wire.pb import etcdserverpb as pb


@async_test
async def test_every_member_accepts_writes(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        await cluster.wait_for_leader()
        for node in cluster.running_nodes:
            response = await node.propose("put", pb.PutRequest(key=node.name.encode()))
            header = pb.PutResponse.FromString(response).header
            assert (header.member_id, header.cluster_id) == (node.id, node.server.state.cluster.id)
        request = pb.PutRequest(key=b"k", lease=77)
        with pytest.raises(RequestFailedError, match=errors.LeaseNotFound.message):
            await cluster.running_nodes[1].propose("put", request)
        await cluster.wait_for_same_state()
        assert {node.server.state.store.rev for node in cluster.running_nodes} == {4}
        assert not any(node.server.consensus.proposer.pending for node in cluster.running_nodes)
        assert not any(node.server.consensus.proposer.forwarded for node in cluster.running_nodes)


@async_test
@pytest.mark.interpreted_only
async def test_follower_does_not_decode_its_own_forwarded_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = proposer_module.decode_request_fast
    decoded: list[bytes] = []

    def decode_and_record(data: bytes) -> object:
        decoded.append(data)
        return decode(data)

    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        follower = cluster.get_followers(leader)[0]
        await cluster.wait_until(
            "published", lambda: all(n.server.ready.is_set() for n in cluster.running_nodes)
        )
        await cluster.wait_for_same_state()
        monkeypatch.setattr(proposer_module, "decode_request_fast", decode_and_record)
        await follower.put("k", "v")
        await cluster.wait_for_same_state()
        assert len(decoded) == 2  # only the other two members decoded the entry


@async_test
async def test_isolated_leader_serves_no_stale_reads(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        old_leader = await cluster.wait_for_leader()
        await old_leader.put("k", "old")
        cluster.network.isolate(old_leader.id)
        read_task = asyncio.create_task(old_leader.get("k"))
        new_leader = await cluster.wait_for_leader(*cluster.get_followers(old_leader))
        await new_leader.put("k", "new")
        assert not read_task.done()
        cluster.network.heal()
        assert await read_task == "new"


@async_test
async def test_requests_wait_for_a_leader(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        old_leader = await cluster.wait_for_leader()
        follower, _ = cluster.get_followers(old_leader)
        cluster.network.isolate(old_leader.id)
        await cluster.wait_until(
            "no leader", lambda: follower.server.consensus.raft.leader != old_leader.id
        )
        put_task = asyncio.create_task(follower.put("k", "v"))
        read_task = asyncio.create_task(follower.get("nothing"))
        await put_task
        assert await read_task is None


@pytest.mark.slow
@async_test
async def test_requests_time_out_without_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config_module, "BASE_REQUEST_TIMEOUT_SECONDS", 0.2)
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        for node in cluster.get_followers(leader):
            cluster.network.isolate(node.id)
        requests = [node.put("k") for node in cluster.running_nodes]
        requests += [node.get("k") for node in cluster.running_nodes]
        for result in await asyncio.gather(*requests, return_exceptions=True):
            assert isinstance(result, RequestFailedError)
            assert str(result).startswith(errors.Timeout.message)
        await cluster.wait_until("no leader", lambda: not leader.server.consensus.raft.leader)
        for send, error in (
            (leader.put, errors.ContextDeadlineExceeded),
            (leader.get, errors.Timeout),
        ):
            with pytest.raises(RequestFailedError) as exc_info:
                await send("k")
            assert (exc_info.value.code, str(exc_info.value)) == (error.code, error.message)
        cluster.network.heal()
        await cluster.wait_for_leader()
        await leader.put("k", "v")
        await cluster.wait_for_same_state()


@async_test
async def test_request_forwarded_to_lost_leader_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request may have been applied, so it is not retried."""
    monkeypatch.setattr(config_module, "BASE_REQUEST_TIMEOUT_SECONDS", 0.6)
    async with run_inprocess_cluster(tmp_path) as cluster:
        old_leader = await cluster.wait_for_leader()
        followers = cluster.get_followers(old_leader)
        await cluster.wait_until(
            "ready", lambda: all(n.server.ready.is_set() for n in cluster.running_nodes)
        )
        puts = [asyncio.create_task(node.put("k")) for node in followers]
        cluster.network.delay = 10.0
        await cluster.wait_until(
            "sent", lambda: all(n.server.consensus.proposer.forwarded for n in followers)
        )
        cluster.network.isolate(old_leader.id)
        cluster.network.delay = 0.0
        for result in await asyncio.gather(*puts, return_exceptions=True):
            assert isinstance(result, RequestFailedError)
            assert str(result).startswith(errors.Timeout.message)
        assert not any(n.server.consensus.proposer.forwarded for n in followers)
        assert (await cluster.wait_for_leader(*followers)).server.state.store.rev == 1
