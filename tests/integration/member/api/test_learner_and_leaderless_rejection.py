"""Tests for requests that are rejected because the member is a learner or has no leader.

The tests put the member into these states directly, because a single-member cluster never reaches
them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from harness.embedded_member import (
    MemberClient,
    async_test,
    read_stream_message,
    run_embedded_member,
    to_grpc_status,
    wait_for_stream_end,
)
from harness.grpc_client import MEMBER_LIST, PUT, RANGE, STATUS
from harness.grpc_streams import open_server_stream
from harness.polling import HANG_SECONDS
from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._common.types import UNAUTHENTICATED_PRINCIPAL, MemberID
from kvorum._member.api.method_table import METHODS
from kvorum._member.api.rpc.auth_interceptor import AuthInterceptor
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime

WATCH_PATH = "/etcdserverpb.Watch/Watch"
KEEP_ALIVE_PATH = "/etcdserverpb.Lease/LeaseKeepAlive"
REQUIRE_LEADER = (("hasleader", "true"),)
WATCH_CREATE_REQUEST = pb.WatchRequest(
    create_request=pb.WatchCreateRequest(key=b"k")
).SerializeToString()


def notify_interceptors(member: Member) -> None:
    for listener in member.server.events.leader_listeners:
        listener()


def set_learner(member: Member, learner: bool) -> None:
    server = member.server
    members = server.state.cluster.members
    members[server.id] = members[server.id]._replace(is_learner=learner)
    notify_interceptors(member)


def set_leader(member: Member, leader: int) -> None:
    raft = member.server.consensus.raft
    raft._stopped = not leader  # or its next step would set the leader again
    raft.leader = MemberID(leader)
    notify_interceptors(member)


@async_test
async def test_learner_serves_only_requests_that_need_no_consensus(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.put(b"k", b"v")
        set_learner(member, True)
        not_supported = to_grpc_status(errors.NotSupportedForLearner)
        assert await client.expect_error(PUT, key=b"k") == not_supported
        assert await client.expect_error(RANGE, key=b"k") == not_supported
        assert await client.expect_error(MEMBER_LIST) == not_supported
        assert (await client.call(STATUS)).isLearner
        response = await client.call(RANGE, key=b"k", serializable=True)
        assert response.kvs[0].value == b"v"
        assert (await client.expect_raw_error(RANGE.path, b"\xff"))[0] is Code.INTERNAL
        for path in (WATCH_PATH, KEEP_ALIVE_PATH):
            stream = await client.open_stream(path)
            assert await wait_for_stream_end(stream) == not_supported
        snapshot = await open_server_stream(client, "/etcdserverpb.Maintenance/Snapshot", b"")
        assert await wait_for_stream_end(snapshot) == (Code.OK, "")
        set_learner(member, False)  # simulates promotion
        await client.put(b"k", b"w")
        assert (await client.call(RANGE, key=b"k")).kvs[0].value == b"w"


async def range_requiring_leader(client: MemberClient) -> tuple[Code, str]:
    """Send a Range request that requires a leader and return its status."""
    request = pb.RangeRequest(key=b"k", serializable=True).SerializeToString()
    try:
        await client.unary(RANGE.path, request, timeout=HANG_SECONDS, metadata=REQUIRE_LEADER)
    except RpcError as error:
        return Code(error.code), error.message
    return Code.OK, ""


@async_test
async def test_require_leader_calls_fail_without_leader(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        assert await range_requiring_leader(client) == (Code.OK, "")
        set_leader(member, 0)
        assert await range_requiring_leader(client) == to_grpc_status(errors.NoLeader)
        await client.call(RANGE, key=b"k", serializable=True)  # does not require a leader
        stream = await client.open_stream(WATCH_PATH, metadata=REQUIRE_LEADER)
        assert await wait_for_stream_end(stream) == to_grpc_status(errors.NoLeader)
        set_learner(member, True)
        with pytest.raises(RpcError, match=errors.NotSupportedForLearner.message):
            await client.call(PUT, key=b"k")
        set_learner(member, False)
        set_leader(member, member.server.id)
        assert await range_requiring_leader(client) == (Code.OK, "")


@async_test
async def test_require_leader_streams_close_after_prolonged_leader_loss(
    tmp_path: Path,
) -> None:
    async with run_embedded_member(tmp_path, heartbeat_interval=10, election_timeout=50) as (
        member,
        client,
    ):
        streams = {}
        for name, metadata in (("require leader", REQUIRE_LEADER), ("default", ())):
            streams[name] = stream = await client.open_stream(WATCH_PATH, metadata=metadata)
            await stream.send(WATCH_CREATE_REQUEST)
            assert (await read_stream_message(stream, pb.WatchResponse)).created
        assert len(member.server.state.hub.streams) == 2
        # With its next tick, the member would notice that it is still the leader.
        tasks = member.server.tasks
        tasks._jobs = [job for job in tasks._jobs if job.callback.__name__ == "_check_leader"]
        set_leader(member, 0)
        assert await wait_for_stream_end(streams["require leader"]) == to_grpc_status(
            errors.NoLeader
        )
        assert len(member.server.state.hub.streams) == 1
        set_leader(member, member.server.id)
        await client.put(b"k")
        assert len((await read_stream_message(streams["default"], pb.WatchResponse)).events) == 1
        streams["default"].cancel()


@pytest.mark.interpreted_only
@async_test
async def test_handler_is_skipped_if_call_ends_during_authentication(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call's state is freed when the call ends. If the handler ran after that, any state that it
    created would never be freed."""
    handled: list[Any] = []
    waiting: list[Any] = []
    async with run_embedded_member(tmp_path) as (member, _):
        server = member.server

        def spawn(call: Any, work: Any) -> Any:
            waiting.append(server.tasks.spawn(work))
            return waiting[-1]

        monkeypatch.setattr(server.tasks, "spawn_request_handler", spawn)
        interceptor = AuthInterceptor(server)
        monkeypatch.setattr(
            server.authn.authenticator, "identify_caller", lambda call: UNAUTHENTICATED_PRINCIPAL
        )
        put = interceptor.wrap_handler(METHODS[PUT.path], lambda *call: handled.append(call))
        for has_ended in (True, False):
            call = Mock(done=False, principal=None)
            put(call, b"")
            call.done = has_ended
            await waiting.pop()
            assert len(handled) == (0 if has_ended else 1)
