"""etcdserverpb.Lease on a member as a whole, with real time."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvorum.common import errors, failpoint
from kvorum.common.config import parse_gates
from kvorum.common.errors import Code
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import LeaseID
from kvorum.member.lease.lessor import Lessor, LessorLimits
from tests.harness.embedded import config_of, ending, member_on, read, serving, status, story
from tests.harness.rpc import (
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_REVOKE,
    LEASE_TTL,
    PUT,
    RANGE,
    WATCH_PATH,
)

FAST = {"heartbeat_interval": 10, "election_timeout": 50}
"""With these the shortest lease has one second."""


async def keep_alive(stream: StreamCall, lease: int) -> pb.LeaseKeepAliveResponse:
    await stream.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
    answer = await read(stream, pb.LeaseKeepAliveResponse)
    assert isinstance(answer, pb.LeaseKeepAliveResponse)
    assert lease == answer.ID
    return answer


@story
async def test_granted_listed_looked_at_and_revoked(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        granted = await client.call(LEASE_GRANT, ID=7, TTL=100)
        assert (granted.ID, granted.TTL, granted.error) == (7, 100, "")
        assert (await client.call(LEASE_GRANT, ID=8, TTL=1)).TTL == 2  # the shortest
        for key in (b"b", b"a"):
            await client.put(key, lease=7)
        assert {lease.ID for lease in (await client.call(LEASE_LEASES)).leases} == {7, 8}
        found = await client.call(LEASE_TTL, ID=7, keys=True)
        assert (found.grantedTTL, list(found.keys)) == (100, [b"a", b"b"])
        assert 98 <= found.TTL <= 100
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
@story
async def test_refusals(
    tmp_path: Path, rpc: Any, fields: dict[str, Any], error: type[errors.EtcdError]
) -> None:
    async with serving(tmp_path) as (_, client):
        await client.call(LEASE_GRANT, ID=5, TTL=10)
        assert await client.error(rpc, **fields) == status(error)


# Keeping alive


@story
async def test_one_stream_keeps_many_leases_and_answers_for_unknown_ones(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        stream = await client.stream(KEEP_ALIVE_PATH)
        for number in range(1, 6):
            await client.call(LEASE_GRANT, ID=number, TTL=10 * number)
        ttls = [(await keep_alive(stream, number)).TTL for number in range(7)]
        assert ttls == [0, 10, 20, 30, 40, 50, 0]
        await stream.send(b"\xff")
        code, text = await ending(stream)
        assert code is Code.INTERNAL
        assert text.startswith("grpc: failed to unmarshal the received message: ")


@story
@pytest.mark.interpreted_only
async def test_more_renewals_of_an_expired_lease_than_may_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The surplus is refused, each with its stream; the member does not mind."""
    async with serving(tmp_path) as (member, client):
        lessor = member.server.state.lessor
        monkeypatch.setattr(lessor, "limits", LessorLimits(waiters=3))
        monkeypatch.setattr(lessor, "take_expired", lambda now, limit: [])  # the revocation is late
        await client.call(LEASE_GRANT, ID=7, TTL=60)
        lease = lessor.get(LeaseID(7))
        assert lease is not None
        lease.expiry = 0.0
        streams = [await client.stream(KEEP_ALIVE_PATH) for _ in range(4)]
        request = pb.LeaseKeepAliveRequest(ID=7).SerializeToString()
        for stream in streams:
            await stream.send(request)
        assert await ending(streams[3]) == status(errors.RequestTooManyRequests)
        await client.call(LEASE_REVOKE, ID=7)
        for stream in streams[:3]:
            assert (await read(stream, pb.LeaseKeepAliveResponse)).TTL == 0
        assert not member.server.failure.done()


@story
async def test_who_is_not_primary_yet_renews_when_it_is(tmp_path: Path) -> None:
    """As a new leader, which first has to apply all of the former term."""
    async with serving(tmp_path) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=60)
        lessor = member.server.state.lessor
        lease = lessor.get(LeaseID(7))
        assert lease is not None
        waiting, asking = [await client.stream(KEEP_ALIVE_PATH) for _ in range(2)]
        lease.expiry = 0.0
        lessor._expiries.reset()  # nobody will revoke it
        await waiting.send(pb.LeaseKeepAliveRequest(ID=7).SerializeToString())
        await client.call(LEASE_LEASES)  # by now the renewal has arrived
        lessor.demote()
        await asking.send(pb.LeaseKeepAliveRequest(ID=7).SerializeToString())
        assert await client.error(LEASE_TTL, ID=7) == status(errors.LeaderChanged)
        assert [x.ID for x in (await client.call(LEASE_LEASES)).leases] == [7]
        lessor.promote(member.server.loop.time(), 1.0)
        for stream in (waiting, asking):
            assert (await read(stream, pb.LeaseKeepAliveResponse)).TTL == 60


