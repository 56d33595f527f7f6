"""Requests to whichever member: forwarded, read, and given up."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvorum.common import errors
from kvorum.common.config import server as config_module
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.server.consensus import proposer as proposer_module
from tests.harness.embedded import story
from tests.harness.inprocess_cluster import Refused, cluster_of


@story
async def test_every_member_takes_writes_and_answers_them(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        await cluster.leader()
        for node in cluster.running:
            reply = await node.propose("put", pb.PutRequest(key=node.name.encode()))
            header = pb.PutResponse.FromString(reply).header
            assert (header.member_id, header.cluster_id) == (node.id, node.server.state.cluster.id)
        request = pb.PutRequest(key=b"k", lease=77)
        with pytest.raises(Refused, match=errors.LeaseNotFound.message):
            await cluster.running[1].propose("put", request)
        await cluster.agree()
        assert {node.server.state.store.rev for node in cluster.running} == {4}
        assert not any(node.server.consensus.proposer.waiting for node in cluster.running)
        assert not any(node.server.consensus.proposer.forwarded for node in cluster.running)


@story
@pytest.mark.interpreted_only
async def test_what_a_follower_forwarded_it_does_not_decode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = proposer_module.decode_plain
    decoded: list[bytes] = []

    def watched(data: bytes) -> object:
        decoded.append(data)
        return decode(data)

    async with cluster_of(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = cluster.followers(leader)[0]
        await cluster.until(
            "published", lambda: all(n.server.ready.is_set() for n in cluster.running)
        )
        await cluster.agree()
        monkeypatch.setattr(proposer_module, "decode_plain", watched)
        await follower.put("k", "v")
        await cluster.agree()
        assert len(decoded) == 2  # by the two others


@story
async def test_a_cut_off_leader_serves_no_stale_read(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        old = await cluster.leader()
        await old.put("k", "old")
        cluster.wire.isolate(old.id)
        reading = asyncio.create_task(old.get("k"))
        new = await cluster.leader(*cluster.followers(old))
        await new.put("k", "new")
        assert not reading.done()
        cluster.wire.heal()
        assert await reading == "new"


@story
async def test_requests_wait_for_a_leader(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        old = await cluster.leader()
        follower, _ = cluster.followers(old)
        cluster.wire.isolate(old.id)
        await cluster.until("no leader", lambda: follower.server.consensus.raft.leader != old.id)
        putting = asyncio.create_task(follower.put("k", "v"))
        reading = asyncio.create_task(follower.get("nothing"))
        await putting
        assert await reading is None


@pytest.mark.slow
@story
async def test_without_a_quorum_requests_run_out_of_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config_module, "REQUEST_BASE", 0.2)
    async with cluster_of(tmp_path) as cluster:
        leader = await cluster.leader()
        for node in cluster.followers(leader):
            cluster.wire.isolate(node.id)
        requests = [node.put("k") for node in cluster.running]
        requests += [node.get("k") for node in cluster.running]
        for answer in await asyncio.gather(*requests, return_exceptions=True):
            assert isinstance(answer, Refused)
            assert str(answer).startswith(errors.Timeout.message)
        await cluster.until("no leader", lambda: not leader.server.consensus.raft.leader)
        for ask, error in ((leader.put, errors.OutOfTime), (leader.get, errors.Timeout)):
            with pytest.raises(Refused) as refused:
                await ask("k")
            assert (refused.value.code, str(refused.value)) == (error.code, error.message)
        cluster.wire.heal()
        await cluster.leader()
        await leader.put("k", "v")
        await cluster.agree()


@story
async def test_a_request_that_was_lost_with_a_leader_runs_out_of_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody can know whether it was carried out, so that it is not tried again."""
    monkeypatch.setattr(config_module, "REQUEST_BASE", 0.6)
    async with cluster_of(tmp_path) as cluster:
        old = await cluster.leader()
        rest = cluster.followers(old)
        await cluster.until("ready", lambda: all(n.server.ready.is_set() for n in cluster.running))
        puts = [asyncio.create_task(node.put("k")) for node in rest]
        cluster.wire.delay = 10.0
        await cluster.until(
            "sent", lambda: all(n.server.consensus.proposer.forwarded for n in rest)
        )
        cluster.wire.isolate(old.id)
        cluster.wire.delay = 0.0
        for answer in await asyncio.gather(*puts, return_exceptions=True):
            assert isinstance(answer, Refused)
            assert str(answer).startswith(errors.Timeout.message)
        assert not any(n.server.consensus.proposer.forwarded for n in rest)
        assert (await cluster.leader(*rest)).server.state.store.rev == 1
