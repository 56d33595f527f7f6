"""Tests for the Maintenance and Health services on a running member."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    read_stream_message,
    run_embedded_member,
    run_member_with_config,
    start_member_and_client,
    to_grpc_status,
    wait_for_stream_end,
)
from harness.grpc_client import (
    ALARM,
    COMPACT,
    DEFRAGMENT,
    HASH,
    PUT,
    RANGE,
    STATUS,
    RpcMethod,
)
from harness.grpc_streams import open_server_stream
from kvorum._common import errors, failpoint
from kvorum._common.errors import Code
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import healthpb
from kvorum.version import ETCD_VERSION

pytestmark = pytest.mark.realtime

HEALTH_CHECK = RpcMethod(
    "/grpc.health.v1.Health/Check", healthpb.HealthCheckRequest, healthpb.HealthCheckResponse
)
HEALTH_LIST = RpcMethod(
    "/grpc.health.v1.Health/List", healthpb.HealthListRequest, healthpb.HealthListResponse
)
HEALTH_WATCH_PATH = "/grpc.health.v1.Health/Watch"

HealthResponse = healthpb.HealthCheckResponse
ACTIVATE, DEACTIVATE = pb.AlarmRequest.ACTIVATE, pb.AlarmRequest.DEACTIVATE


# Status


@async_test
async def test_status_reports_member_state(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, quota_backend_bytes=100_000_000) as (member, client):
        await client.put(b"k", b"v")
        await member.server.state.backend.commit()
        response = await client.call(STATUS)
        server = member.server
        assert response.header.member_id == response.leader == server.id
        assert (response.version, response.storageVersion) == (ETCD_VERSION, "3.7.0")
        assert response.raftTerm == response.header.raft_term == 2
        assert (
            response.raftAppliedIndex == response.raftIndex == server.consensus.applier.index == 5
        )
        assert (response.dbSizeQuota, response.isLearner) == (100_000_000, False)
        assert 0 < response.dbSizeInUse <= response.dbSize == server.state.backend.size()
        assert list(response.errors) == []
        assert response.downgradeInfo == pb.DowngradeInfo()


@async_test
async def test_status_includes_large_writes_before_their_commit(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, backend_batch_interval=600) as (member, client):
        await client.put(b"k", bytes(1 << 20))
        response = await client.call(STATUS)
        assert member.server.state.backend.size() < 1 << 20 < response.dbSizeInUse
        assert response.dbSizeInUse <= response.dbSize


@async_test
async def test_status_reports_alarms_and_missing_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(ALARM, action=ACTIVATE, memberID=5, alarm=pb.NOSPACE)
        await client.call(ALARM, action=ACTIVATE, memberID=6, alarm=pb.CORRUPT)
        member.server.state.alarms.activate(7, 9)
        member.server.consensus.raft.stop()  # or its next step would set the leader again
        monkeypatch.setattr(member.server.consensus.raft, "leader", 0)
        assert list((await client.call(STATUS)).errors) == [
            "etcdserver: no leader",
            "memberID:5 alarm:NOSPACE ",
            "memberID:6 alarm:CORRUPT ",
            "memberID:7 alarm:9 ",
        ]


# Alarm


@async_test
async def test_alarms_are_activated_listed_and_deactivated(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):

        async def call_alarm(**fields: Any) -> list[tuple[int, int]]:
            response = await client.call(ALARM, **fields)
            assert response.header.revision == 1
            return [(alarm.memberID, alarm.alarm) for alarm in response.alarms]

        assert await call_alarm() == []
        assert await call_alarm(action=ACTIVATE, memberID=5, alarm=pb.NOSPACE) == [(5, pb.NOSPACE)]
        assert await client.expect_error(PUT, key=b"k") == to_grpc_status(errors.NoSpace)
        assert await call_alarm(action=ACTIVATE, memberID=5, alarm=pb.CORRUPT) == [(5, pb.CORRUPT)]
        assert await client.expect_error(PUT, key=b"k") == to_grpc_status(errors.Corrupt)
        assert await call_alarm() == [(5, pb.NOSPACE), (5, pb.CORRUPT)]
        assert await call_alarm(alarm=pb.CORRUPT) == [(5, pb.CORRUPT)]
        assert (await client.call(RANGE, key=b"k")).count == 0  # reads still work
        for alarm in (pb.CORRUPT, pb.NOSPACE):
            assert await call_alarm(action=DEACTIVATE, memberID=5, alarm=alarm) == [(5, alarm)]
        assert await client.put(b"k") == 2


# Defragment


@async_test
async def test_defragment_shrinks_file_while_serving_requests(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, backend_batch_interval=0.01) as (member, client):
        for _ in range(3):
            for number in range(40):
                await client.put(b"k%d" % number, bytes(100_000))
        revision = await client.put(b"last")
        await client.call(COMPACT, revision=revision, physical=True)
        before = await client.call(STATUS)
        failpoint.enable("defragBeforeRename", "1*sleep(50)")
        try:
            defrag_task = asyncio.ensure_future(client.call(DEFRAGMENT))
            served = 0
            gauge_values = set()
            while not defrag_task.done():
                await client.put(b"during")
                gauge_values.add(member.telemetry.disk.defragging.read())
                assert (await client.call(RANGE, key=b"k7")).kvs[0].value == bytes(100_000)
                served += 1
            assert await defrag_task == pb.DefragmentResponse()
        finally:
            failpoint.disable("defragBeforeRename")
        assert served
        assert 1 in gauge_values
        assert member.telemetry.disk.defragging.read() == 0
        after = await client.call(STATUS)
        assert after.dbSize < before.dbSize / 2
        assert after.dbSizeInUse <= after.dbSize
        kv = (await client.call(RANGE, key=b"during")).kvs[0]
        assert (kv.version, kv.mod_revision) == (served, revision + served)
        assert not member.server.failure.done()


@async_test
async def test_failed_defragmentation_returns_error_and_changes_nothing(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.put(b"k")
        failpoint.enable("defragOpenFileError", 'return("no room")')
        try:
            code, message = await client.expect_error(DEFRAGMENT)
        finally:
            failpoint.disable("defragOpenFileError")
        assert code is Code.UNKNOWN
        assert "no room" in message
        assert await client.put(b"k") == 3
        assert not member.server.failure.done()


# Hashes


@async_test
async def test_database_hash_changes_after_write(tmp_path: Path) -> None:
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (_, client):
        first = await client.call(HASH)
        assert first.header.revision == 1
        await client.put(b"k")
        second = await client.call(HASH)
        assert second.hash != first.hash
    async with run_member_with_config(config) as (_, client):
        assert await client.put(b"k") == 3


# Malformed requests


@pytest.mark.parametrize("path", ["/etcdserverpb.Auth/AuthDisable", "/etcdserverpb.Auth/RoleList"])
@async_test
async def test_malformed_body_is_rejected_for_request_without_fields(
    tmp_path: Path, path: str
) -> None:
    """The request contains field number 0, which protobuf does not allow. If the request reached
    the log, it would crash any etcd member of the cluster."""
    async with run_embedded_member(tmp_path) as (_, client):
        code, message = await client.expect_raw_error(path, b"\x00\x01")
        assert code is Code.INTERNAL
        assert message.startswith("grpc: error unmarshalling request: ")


# Health


async def watch_health(client: MemberClient, service: str = "") -> Any:
    request = healthpb.HealthCheckRequest(service=service).SerializeToString()
    return await open_server_stream(client, HEALTH_WATCH_PATH, request)


@async_test
async def test_health_is_reported_only_for_empty_service_name(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        assert (await client.call(HEALTH_CHECK)).status == HealthResponse.SERVING
        listed = await client.call(HEALTH_LIST)
        assert {name: s.status for name, s in listed.statuses.items()} == {
            "": HealthResponse.SERVING
        }
        assert await client.expect_error(HEALTH_CHECK, service="etcdserverpb.KV") == (
            Code.NOT_FOUND,
            "unknown service",
        )
        stream = await watch_health(client, "etcdserverpb.KV")
        assert (
            await read_stream_message(stream, HealthResponse)
        ).status == HealthResponse.SERVICE_UNKNOWN


@async_test
async def test_health_watchers_are_notified_only_of_changes(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        stream = await watch_health(client)
        assert (await read_stream_message(stream, HealthResponse)).status == HealthResponse.SERVING
        health = member._health
        for is_serving in (False, False, True):
            health.set_serving(is_serving)
        assert (
            await read_stream_message(stream, HealthResponse)
        ).status == HealthResponse.NOT_SERVING
        assert (await read_stream_message(stream, HealthResponse)).status == HealthResponse.SERVING
        stream.cancel()
        await client.call(HEALTH_CHECK)
        assert not health._watchers


@async_test
async def test_stopping_member_reports_not_serving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum._member.api.listeners.DRAIN_TIMEOUT_SECONDS", 0.1)
    config = make_member_config(tmp_path)
    member, client = await start_member_and_client(config)
    stream = await watch_health(client)
    assert (await read_stream_message(stream, HealthResponse)).status == HealthResponse.SERVING
    stop_task = asyncio.ensure_future(member.stop())
    assert (await read_stream_message(stream, HealthResponse)).status == HealthResponse.NOT_SERVING
    await stop_task
    assert (await wait_for_stream_end(stream))[0] is Code.UNAVAILABLE
    await client.close()
