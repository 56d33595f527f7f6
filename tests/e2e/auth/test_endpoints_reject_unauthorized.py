"""Calls every gRPC method and HTTP path without a token, with an invalid token, and with an
unauthorized user's token. These calls must not read, change or reveal any data.

The list of methods comes from the server, so new methods cannot be overlooked.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Final

import pytest

from harness.auth_enabled_member import AuthEnabledMember, run_member_with_auth
from harness.embedded_member import MemberClient, async_test, read_stream_message
from harness.grpc_client import LEASE_GRANT, PUT
from harness.polling import HANG_SECONDS
from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._member.api.http.service import HttpService
from kvorum._member.api.method_table import METHODS, MethodAccessLevel, StreamingKind
from kvorum._wire.http2.core import RpcError
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse
from kvorum._wire.pb import authpb, healthpb, insightpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import v3electionpb as electionpb
from kvorum._wire.pb import v3lockpb as lockpb

pytestmark = pytest.mark.realtime

SECRET_KEY: Final = b"secret"
LEASE_ID: Final = 0x5EC2E7
_ALL_KEYS: Final = {"key": b"\0", "range_end": b"\0"}
_READ_OP: Final = pb.RequestOp(request_range=pb.RangeRequest(key=SECRET_KEY))
_LEADER_KEY: Final = electionpb.LeaderKey(name=SECRET_KEY, key=SECRET_KEY, rev=3, lease=LEASE_ID)
_NESTED_READ_OP: Final = pb.RequestOp(request_txn=pb.TxnRequest(failure=[_READ_OP]))

FORBIDDEN_REQUESTS: Final[dict[str, Any]] = {
    "KV/Range": pb.RangeRequest(**_ALL_KEYS, serializable=True),
    "KV/RangeStream": pb.RangeRequest(**_ALL_KEYS),
    "KV/Put": pb.PutRequest(key=SECRET_KEY, prev_kv=True),
    "KV/DeleteRange": pb.DeleteRangeRequest(**_ALL_KEYS),
    "KV/Txn": pb.TxnRequest(success=[_NESTED_READ_OP]),
    "KV/Compact": pb.CompactionRequest(revision=2),
    "Watch/Watch": pb.WatchRequest(
        create_request=pb.WatchCreateRequest(**_ALL_KEYS, start_revision=1)
    ),
    "Lease/LeaseGrant": None,  # allowed for every user
    "Lease/LeaseRevoke": pb.LeaseRevokeRequest(ID=LEASE_ID),
    "Lease/LeaseKeepAlive": pb.LeaseKeepAliveRequest(ID=LEASE_ID),
    "Lease/LeaseTimeToLive": pb.LeaseTimeToLiveRequest(ID=LEASE_ID, keys=True),
    "Lease/LeaseLeases": pb.LeaseLeasesRequest(),
    "Cluster/MemberAdd": pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True),
    "Cluster/MemberRemove": pb.MemberRemoveRequest(ID=1),
    "Cluster/MemberUpdate": pb.MemberUpdateRequest(ID=1, peerURLs=["http://127.0.0.1:1"]),
    "Cluster/MemberList": None,
    "Cluster/MemberPromote": pb.MemberPromoteRequest(ID=1),
    "Maintenance/Alarm": pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE),
    "Maintenance/Status": None,
    "Maintenance/Defragment": pb.DefragmentRequest(),
    "Maintenance/Hash": pb.HashRequest(),
    "Maintenance/HashKV": pb.HashKVRequest(),
    "Maintenance/Snapshot": pb.SnapshotRequest(),
    "Maintenance/MoveLeader": pb.MoveLeaderRequest(targetID=1),
    "Maintenance/Downgrade": pb.DowngradeRequest(version="3.6"),
    "Auth/AuthEnable": pb.AuthEnableRequest(),
    "Auth/AuthDisable": pb.AuthDisableRequest(),
    "Auth/AuthStatus": None,
    "Auth/Authenticate": pb.AuthenticateRequest(name="root", password="wrong"),
    "Auth/UserAdd": pb.AuthUserAddRequest(name="eve", password="x"),
    "Auth/UserGet": pb.AuthUserGetRequest(name="root"),
    "Auth/UserList": pb.AuthUserListRequest(),
    "Auth/UserDelete": pb.AuthUserDeleteRequest(name="one"),
    "Auth/UserChangePassword": pb.AuthUserChangePasswordRequest(name="root", password="x"),
    "Auth/UserGrantRole": pb.AuthUserGrantRoleRequest(user="one", role="root"),
    "Auth/UserRevokeRole": pb.AuthUserRevokeRoleRequest(name="one", role="one"),
    "Auth/RoleAdd": pb.AuthRoleAddRequest(name="eve"),
    "Auth/RoleGet": pb.AuthRoleGetRequest(role="prefix"),
    "Auth/RoleList": pb.AuthRoleListRequest(),
    "Auth/RoleDelete": pb.AuthRoleDeleteRequest(role="one"),
    "Auth/RoleGrantPermission": pb.AuthRoleGrantPermissionRequest(
        name="one", perm=authpb.Permission(key=SECRET_KEY)
    ),
    "Auth/RoleRevokePermission": pb.AuthRoleRevokePermissionRequest(role="one", key=b"k"),
    "Lock/Lock": lockpb.LockRequest(name=SECRET_KEY, lease=LEASE_ID),
    "Lock/Unlock": lockpb.UnlockRequest(key=SECRET_KEY),
    "Election/Campaign": electionpb.CampaignRequest(name=SECRET_KEY, lease=LEASE_ID),
    "Election/Proclaim": electionpb.ProclaimRequest(leader=_LEADER_KEY),
    "Election/Leader": electionpb.LeaderRequest(name=SECRET_KEY),
    "Election/Observe": electionpb.LeaderRequest(name=SECRET_KEY),
    "Election/Resign": electionpb.ResignRequest(leader=_LEADER_KEY),
    "Insight/Members": None,
    "Insight/Diagnose": None,
    "Insight/Events": None,
    "Insight/Tree": insightpb.TreeRequest(),
    "Insight/Versions": insightpb.VersionsRequest(key=SECRET_KEY),
    "Insight/Writers": insightpb.WritersRequest(revisions=[2]),
    "Insight/Held": insightpb.HeldRequest(),
    "Insight/Queues": insightpb.QueuesRequest(),
    "Insight/QueueItems": insightpb.QueueItemsRequest(prefix=SECRET_KEY, arguments=True),
    "Insight/Backups": insightpb.BackupsRequest(),
    "Insight/Rights": insightpb.RightsRequest(prefix=SECRET_KEY),
    "Insight/Traffic": insightpb.TrafficRequest(),
    "Insight/Space": insightpb.SpaceRequest(),
    "Insight/Visit": insightpb.VisitRequest(name="root", password="wrong"),
    "Health/Check": None,
    "Health/List": None,
    "Health/Watch": None,
}
"""Maps each short method name to a request that must be rejected if the caller is unauthorized.
Methods that any user can call map to None, and the requests for those methods are in
`UNPRIVILEGED_REQUESTS`."""

UNPRIVILEGED_REQUESTS: Final[dict[str, Any]] = {
    "Lease/LeaseGrant": pb.LeaseGrantRequest(TTL=60),
    "Cluster/MemberList": pb.MemberListRequest(),
    "Maintenance/Status": pb.StatusRequest(),
    "Auth/AuthStatus": pb.AuthStatusRequest(),
    "Insight/Members": insightpb.MembersRequest(),
    "Insight/Diagnose": insightpb.DiagnoseRequest(),
    "Insight/Events": insightpb.EventsRequest(),
    "Health/Check": healthpb.HealthCheckRequest(),
    "Health/List": healthpb.HealthListRequest(),
    "Health/Watch": healthpb.HealthCheckRequest(),
}
PUBLIC_METHODS: Final = {"Auth/AuthStatus", "Health/Check", "Health/List", "Health/Watch"}

LOGIN_METHODS: Final = {"Auth/Authenticate", "Insight/Visit"}

AUTH_ERROR_CODES: Final = {Code.INVALID_ARGUMENT, Code.UNAUTHENTICATED, Code.PERMISSION_DENIED}
AUTH_ERROR_MESSAGES: Final = {
    error.message for error in (errors.UserEmpty, errors.InvalidAuthToken, errors.PermissionDenied)
}
"""The auth error messages. As in etcd, the Lock and Election services return auth errors with
status code UNKNOWN, so the errors can only be recognized by their messages."""


def short_method_name(path: str) -> str:
    return path.rpartition(".")[2]


def test_request_table_covers_every_method() -> None:
    assert {short_method_name(path) for path in METHODS} == FORBIDDEN_REQUESTS.keys()
    assert {
        name for name, request in FORBIDDEN_REQUESTS.items() if request is None
    } == UNPRIVILEGED_REQUESTS.keys()


async def call_method(client: MemberClient, path: str, request: Any) -> Any:
    """Call a method and return the parsed response. Raise RpcError if the call fails, or if it is a
    Watch call and the server rejects the watch."""
    rpc = METHODS[path]
    message = request.SerializeToString()
    if rpc.kind is StreamingKind.UNARY:
        return rpc.response.FromString(await client.unary(path, message, timeout=HANG_SECONDS))
    stream = await client.open_stream(path)
    await stream.send(message)
    response = await read_stream_message(stream, rpc.response)
    stream.cancel()
    if response is None:  # without read permission, Observe ends without a response
        raise RpcError(Code.PERMISSION_DENIED, "ended")
    if isinstance(response, pb.WatchResponse) and response.canceled:
        raise RpcError(Code.PERMISSION_DENIED, response.cancel_reason)
    return response


def capture_server_state(env: AuthEnabledMember) -> object:
    """Return the state that unauthorized requests must not change."""
    state = env.member.server.state
    buckets = ("key", "lease", "alarm", "auth", "authUsers", "authRoles", "members", "cluster")
    return {
        "store": (state.store.rev, state.store.compact_rev),
        **{name: list(state.backend.range(name, b"", None)) for name in buckets},
    }


async def write_secret_key(env: AuthEnabledMember) -> None:
    await env.root.call(LEASE_GRANT, ID=LEASE_ID, TTL=1000)
    for number in range(3):
        await env.root.call(PUT, key=SECRET_KEY, value=b"%d" % number, lease=LEASE_ID)


@pytest.mark.parametrize("caller", ["nobody", "garbage", "roleless", "one"])
@async_test
async def test_every_method_rejects_unauthorized_callers(tmp_path: Path, caller: str) -> None:
    async with run_member_with_auth(tmp_path) as env:
        await write_secret_key(env)
        is_anonymous = caller in ("nobody", "garbage")
        client = (
            env.anonymous if caller == "nobody" else env.client_with_token("AbcdefghijklmnoP.5")
        )
        if not is_anonymous:
            client = await env.login(caller)
        before, applied = capture_server_state(env), env.member.server.consensus.applier.index
        for path, rpc in METHODS.items():
            name = short_method_name(path)
            request = FORBIDDEN_REQUESTS[name] or UNPRIVILEGED_REQUESTS[name]
            if name in UNPRIVILEGED_REQUESTS and (not is_anonymous or name in PUBLIC_METHODS):
                continue
            if caller == "one" and name in ("Insight/Held", "Insight/Queues"):  # these filter
                response = await call_method(client, path, request)
                assert response.limited
                assert SECRET_KEY not in response.SerializeToString(), name
                continue
            assert rpc.access is not MethodAccessLevel.PUBLIC or name in LOGIN_METHODS, name
            with pytest.raises(RpcError) as caught:
                await call_method(client, path, request)
            has_auth_message = (
                name.startswith(("Lock/", "Election/"))
                and caught.value.message in AUTH_ERROR_MESSAGES
            )
            precondition_failed = (
                name == "Insight/Visit" and caught.value.code == Code.FAILED_PRECONDITION
            )
            assert (
                caught.value.code in AUTH_ERROR_CODES or has_auth_message or precondition_failed
            ), (name, caught.value)
            assert SECRET_KEY.decode() not in caught.value.message, name
        assert capture_server_state(env) == before
        if is_anonymous:  # the requests must not even reach the Raft log
            assert env.member.server.consensus.applier.index == applied


@async_test
async def test_unprivileged_methods_do_not_leak_keys(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        await write_secret_key(env)
        client = await env.login("roleless")
        for path in METHODS:
            if short_method_name(path) in UNPRIVILEGED_REQUESTS:
                response = await call_method(
                    client, path, UNPRIVILEGED_REQUESTS[short_method_name(path)]
                )
                assert SECRET_KEY not in response.SerializeToString(), path


@async_test
async def test_http_paths_do_not_leak_data(tmp_path: Path) -> None:
    """As in etcd, the HTTP endpoints on the client port do not require a token, so they must not
    expose any data."""
    async with run_member_with_auth(tmp_path) as env:
        await write_secret_key(env)
        server = env.member.server
        service = HttpService(server, env.member.telemetry)
        before, applied = capture_server_state(env), server.consensus.applier.index
        assert len(service._routes) > 10
        for path in service._routes:
            if "/pprof/" in path or path == "/debug/pprof":
                continue  # profiling is opt-in and takes several seconds
            for method in ("GET", "POST"):
                result = service.handle(make_http_request(method, path))
                response = result if isinstance(result, HttpResponse) else await result
                body = response.body if isinstance(response.body, bytes) else b""
                for secret in (SECRET_KEY, b"roleless", b'prefix"', str(LEASE_ID).encode()):
                    assert secret not in body, (path, secret)
        assert capture_server_state(env) == before
        assert server.consensus.applier.index == applied


def make_http_request(method: str, path: str) -> HttpRequest:
    return HttpRequest(method, path, "", headers=[("host", "127.0.0.1")], body=b"", version="1.1")


@async_test
async def test_anonymous_flood_does_not_starve_users(tmp_path: Path) -> None:
    """A flood of 1,000 concurrent anonymous puts changes nothing, and requests from root still
    succeed."""
    async with run_member_with_auth(tmp_path) as env:
        applied = env.member.server.consensus.applier.index
        put = pb.PutRequest(key=b"k", value=b"v" * 10_000).SerializeToString()
        path = "/etcdserverpb.KV/Put"
        anonymous_puts = [env.anonymous.expect_raw_error(path, put) for _ in range(1_000)]
        responses = asyncio.gather(*anonymous_puts)
        assert (await env.root.call(PUT, key=b"k")).header.revision == 2
        assert set(await responses) == {(Code.INVALID_ARGUMENT, "etcdserver: user name is empty")}
        assert env.member.server.consensus.applier.index == applied + 1
