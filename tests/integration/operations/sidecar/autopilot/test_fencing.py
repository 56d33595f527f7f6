"""The server ignores decisions that are out of date. These tests play the sidecar."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from harness.async_runner import async_test
from harness.embedded_member import run_embedded_member
from harness.inprocess_cluster import run_inprocess_cluster
from harness.polling import HANG_SECONDS
from kvorum._common.reserved_names import AUTOPILOT_PAUSED_ROLE
from kvorum._member.backend.defrag import get_defrag_copy_path
from kvorum._member.ipc.autopilot_action import COMPACT, AutopilotAction
from kvorum._member.server.autopilot import repack_estimator
from kvorum._member.server.autopilot.agent import DEFRAGMENT_PATH
from kvorum._member.server.autopilot.executor import AutopilotExecutor
from kvorum._operations.sidecar.autopilot import HistoryScan
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import insightpb

COMPACTION = AutopilotAction(COMPACT, 2, "compacting")


@pytest.mark.parametrize("change", ["nothing", "term", "pause", "alarm", "time", "action"])
@async_test
async def test_action_needs_a_current_observation(tmp_path: Path, change: str) -> None:
    async with run_inprocess_cluster(tmp_path, "a", autopilot=True) as cluster:
        node = await cluster.wait_for_leader()
        await node.put("key")
        server: Any = node.server
        server.autopilot.clock = lambda: 0.0
        executor = AutopilotExecutor(server.autopilot)
        await executor.observe(0)
        if change == "term":
            raft = server.consensus.raft._node.raft
            term = raft.term
            raft.become_follower(term, 0)
            await cluster.wait_until("a new term", lambda: server.consensus.applier.term > term)
        elif change == "pause":
            await node.propose("auth_role_add", pb.AuthRoleAddRequest(name=AUTOPILOT_PAUSED_ROLE))
        elif change == "alarm":
            request = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE)
            await node.propose("alarm", request)
        elif change == "time":
            server.autopilot.clock = lambda: 6.0
        elif change == "action":
            assert not await executor.execute(COMPACTION._replace(target=999))
            assert server.autopilot.metrics.failures.with_labels(COMPACT).value == 1
        await executor.execute(COMPACTION)
        assert (server.state.store.compact_rev == 2) is (change == "nothing")


@pytest.mark.realtime
@async_test
async def test_peer_request_defragments_only_in_the_members_turn(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, autopilot=True) as (member, _):
        server: Any = member.server
        agent, term = server.autopilot, server.consensus.raft.term
        urls = server.state.cluster.members[server.id].peer_urls
        statuses = []
        for agent.turn in ({}, {term - 1: server.id}, {term: 1}, {term: server.id}):
            response = await agent.peers.request(urls, DEFRAGMENT_PATH, {}, timeout=HANG_SECONDS)
            statuses.append(response.status)
        assert statuses == [409, 409, 409, 200]


@async_test
async def test_scan_finds_the_oldest_revision_that_frees_enough(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path, "a") as cluster:
        node = await cluster.wait_for_leader()
        for key in "abcdaa":  # revisions 2 to 7
            await node.put(key, "x" * 1000)
        await node.propose("delete_range", pb.DeleteRangeRequest(key=b"a", range_end=b"z"))
        store = node.server.state.store
        await store.backend.commit()
        scan = HistoryScan(0)
        for limit, wanted, expected in ((5, 1, (5, 0)), (8, 1, (6, 1)), (8, 9999, (8, 6))):
            assert scan.advance(store, limit, wanted)
            assert (scan.revision, scan.freed // 1000) == expected
        assert scan.tombstone_bytes > 0


@async_test
async def test_repack_gain_is_zero_from_a_defragmentation_to_the_next_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repack_estimator, "estimate_repack_gain", lambda database: 1000)
    monkeypatch.setattr(repack_estimator, "REFRESH_TIMEOUT_SECONDS", 60)
    async with run_inprocess_cluster(tmp_path, "a", autopilot=True) as cluster:
        node = await cluster.wait_for_leader()
        server: Any = node.server
        agent, member = server.autopilot, server.state.cluster.members[server.id]
        monkeypatch.setattr(type(agent), "_is_half_full", True)
        agent.turn = {server.consensus.raft.term: server.id}
        assert await agent.defragment_if_permitted()
        await cluster.wait_until("the defragmentation", lambda: not agent.is_busy)
        await node.put("key")
        assert (await agent.fetch_report(member)).autopilot.repack_gain == 0
        await node.propose("compaction", pb.CompactionRequest(revision=2))
        await cluster.wait_until("the compaction", lambda: not agent.is_busy)
        assert agent.build_autopilot_report().busy
        report = (await agent.fetch_report(member)).autopilot
        assert (report.busy, report.repack_gain) == (False, 1000)


@pytest.mark.parametrize("cause", ["copy", "firewall"])
@async_test
async def test_failed_defragmentation_is_retried_with_backoff(tmp_path: Path, cause: str) -> None:
    async with run_inprocess_cluster(tmp_path, "a", autopilot=True) as cluster:
        server: Any = (await cluster.wait_for_leader()).server
        agent = server.autopilot
        agent.turn = {server.consensus.raft.term: server.id}
        agent.clock = clock = Mock(return_value=0)
        if cause == "copy":
            get_defrag_copy_path(server.state.backend.path).mkdir()
        else:
            agent.fetch_report = AsyncMock(return_value=insightpb.MemberReport(silence="timeout"))
        for delay in (10, 20, 40, 80, 160, 300, 300):
            await agent.defragment_if_permitted()
            await cluster.wait_until("the failure", lambda: not agent.is_busy)
            clock.return_value += delay - 1
            assert agent.build_autopilot_report().defragment_failed
            clock.return_value += 1
            assert not agent.build_autopilot_report().defragment_failed
