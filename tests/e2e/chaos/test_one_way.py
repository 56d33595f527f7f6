"""A member that the others can dial and that cannot dial them: behind a one-way firewall, or with a
certificate that they refuse. The others' streams carry messages both ways, so it serves."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.e2e.chaos.cluster import Cluster, Settings
from tests.e2e.chaos.members import ChaosMember
from tests.harness.embedded import story
from tests.harness.network import Network
from tests.harness.rpc import MOVE_LEADER, PUT, RANGE, STATUS

PROBED = b"prober detected unhealthy status"
"""In the log of a member some seconds after its first attempts to dial another have failed."""
PATIENCE = 60.0


@pytest.fixture(params=["kvorum", "new_etcd"])
def program(request: pytest.FixtureRequest) -> Path:
    """Ours, and etcd's, which has to do the same."""
    found: Path = request.getfixturevalue(request.param)
    return found


async def answered(member: ChaosMember, key: bytes) -> None:
    """A write and a linearizable read through a member."""
    async with asyncio.timeout(PATIENCE):
        while await member.ask(PUT, timeout=5.0, key=key, value=b"v") is None:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        while not (reply := await member.ask(RANGE, timeout=5.0, key=key)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert reply.kvs[0].value == b"v"


@story
async def test_a_member_that_cannot_dial_the_others_serves(
    tmp_path: Path, program: Path, network: Network
) -> None:
    network.disturb(closed={(2, 0), (2, 1)})
    cluster = Cluster(tmp_path, dict.fromkeys("abc", program), network, Settings())
    last = cluster.members["c"]
    try:
        await cluster.start()
        async with asyncio.timeout(PATIENCE):
            while PROBED not in last.log_path.read_bytes():  # noqa: ASYNC110 - a file's
                await asyncio.sleep(0.05)
        await answered(last, b"follows")
        status = await last.ask(STATUS, timeout=5.0)
        assert status is not None
        async with asyncio.timeout(PATIENCE):
            while (leader := await cluster.leader()) is not last:
                if leader is not None:
                    await leader.ask(MOVE_LEADER, timeout=5.0, targetID=status.header.member_id)
        for member in cluster.all:
            await answered(member, b"led by it " + member.name.encode())
    finally:
        await cluster.close()
