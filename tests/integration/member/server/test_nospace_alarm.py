"""Tests for exceeding the backend quota, and for recovering from the NOSPACE alarm."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    run_embedded_member,
    run_member_with_config,
    to_grpc_status,
    txn_op,
)
from harness.grpc_client import (
    ALARM,
    COMPACT,
    DEFRAGMENT,
    DELETE_RANGE,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    RANGE,
    STATUS,
    TXN,
)
from kvorum._common import errors
from kvorum._common.types import ANONYMOUS
from kvorum._member.api.rpc.kv import KVService
from kvorum._member.api.rpc.lease import LeaseService
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.server import Server
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.realtime

QUOTA_BYTES = 8 * 1024 * 1024
LARGE_VALUE = bytes(200_000)
SMALL_QUOTA_SETTINGS = {"quota_backend_bytes": QUOTA_BYTES, "backend_batch_interval": 0.01}


async def fill_quota(client: MemberClient) -> int:
    """Put values until the quota is exceeded, and return the number of successful puts."""
    for number in range(1000):
        try:
            await client.put(b"k%d" % (number % 5), LARGE_VALUE)
        except RpcError as error:
            if errors.NoSpace.message not in str(error):
                raise
            return number
    raise AssertionError("the quota was never reached")


async def list_alarms(client: MemberClient) -> list[tuple[int, int]]:
    return [(a.memberID, a.alarm) for a in (await client.call(ALARM)).alarms]


@async_test
async def test_member_recovers_after_compact_defragment_and_disarm(tmp_path: Path) -> None:
    config = make_member_config(tmp_path, **SMALL_QUOTA_SETTINGS)
    async with run_member_with_config(config) as (member, client):
        member_id = member.server.id
        await client.call(LEASE_GRANT, ID=7, TTL=1000)
        await client.put(b"leased", lease=7)
        await fill_quota(client)
        assert await list_alarms(client) == [(member_id, pb.NOSPACE)]
        response = await client.call(STATUS)
        assert list(response.errors) == [f"memberID:{member_id} alarm:NOSPACE "]
        assert response.dbSizeQuota == QUOTA_BYTES
        await assert_writes_rejected(client)
        # Reads still work, and so do all requests that free space.
        assert (await client.call(RANGE, key=b"k0")).kvs[0].value == LARGE_VALUE
        assert (await client.call(TXN, success=[txn_op("range", key=b"k1")])).succeeded
        assert (await client.call(DELETE_RANGE, key=b"k0")).deleted == 1
        deleted = await client.call(TXN, success=[txn_op("delete_range", key=b"k1")])
        assert deleted.responses[0].response_delete_range.deleted == 1
        await client.call(LEASE_REVOKE, ID=7)
        revision = (await client.call(RANGE, key=b"leased")).header.revision
        await client.call(COMPACT, revision=revision, physical=True)
        # Compaction alone does not shrink the file, and the alarm never clears by itself.
        assert (await client.call(STATUS)).dbSize > QUOTA_BYTES - 1_000_000
        await assert_writes_rejected(client)
        await client.call(DEFRAGMENT)
        assert (await client.call(STATUS)).dbSize < QUOTA_BYTES / 2
        await assert_writes_rejected(client)
        disarmed = await client.call(
            ALARM, action=pb.AlarmRequest.DEACTIVATE, memberID=member_id, alarm=pb.NOSPACE
        )
        assert len(disarmed.alarms) == 1
        assert await client.put(b"again", LARGE_VALUE) == revision + 1
        assert await list_alarms(client) == []
    async with run_member_with_config(config) as (_, client):
        assert await client.put(b"again") == revision + 2


class AlarmRecordingCall:
    """A fake call that records whether the alarm was active when the call was rejected."""

    principal = ANONYMOUS

    def __init__(self, server: Server) -> None:
        self._server = server
        self.outcome: asyncio.Future[tuple[str, bool]] = server.loop.create_future()

    def fail(self, code: int, message: str) -> None:
        self.outcome.set_result((message, self._server.state.alarms.is_active(pb.NOSPACE)))


@pytest.mark.interpreted_only
@async_test
async def test_alarm_is_active_before_first_write_is_rejected(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        server = member.server
        server.state.quota.limit = 1
        server.state.quota.refresh_size()
        kv, lease = KVService(server), LeaseService(server)
        for handler, request in (
            (kv.put, from_message(pb.PutRequest(key=b"x"))),
            (kv.txn, from_message(pb.TxnRequest(success=[txn_op("put", key=b"x")]))),
            (lease.lease_grant, pb.LeaseGrantRequest(TTL=60)),
        ):
            first_call: Any = AlarmRecordingCall(server)
            handler(first_call, request, b"")
            assert await first_call.outcome == (errors.NoSpace.message, True)
            second_call: Any = AlarmRecordingCall(server)
            handler(second_call, request, b"")
            assert second_call.outcome.done(), "later calls must fail immediately"
            fields = {"memberID": server.id, "alarm": pb.NOSPACE}
            await client.call(ALARM, action=pb.AlarmRequest.DEACTIVATE, **fields)


async def assert_writes_rejected(client: MemberClient) -> None:
    for rpc, fields in (
        (PUT, {"key": b"x"}),
        (TXN, {"success": [txn_op("put", key=b"x")]}),
        (TXN, {"failure": [txn_op("txn", success=[txn_op("put", key=b"x")])]}),
        (LEASE_GRANT, {"TTL": 60}),
    ):
        assert await client.expect_error(rpc, **fields) == to_grpc_status(errors.NoSpace)


@async_test
async def test_disarmed_alarm_is_raised_again_while_over_quota(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, **SMALL_QUOTA_SETTINGS) as (member, client):
        member_id = member.server.id
        await fill_quota(client)
        for _ in range(2):
            await client.call(
                ALARM, action=pb.AlarmRequest.DEACTIVATE, memberID=member_id, alarm=pb.NOSPACE
            )
            assert await client.expect_error(PUT, key=b"x", value=LARGE_VALUE) == to_grpc_status(
                errors.NoSpace
            )
            assert await list_alarms(client) == [(member_id, pb.NOSPACE)]


@async_test
async def test_concurrent_writers_raise_alarm_once(tmp_path: Path) -> None:
    """Each writer continues until one of its puts is rejected."""
    async with run_embedded_member(tmp_path, **SMALL_QUOTA_SETTINGS) as (member, client):
        others = [client.new_connection() for _ in range(4)]
        put_counts = await asyncio.gather(*(fill_quota(other) for other in others * 4))
        for other in others:
            await other.close()
        assert await list_alarms(client) == [(member.server.id, pb.NOSPACE)]
        await assert_writes_rejected(client)
        response = await client.call(RANGE, key=b"k", range_end=b"l", keys_only=True)
        # A put that crosses the quota returns an error, but is still applied.
        assert (
            sum(put_counts)
            <= sum(kv.version for kv in response.kvs)
            <= sum(put_counts) + len(put_counts)
        )