@story
async def test_renewals_of_one_stream_are_answered_in_order(tmp_path: Path) -> None:
    """Also if one has to wait, and although the client has no more to say."""
    async with serving(tmp_path) as (member, client):
        for lease in (7, 8):
            await client.call(LEASE_GRANT, ID=lease, TTL=60)
        late = member.server.state.lessor.get(LeaseID(7))
        assert late is not None
        late.expiry = 0.0
        stream = await client.stream(KEEP_ALIVE_PATH)
        for lease in (7, 8, 9):
            await stream.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
        await stream.end()
        await client.call(LEASE_REVOKE, ID=7)
        answers = [await read(stream, pb.LeaseKeepAliveResponse) for _ in range(3)]
        assert [(x.ID, x.TTL) for x in answers] == [(7, 0), (8, 60), (9, 0)]
        assert await ending(stream) == (errors.Code.OK, "")


# Expiry


@story
async def test_expiry_deletes_all_keys_of_a_lease_in_one_revision(tmp_path: Path) -> None:
    async with serving(tmp_path, **FAST) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=1)
        for number in range(20):
            await client.put(b"k%02d" % number, lease=7)
        await client.put(b"other")
        stream = await client.stream(WATCH_PATH)
        create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0", prev_kv=True)
        await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
        assert (await read(stream, pb.WatchResponse)).created
        response = await read(stream, pb.WatchResponse)
        assert [event.kv.key for event in response.events] == [b"k%02d" % i for i in range(20)]
        assert {event.kv.mod_revision for event in response.events} == {23}
        assert {event.prev_kv.lease for event in response.events} == {7}
        left = await client.call(RANGE, key=b"\0", range_end=b"\0")
        assert [kv.key for kv in left.kvs] == [b"other"]
        assert member.telemetry.lease.expired.read() == 1


@story
@pytest.mark.interpreted_only
async def test_with_checkpoints_the_time_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gate LeaseCheckpoint: what is left is written down now and then; and a renewal is
    answered only when the log says that the whole time is there again."""
    limits = LessorLimits(min_ttl=1, checkpoint_interval=0.2)
    make = Lessor.__init__

    def quick(self: Lessor, *args: Any, **kwargs: Any) -> None:
        make(self, *args, **{**kwargs, "limits": limits})

    monkeypatch.setattr(Lessor, "__init__", quick)
    config = config_of(tmp_path, feature_gates=parse_gates("LeaseCheckpoint=true"), **FAST)
    async with member_on(config) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=500)
        lease = member.server.state.lessor.get(LeaseID(7))
        assert lease is not None
        written = asyncio.Event()
        lessor = member.server.state.lessor
        checkpoint = lessor.checkpoint

        def noticed(*args: Any) -> None:
            checkpoint(*args)
            written.set()

        monkeypatch.setattr(lessor, "checkpoint", noticed)
        lease.expiry -= 400
        async with asyncio.timeout(10):
            await written.wait()
        assert 98 <= lease.remaining <= 100
    async with member_on(config) as (member, client):
        assert 98 <= (await client.call(LEASE_TTL, ID=7)).TTL <= 101
        before = member.server.consensus.applier.index
        stream = await client.stream(KEEP_ALIVE_PATH)
        assert (await keep_alive(stream, 7)).TTL == 500
        assert member.server.consensus.applier.index > before  # through the log
        assert (await client.call(LEASE_TTL, ID=7)).TTL >= 498
        before = member.server.consensus.applier.index
        assert (await keep_alive(stream, 7)).TTL == 500
        lease = member.server.state.lessor.get(LeaseID(7))
        assert lease is not None
        assert lease.remaining == 0


@story
async def test_without_the_gate_nothing_is_written_down(tmp_path: Path) -> None:
    async with serving(tmp_path, **FAST) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=500)
        before = member.server.consensus.applier.index
        failpoint.enable("beforeCheckpointInLeaseRenew", "sleep(0)")
        try:
            stream = await client.stream(KEEP_ALIVE_PATH)
            await keep_alive(stream, 7)
            assert failpoint.status("beforeCheckpointInLeaseRenew")[1] == 0
        finally:
            failpoint.disable("beforeCheckpointInLeaseRenew")
        assert member.server.consensus.applier.index == before
