"""Tests a member that accepts connections from its peers but cannot connect to them.

This happens if the member is behind a one-way firewall, or if its peers reject its certificate. The
member can still serve requests, because messages can travel in both directions over a stream that a
peer has opened.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.embedded_member import async_test
from harness.grpc_client import MOVE_LEADER, PUT, RANGE, STATUS
from harness.network_namespaces import NamespaceNetwork
from tests.e2e.chaos.chaos_cluster import ChaosCluster, SnapshotSettings
from tests.e2e.chaos.chaos_member import ChaosMember

PROBE_FAILURE_MESSAGE = b"prober detected unhealthy status"
"""A member logs this a few seconds after it first fails to dial a peer."""
TIMEOUT_SECONDS = 60.0


@pytest.fixture(params=["kvorum", "etcd37_binary"])
def server_binary(request: pytest.FixtureRequest) -> Path:
    """The server binary. The test runs once with Kvorum and once with etcd."""
    binary: Path = request.getfixturevalue(request.param)
    return binary


async def assert_serves_write_and_read(member: ChaosMember, key: bytes) -> None:
    """Assert that a write and a linearizable read through the member eventually succeed."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while await member.try_call(PUT, timeout=5.0, key=key, value=b"v") is None:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        while not (reply := await member.try_call(RANGE, timeout=5.0, key=key)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert reply.kvs[0].value == b"v"


@async_test
async def test_member_that_cannot_dial_peers_serves_requests(
    tmp_path: Path, server_binary: Path, network: NamespaceNetwork
) -> None:
    network.set_faults(closed={(2, 0), (2, 1)})
    cluster = ChaosCluster(
        tmp_path, dict.fromkeys("abc", server_binary), network, SnapshotSettings()
    )
    firewalled = cluster.members["c"]
    try:
        await cluster.start()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while PROBE_FAILURE_MESSAGE not in firewalled.log_path.read_bytes():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await assert_serves_write_and_read(firewalled, b"follows")
        status = await firewalled.try_call(STATUS, timeout=5.0)
        assert status is not None
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while (leader := await cluster.find_leader()) is not firewalled:
                if leader is not None:
                    await leader.try_call(
                        MOVE_LEADER, timeout=5.0, targetID=status.header.member_id
                    )
        for member in cluster.all_members:
            await assert_serves_write_and_read(member, b"led by it " + member.name.encode())
    finally:
        await cluster.close()
