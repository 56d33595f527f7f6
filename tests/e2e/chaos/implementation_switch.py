"""Switches members between etcd and Kvorum, either in place or by removing and re-adding them."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

from harness.grpc_client import MEMBER_ADD, MEMBER_REMOVE, MOVE_LEADER, STATUS, RpcMethod
from tests.e2e.chaos.chaos_cluster import POLL_INTERVAL_SECONDS, ChaosCluster, build_member_flags
from tests.e2e.chaos.chaos_member import ChaosMember

_MAX_ATTEMPTS = 30


async def restart_with_binary(cluster: ChaosCluster, member: ChaosMember, binary: Path) -> None:
    """Restart a member with a different binary, keeping its data directory."""
    await asyncio.to_thread(member.stop)
    set_member_binary(cluster, member, binary)
    member.spawn()
    await wait_until_caught_up(cluster, member)


async def replace_member(cluster: ChaosCluster, member: ChaosMember, binary: Path) -> None:
    """Remove a member, and add a new one at the same address. The new member runs ``binary`` and
    starts with no data."""
    other = next(peer for peer in cluster.serving_members if peer is not member)
    await call_until_success(other, MEMBER_REMOVE, ID=cluster.member_ids[member.name])
    await asyncio.to_thread(member.wait_exit)
    shutil.rmtree(member.data_dir)
    await call_until_success(other, MEMBER_ADD, peerURLs=[member.peer_url])
    set_member_binary(cluster, member, binary)
    member.flags.append("--initial-cluster-state=existing")
    member.spawn()
    await wait_until_caught_up(cluster, member)


def set_member_binary(cluster: ChaosCluster, member: ChaosMember, binary: Path) -> None:
    member.binary = binary
    member.flags = build_member_flags(binary, cluster.settings)


async def call_until_success(member: ChaosMember, rpc: RpcMethod, **fields: Any) -> Any:
    """Retry a call until it succeeds. Calls can fail during an election or just after a member has
    started."""
    for _ in range(_MAX_ATTEMPTS):
        reply = await member.try_call(rpc, timeout=5.0, **fields)
        if reply is not None:
            return reply
        await asyncio.sleep(0.3)
    raise AssertionError(f"{rpc.path} failed {_MAX_ATTEMPTS} times on {member.name}")


async def wait_until_caught_up(
    cluster: ChaosCluster, member: ChaosMember, seconds: float = 30.0
) -> None:
    """Wait until a newly started member has a leader and has reached the cluster's revision."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    revision = await cluster.fetch_revision()
    while True:
        cluster.assert_no_unexpected_exit()
        reply = await member.try_call(STATUS)
        if reply is not None:
            cluster.member_ids[member.name] = reply.header.member_id
            if reply.leader and reply.header.revision >= revision:
                return
        if loop.time() > deadline:
            raise AssertionError(f"{member.name} did not catch up:\n{member.log_tail(30)}")
        await asyncio.sleep(POLL_INTERVAL_SECONDS)


async def transfer_leadership(cluster: ChaosCluster, transferee: ChaosMember) -> None:
    """Make ``transferee`` the leader."""
    await wait_until_caught_up(cluster, transferee)  # the transferee may still be starting
    for _ in range(_MAX_ATTEMPTS):
        await cluster.wait_for_leader(20.0)
        leader = await cluster.find_leader()
        if leader is transferee:
            return
        if leader is not None:
            await leader.try_call(
                MOVE_LEADER, timeout=5.0, targetID=cluster.member_ids[transferee.name]
            )
    raise AssertionError(
        f"{transferee.name} did not become leader: {await cluster.describe_members()}"
    )
