"""Tests that Kvorum's own checkpoints keep the remaining time of leases, and never shorten it."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from harness.async_runner import async_test
from harness.fake_network import FakePeerTransport
from harness.inprocess_cluster import InProcessCluster, InProcessNode, run_inprocess_cluster
from harness.lease_checkpoints import age_and_checkpoint_lease, age_lease
from harness.random_seeds import parametrize_seeds
from kvorum._common.types import LeaseID
from kvorum._member.config import parse_feature_gates
from kvorum._member.lease.lessor import Lease
from kvorum._member.server.consensus.proposer import NullCaller
from kvorum._member.server.server import Server
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.realtime

LEASE = LeaseID(7)
TTL = 86_400
HOUR = 3600


class LeaseScenario:
    """A cluster with one lease. ``deadline`` is the time until which the lease must last."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster = cluster
        self.deadline = time.monotonic() + TTL

    async def find_leader(self) -> InProcessNode:
        def list_primaries() -> list[InProcessNode]:
            return [node for node in self.cluster.running_nodes if node.server.state.lessor.primary]

        await self.cluster.wait_until("a primary", lambda: len(list_primaries()) == 1)
        return list_primaries()[0]

    async def pass_hour(self) -> None:
        self.deadline -= HOUR
        await age_and_checkpoint_lease((await self.find_leader()).server, LEASE, HOUR)

    async def renew(self) -> None:
        self.deadline = time.monotonic() + TTL
        assert await (await self.find_leader()).server.leases.renew(LEASE) == TTL

    async def restart(self, nodes: list[InProcessNode], **settings: Any) -> None:
        await (await self.find_leader()).put("sync")
        await self.cluster.wait_for_same_state()
        for node in nodes:
            await node.stop()
        for node in nodes:
            node.config = replace(node.config, **settings)
            await node.start()

    async def restart_all(self, **settings: Any) -> None:
        await self.restart(self.cluster.running_nodes, **settings)

    async def restart_leader(self) -> None:
        await self.restart([await self.find_leader()])

    async def renew_without_clearing(self) -> None:
        """Act like etcd, whose leader leaves the checkpoint as it is."""
        await self.restart_all(feature_gates=parse_feature_gates("LeaseCheckpoint=false"))
        await self.find_leader()
        self.deadline = time.monotonic() + TTL
        await self.restart_all(feature_gates=parse_feature_gates(""))

    async def measure_extra_hours(self) -> int:
        """Return by how much the leader extends the lease. It must never shorten it."""
        server = (await self.find_leader()).server
        server.maintenance.lease_checkpoints.propose_due_checkpoints(server.loop.time())
        extra = get_lease(server).expiry - self.deadline
        assert extra > -0.01  # the loop's clock is rounded
        return round(extra / HOUR)


def get_lease(server: Server) -> Lease:
    lease = server.state.lessor.get(LEASE)
    assert lease is not None
    return lease


@asynccontextmanager
async def run_scenario(path: Path, names: str, **settings: Any) -> AsyncIterator[LeaseScenario]:
    async with run_inprocess_cluster(path, names, **settings) as cluster:
        await cluster.wait_for_bootstrap()
        scenario = LeaseScenario(cluster)
        leader = await scenario.find_leader()
        await leader.propose("lease_grant", pb.LeaseGrantRequest(ID=LEASE, TTL=TTL))
        yield scenario


@pytest.mark.slow
@parametrize_seeds(4)
@async_test
async def test_lease_keeps_its_deadline_through_restarts(tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    async with run_scenario(tmp_path, "a" if seed % 2 else "abc") as scenario:
        restarts = [scenario.restart_all, scenario.restart_leader]
        events = [scenario.renew, scenario.renew_without_clearing, *restarts]
        for event in rng.sample(events, k=len(events)):
            for step in (scenario.pass_hour, event, rng.choice(restarts)):
                await step()
                assert await scenario.measure_extra_hours() == 0, step.__name__


@pytest.mark.parametrize(
    ("gates", "sign", "extra_hours"),
    [("", -1, 0), ("LeaseCheckpoint=true", 1, 0), ("AllAlpha=false", 0, 1)],
)
@async_test
async def test_explicit_gate_wins(tmp_path: Path, gates: str, sign: int, extra_hours: int) -> None:
    async with run_scenario(tmp_path, "a", feature_gates=gates) as scenario:
        node = await scenario.find_leader()
        scenario.deadline -= HOUR
        age_lease(node.server, LEASE, HOUR)
        node.server.maintenance.lease_expiry.revoke_expired(node.server.loop.time())
        await scenario.restart_all()
        assert await scenario.measure_extra_hours() == extra_hours
        remaining = get_lease(node.server).remaining
        assert (remaining > 0) - (remaining < 0) == sign


@async_test
async def test_checkpoints_wait_until_all_members_are_known_to_run_kvorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_scenario(tmp_path, "abc") as scenario:
        await scenario.pass_hour()
        with monkeypatch.context() as patch:
            patch.setattr(FakePeerTransport, "runs_kvorum", lambda *_: False)
            await scenario.restart_leader()
            leader = await scenario.find_leader()
            age_lease(leader.server, LEASE, 1)
            scenario.deadline -= 1
            assert await scenario.measure_extra_hours() == 1
            assert not get_lease(leader.server).has_pending_checkpoint
        assert await scenario.measure_extra_hours() == 0


@async_test
async def test_forced_new_cluster_ignores_checkpoints(tmp_path: Path) -> None:
    async with run_scenario(tmp_path, "a") as scenario:
        await scenario.pass_hour()
        await scenario.restart_all(force_new_cluster=True)
        assert await scenario.measure_extra_hours() == 1


@async_test
async def test_checkpoint_does_not_shorten_new_lease_with_the_same_id(tmp_path: Path) -> None:
    async with run_scenario(tmp_path, "a") as scenario:
        node = await scenario.find_leader()
        server, proposer = node.server, node.server.consensus.proposer
        age_lease(server, LEASE, HOUR)
        proposer.propose("lease_revoke", pb.LeaseRevokeRequest(ID=LEASE), NullCaller())
        proposer.propose("lease_grant", pb.LeaseGrantRequest(ID=LEASE, TTL=TTL), NullCaller())
        server.maintenance.lease_checkpoints.propose_due_checkpoints(server.loop.time())
        await node.put("sync")
        assert get_lease(server).remaining < 0
        await scenario.restart_all()
        assert await scenario.measure_extra_hours() == 0


@async_test
async def test_leader_with_unapplied_entries_logs_no_checkpoint(tmp_path: Path) -> None:
    async with run_scenario(tmp_path, "a") as scenario:
        node = await scenario.find_leader()
        server, raft = node.server, node.server.consensus.raft
        age_lease(server, LEASE, HOUR)
        for unapplied, is_proposed in (1, False), (0, True):
            raft.committed = server.consensus.applier.index + unapplied
            server.maintenance.lease_checkpoints.propose_due_checkpoints(server.loop.time())
            assert get_lease(server).has_pending_checkpoint == is_proposed
