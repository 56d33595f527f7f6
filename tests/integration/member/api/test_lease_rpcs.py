"""Tests for the etcdserverpb.Lease service on a running member, using the real clock."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import (
    async_test,
    make_member_config,
    read_stream_message,
    run_embedded_member,
    run_member_with_config,
    to_grpc_status,
    wait_for_stream_end,
)
from harness.grpc_client import (
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_REVOKE,
    LEASE_TTL,
    PUT,
    RANGE,
    WATCH_PATH,
)
from harness.polling import HANG_SECONDS
from kvorum._common import errors, failpoint
from kvorum._common.errors import Code
from kvorum._common.types import LeaseID
from kvorum._member.config import parse_feature_gates
from kvorum._member.lease.lessor import Lessor, LessorLimits
from kvorum._member.server.consensus.awaitable_requests import propose_and_wait
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.realtime

FAST_ELECTION_SETTINGS = {"heartbeat_interval": 10, "election_timeout": 50}
"""Settings that lower the minimum lease TTL to one second."""


async def send_keep_alive(stream: StreamCall, lease: int) -> pb.LeaseKeepAliveResponse:
    await stream.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
    response = await read_stream_message(stream, pb.LeaseKeepAliveResponse)
    assert isinstance(response, pb.LeaseKeepAliveResponse)
    assert lease == response.ID
    return response


@async_test
async def test_lease_can_be_granted_listed_inspected_and_revoked(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        granted = await client.call(LEASE_GRANT, ID=7, TTL=100)
        assert (granted.ID, granted.TTL, granted.error) == (7, 100, "")
        # The requested TTL is raised to the minimum.
        assert (await client.call(LEASE_GRANT, ID=8, TTL=1)).TTL == 2
        for key in (b"b", b"a"):
            await client.put(key, lease=7)
        assert {lease.ID for lease in (await client.call(LEASE_LEASES)).leases} == {7, 8}
        ttl_response = await client.call(LEASE_TTL, ID=7, keys=True)
        assert (ttl_response.grantedTTL, list(ttl_response.keys)) == (100, [b"a", b"b"])
        assert 98 <= ttl_response.TTL <= 100
        assert list((await client.call(LEASE_TTL, ID=7)).keys) == []
        response = await client.call(LEASE_REVOKE, ID=7)
        assert response.header.revision == 4
        assert (await client.call(RANGE, key=b"\0", range_end=b"\0")).count == 0
        unknown = await client.call(LEASE_TTL, ID=7, keys=True)
        assert (unknown.TTL, unknown.grantedTTL) == (-1, 0)


@pytest.mark.parametrize(
    ("rpc", "fields", "error"),
    [
        (LEASE_GRANT, {"ID": 5, "TTL": 10}, errors.LeaseExist),
        (LEASE_GRANT, {"TTL": 9_000_000_001}, errors.LeaseTTLTooLarge),
        (LEASE_REVOKE, {"ID": 6}, errors.LeaseNotFound),
        (LEASE_REVOKE, {}, errors.LeaseNotFound),
        (PUT, {"key": b"k", "lease": 6}, errors.LeaseNotFound),
    ],
)
@async_test
async def test_invalid_lease_requests_are_rejected(
    tmp_path: Path, rpc: Any, fields: dict[str, Any], error: type[errors.EtcdError]
) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await client.call(LEASE_GRANT, ID=5, TTL=10)
        assert await client.expect_error(rpc, **fields) == to_grpc_status(error)


# Keep-alive


@async_test
async def test_stream_renews_many_leases_and_returns_zero_ttl_for_unknown_ids(
    tmp_path: Path,
) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        stream = await client.open_stream(KEEP_ALIVE_PATH)
        for number in range(1, 6):
            await client.call(LEASE_GRANT, ID=number, TTL=10 * number)
        ttls = [(await send_keep_alive(stream, number)).TTL for number in range(7)]
        assert ttls == [0, 10, 20, 30, 40, 50, 0]
        await stream.send(b"\xff")
        code, message = await wait_for_stream_end(stream)
        assert code is Code.INTERNAL
        assert message.startswith("grpc: failed to unmarshal the received message: ")


@async_test
async def test_any_number_of_renewals_can_wait_for_a_revocation(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=60)
        lease = member.server.state.lessor.get(LeaseID(7))
        assert lease is not None
        lease.is_ending = True
        streams = [await client.open_stream(KEEP_ALIVE_PATH) for _ in range(1100)]
        for stream in streams:
            await stream.send(pb.LeaseKeepAliveRequest(ID=7).SerializeToString())
        await client.call(LEASE_REVOKE, ID=7)
        for stream in streams:
            assert (await read_stream_message(stream, pb.LeaseKeepAliveResponse)).TTL == 0


@async_test
async def test_renewals_wait_until_lessor_is_primary(tmp_path: Path) -> None:
    """This test simulates a new leader, which cannot renew leases until it has applied all entries
    from the previous term."""
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=60)
        lessor = member.server.state.lessor
        lease = lessor.get(LeaseID(7))
        assert lease is not None
        early_stream, late_stream = [await client.open_stream(KEEP_ALIVE_PATH) for _ in range(2)]
        lease.expiry = 0.0
        lessor._expiries.reset()  # prevents the lease from being revoked
        await early_stream.send(pb.LeaseKeepAliveRequest(ID=7).SerializeToString())
        await client.call(LEASE_LEASES)  # by now the renewal has arrived
        lessor.demote()
        await late_stream.send(pb.LeaseKeepAliveRequest(ID=7).SerializeToString())
        assert await client.expect_error(LEASE_TTL, ID=7) == to_grpc_status(errors.LeaderChanged)
        assert [x.ID for x in (await client.call(LEASE_LEASES)).leases] == [7]
        lessor.promote(member.server.loop.time(), 1.0)
        for stream in (early_stream, late_stream):
            assert (await read_stream_message(stream, pb.LeaseKeepAliveResponse)).TTL == 60


@async_test
async def test_keep_alive_responses_preserve_request_order(tmp_path: Path) -> None:
    """Responses stay in order even if a renewal blocks and the client has half-closed the
    stream."""
    async with run_embedded_member(tmp_path) as (member, client):
        for lease in (7, 8):
            await client.call(LEASE_GRANT, ID=lease, TTL=60)
        expired = member.server.state.lessor.get(LeaseID(7))
        assert expired is not None
        expired.expiry = 0.0
        stream = await client.open_stream(KEEP_ALIVE_PATH)
        for lease in (7, 8, 9):
            await stream.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
        await stream.close_send()
        await client.call(LEASE_REVOKE, ID=7)
        responses = [await read_stream_message(stream, pb.LeaseKeepAliveResponse) for _ in range(3)]
        assert [(x.ID, x.TTL) for x in responses] == [(7, 0), (8, 60), (9, 0)]
        assert await wait_for_stream_end(stream) == (errors.Code.OK, "")


# Expiry


@async_test
async def test_expiry_deletes_all_keys_of_a_lease_in_one_revision(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, **FAST_ELECTION_SETTINGS) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=1)
        for number in range(20):
            await client.put(b"k%02d" % number, lease=7)
        await client.put(b"other")
        stream = await client.open_stream(WATCH_PATH)
        create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0", prev_kv=True)
        await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
        assert (await read_stream_message(stream, pb.WatchResponse)).created
        response = await read_stream_message(stream, pb.WatchResponse)
        assert [event.kv.key for event in response.events] == [b"k%02d" % i for i in range(20)]
        assert {event.kv.mod_revision for event in response.events} == {23}
        assert {event.prev_kv.lease for event in response.events} == {7}
        remaining = await client.call(RANGE, key=b"\0", range_end=b"\0")
        assert [kv.key for kv in remaining.kvs] == [b"other"]
        assert member.telemetry.lease.expired.read() == 1


@async_test
@pytest.mark.interpreted_only
async def test_checkpoints_preserve_remaining_ttl_across_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the LeaseCheckpoint feature gate, the remaining TTL is persisted periodically.

    A renewal must reset the persisted TTL through the Raft log before the member responds.
    """
    limits = LessorLimits(min_ttl=1, checkpoint_interval=0.2)
    original_init = Lessor.__init__

    def init_with_short_limits(self: Lessor, *args: Any, **kwargs: Any) -> None:
        original_init(self, *args, **{**kwargs, "limits": limits})

    monkeypatch.setattr(Lessor, "__init__", init_with_short_limits)
    config = make_member_config(
        tmp_path,
        feature_gates=parse_feature_gates("LeaseCheckpoint=true"),
        **FAST_ELECTION_SETTINGS,
    )
    async with run_member_with_config(config) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=500)
        lease = member.server.state.lessor.get(LeaseID(7))
        assert lease is not None
        written = asyncio.Event()
        lessor = member.server.state.lessor
        checkpoint = lessor.checkpoint

        def checkpoint_and_notify(*args: Any) -> None:
            checkpoint(*args)
            written.set()

        monkeypatch.setattr(lessor, "checkpoint", checkpoint_and_notify)
        lease.expiry -= 400
        async with asyncio.timeout(HANG_SECONDS):
            await written.wait()
        assert 98 <= lease.remaining <= 100
    async with run_member_with_config(config) as (member, client):
        assert 98 <= (await client.call(LEASE_TTL, ID=7)).TTL <= 101
        before = member.server.consensus.applier.index
        stream = await client.open_stream(KEEP_ALIVE_PATH)
        assert (await send_keep_alive(stream, 7)).TTL == 500
        assert member.server.consensus.applier.index > before  # the renewal went through the log
        assert (await client.call(LEASE_TTL, ID=7)).TTL >= 498
        before = member.server.consensus.applier.index
        assert (await send_keep_alive(stream, 7)).TTL == 500
        lease = member.server.state.lessor.get(LeaseID(7))
        assert lease is not None
        assert lease.remaining == 0


