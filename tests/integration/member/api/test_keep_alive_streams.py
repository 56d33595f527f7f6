"""Tests that keep-alive streams neither wait for each other nor for the log, and that their memory
is bounded."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.auth_enabled_member import AuthEnabledMember, auth_rpc
from harness.embedded_member import (
    async_test,
    read_stream_message,
    run_embedded_member,
    to_grpc_status,
    wait_for_stream_end,
)
from harness.grpc_client import KEEP_ALIVE_PATH, LEASE_GRANT, LEASE_LEASES, LEASE_REVOKE
from harness.inprocess_socket_cluster import run_three_member_cluster
from kvorum._common import errors
from kvorum._common.types import LeaseID
from kvorum._member.api.rpc import keep_alive
from kvorum._member.server.cluster.lease_forward import LeaseForwarder
from kvorum._member.server.consensus.apply_wait import ApplyWaiter
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime

STABLE_LEADER = {"heartbeat_interval": 100, "election_timeout": 1000}


async def send_renewals(stream: StreamCall, leases: Iterable[int]) -> None:
    for lease in leases:
        await stream.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())


async def read_ttls(stream: StreamCall, count: int) -> list[int]:
    return [
        (await read_stream_message(stream, pb.LeaseKeepAliveResponse)).TTL for _ in range(count)
    ]


def count_renewals(member: Member) -> int:
    return int(member.telemetry.lease.renewed.value)


@pytest.mark.slow
@pytest.mark.parametrize("stream_count", [1, 600])
@async_test
async def test_all_renewals_reach_distant_leader_before_first_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stream_count: int
) -> None:
    arrived, forward = asyncio.Event(), LeaseForwarder._forward_batch

    async def forward_and_delay_response(*args: Any) -> Any:
        ttls = await forward(*args)
        await arrived.wait()
        return ttls

    monkeypatch.setattr(LeaseForwarder, "_forward_batch", forward_and_delay_response)
    async with run_three_member_cluster(tmp_path, **STABLE_LEADER) as cluster:
        client = cluster.clients[cluster.follower_name()]
        await asyncio.gather(*(client.call(LEASE_GRANT, ID=n, TTL=n) for n in range(100, 700)))
        streams = [await client.open_stream(KEEP_ALIVE_PATH) for _ in range(stream_count)]
        leases = [range(100 + index, 700, stream_count) for index in range(stream_count)]
        await asyncio.gather(*map(send_renewals, streams, leases))
        await poll_until(lambda: count_renewals(cluster.members[cluster.leader_name()]) >= 600)
        arrived.set()
        for stream, ids in zip(streams, leases, strict=True):
            assert await read_ttls(stream, len(ids)) == list(ids)


@pytest.mark.slow
@async_test
async def test_renewals_with_auth_do_not_wait_for_entries_to_be_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_three_member_cluster(tmp_path, bcrypt_cost=4, **STABLE_LEADER) as cluster:
        client = cluster.clients["a"]
        auth = AuthEnabledMember(cluster.members["a"], client, client)
        await auth.add_user("root")
        await client.call(auth_rpc("UserGrantRole"), user="root", role="root")
        await auth.add_user("owner", (authpb.Permission.WRITE, b"mine", b""))
        for lease, key in ((60, b"mine"), (70, b"theirs")):
            await client.call(LEASE_GRANT, ID=lease, TTL=lease)
            await client.put(key, lease=lease)
        await client.call(auth_rpc("AuthEnable"))
        metadata = [("token", await auth.get_token("owner"))]
        await cluster.wait_for_same_applied_index()
        applied = asyncio.Event()
        monkeypatch.setattr(ApplyWaiter, "is_caught_up", lambda self: applied.is_set())
        monkeypatch.setattr(ApplyWaiter, "wait_for_index", lambda self, index: applied.wait())
        streams = [await c.open_stream(KEEP_ALIVE_PATH, metadata) for c in cluster.clients.values()]
        for stream in streams:
            await send_renewals(stream, [60, 70])
            assert await read_ttls(stream, 1) == [60]
        applied.set()
        for stream in streams:
            assert await wait_for_stream_end(stream) == to_grpc_status(errors.PermissionDenied)
        assert sum(map(count_renewals, cluster.members.values())) == 3


@async_test
async def test_flooded_stream_is_paused_and_does_not_block_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keep_alive, "MAX_QUEUED_RENEWALS", 100)
    async with run_embedded_member(tmp_path) as (member, client):
        for id in (7, 8):
            await client.call(LEASE_GRANT, ID=id, TTL=60)
        lease = member.server.state.lessor.get(LeaseID(7))
        assert lease is not None
        lease.is_ending = True
        flooded, other = [await client.open_stream(KEEP_ALIVE_PATH) for _ in range(2)]
        await send_renewals(flooded, [7, *[8] * 999])
        # The renewals behind the first one take effect, although their responses have to wait.
        await poll_until(lambda: count_renewals(member) >= 99)
        await send_renewals(other, [8, 9])
        assert await read_ttls(other, 2) == [60, 0]
        assert count_renewals(member) == 100
        await client.call(LEASE_REVOKE, ID=7)
        assert await read_ttls(flooded, 1000) == [0, *[60] * 999]


@pytest.mark.slow
@async_test
async def test_stream_is_not_read_while_its_client_does_not_read(tmp_path: Path) -> None:
    total = 100_000  # their responses exceed the client's window and the member's backlog
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=600)
        stream = await client.open_stream(KEEP_ALIVE_PATH)
        sender = asyncio.create_task(send_renewals(stream, [7] * total))
        previous = 0
        while not previous or previous != count_renewals(member):
            previous = count_renewals(member)
            await asyncio.sleep(0.2)
            await client.call(LEASE_LEASES)
        assert previous < total
        assert await read_ttls(stream, total) == [600] * total
        await sender
