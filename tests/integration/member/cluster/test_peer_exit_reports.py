"""Tests for exit reports received from peers, and for leadership transfer by a failed leader."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

import pytest

from harness.embedded_member import async_test
from harness.inprocess_socket_cluster import run_three_member_cluster
from kvorum._member.ipc.exit_report import (
    EXIT_REPORT_PATH,
    MAX_REPORT_BYTES,
    MemberExitReport,
    decode_exit_report,
)
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.peer.http_client import HttpClient
from kvorum._wire.net.urls import urls_to_strings

pytestmark = pytest.mark.realtime


@pytest.mark.slow
@async_test
async def test_failed_leader_is_replaced_without_election_timeout(
    tmp_path: Path,
) -> None:
    async with run_three_member_cluster(tmp_path, election_timeout=2500) as cluster:
        await cluster.clients["a"].put(b"k")
        await cluster.wait_for_same_applied_index()
        leader = cluster.members[cluster.leader_name()]
        followers = [
            member.server.consensus.raft
            for member in cluster.members.values()
            if member is not leader
        ]
        leader.server.events.on_fatal_error(OSError(errno.ENOSPC, "No space left on device"))
        await leader.step_down()
        while not any(raft.is_leader for raft in followers):  # noqa: ASYNC110 - no event to wait on
            await asyncio.sleep(0.01)
        assert any(raft.is_leader and raft.is_transfer_campaign for raft in followers)


@async_test
async def test_exit_report_is_validated_and_withdrawn_when_member_returns(tmp_path: Path) -> None:
    async with run_three_member_cluster(tmp_path) as cluster:
        server, stopped_id = cluster.members["a"].server, cluster.members["b"].server.id
        (url,) = urls_to_strings(server.config.listen_peer_urls)
        http, report = HttpClient(), MemberExitReport(stopped_id, 1000, "DISK_FULL", "no space")

        async def post_report(body: bytes, cluster_id: int = server.state.cluster.id) -> int:
            headers = {CLUSTER_ID_HEADER: f"{cluster_id:x}"}
            response = await http.request(
                "POST", url, EXIT_REPORT_PATH, headers=headers, body=body, timeout=10
            )
            return response.status

        def get_stored_reports() -> list[MemberExitReport]:
            return [
                decode_exit_report(encoded)
                for encoded in server.peers.exit_reports.encode_reports()
            ]

        await cluster.stop("b")
        assert await post_report(report.encode(), cluster_id=1) == 412
        invalid_reports = (
            report._replace(member=7),
            report._replace(time=-1),
            report._replace(error="\ud800"),
        )
        for body in (
            b"[]",
            report.encode() + b" " * MAX_REPORT_BYTES,
            *(invalid.encode() for invalid in invalid_reports),
        ):
            assert await post_report(body) == 400
        assert get_stored_reports() == []
        assert await post_report(report.encode()) == 204
        assert get_stored_reports() == [report]
        await cluster.start("b")
        await cluster.wait_for_same_applied_index()
        while not get_stored_reports()[0].withdrawn:  # noqa: ASYNC110 - no event to wait on
            await asyncio.sleep(0.01)
        await http.close()