@async_test
async def test_renewal_outlasts_old_checkpoint_without_feature_gate(tmp_path: Path) -> None:
    """The renewal must also last if the member restarts, or another one becomes the leader."""
    config = make_member_config(tmp_path, **FAST_ELECTION_SETTINGS)
    async with run_member_with_config(config) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=600)
        request = pb.LeaseCheckpointRequest(checkpoints=[{"ID": 7, "remaining_TTL": 30}])
        await propose_and_wait(member.server.consensus.proposer, "lease_checkpoint", request)
        assert (await send_keep_alive(await client.open_stream(KEEP_ALIVE_PATH), 7)).TTL == 600
        assert (await client.call(LEASE_TTL, ID=7)).TTL > 500
    async with run_member_with_config(config) as (_, client):
        assert (await client.call(LEASE_TTL, ID=7)).TTL > 500


@async_test
async def test_renewal_without_checkpoint_writes_nothing(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, **FAST_ELECTION_SETTINGS) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=500)
        before = member.server.consensus.applier.index
        await send_keep_alive(await client.open_stream(KEEP_ALIVE_PATH), 7)
        assert member.server.consensus.applier.index == before


@async_test
async def test_renewal_fails_if_lease_is_revoked_while_it_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_embedded_member(tmp_path, **FAST_ELECTION_SETTINGS) as (_, client):

        async def revoke_at_failpoint(name: str) -> None:
            if name == "beforeCheckpointInLeaseRenew":
                await client.call(LEASE_REVOKE, ID=7)

        await client.call(LEASE_GRANT, ID=7, TTL=500)
        stream = await client.open_stream(KEEP_ALIVE_PATH)
        monkeypatch.setattr(failpoint, "hit_async", revoke_at_failpoint)
        failpoint.enable("beforeCheckpointInLeaseRenew", "sleep(0)")
        try:
            assert (await send_keep_alive(stream, 7)).TTL == 0
        finally:
            failpoint.disable("beforeCheckpointInLeaseRenew")
