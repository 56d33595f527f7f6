"""Every method and every HTTP path, without a token, with a wrong one, and with one of a user who
has nothing to do with what is asked for: nothing is read, written or learnt.

The list is that of the program, so that a new method cannot be forgotten.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Final

import pytest

from kvorum.common import errors
from kvorum.common.errors import Code
from kvorum.common.h2.core import RpcError
from kvorum.common.h2.server.http import HttpRequest, HttpResponse
from kvorum.common.pb import authpb, healthpb, insightpb
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import v3electionpb as electionpb
from kvorum.common.pb import v3lockpb as lockpb
from kvorum.member.api.http.service import HttpService
from kvorum.member.api.methods import METHODS, Access, MethodKind
from tests.harness.embedded import Client, read, story
from tests.harness.rpc import LEASE_GRANT, PUT
from tests.harness.users import Site, checking_users

SECRET: Final = b"secret"
LEASE: Final = 0x5EC2E7
_ALL: Final = {"key": b"\0", "range_end": b"\0"}
_READ: Final = pb.RequestOp(request_range=pb.RangeRequest(key=SECRET))
_LEADER: Final = electionpb.LeaderKey(name=SECRET, key=SECRET, rev=3, lease=LEASE)
_NESTED: Final = pb.RequestOp(request_txn=pb.TxnRequest(failure=[_READ]))

REQUESTS: Final[dict[str, Any]] = {
    "KV/Range": pb.RangeRequest(**_ALL, serializable=True),
    "KV/RangeStream": pb.RangeRequest(**_ALL),
    "KV/Put": pb.PutRequest(key=SECRET, prev_kv=True),
    "KV/DeleteRange": pb.DeleteRangeRequest(**_ALL),
    "KV/Txn": pb.TxnRequest(success=[_NESTED]),
    "KV/Compact": pb.CompactionRequest(revision=2),
    "Watch/Watch": pb.WatchRequest(create_request=pb.WatchCreateRequest(**_ALL, start_revision=1)),
    "Lease/LeaseGrant": None,  # any user may
    "Lease/LeaseRevoke": pb.LeaseRevokeRequest(ID=LEASE),
    "Lease/LeaseKeepAlive": pb.LeaseKeepAliveRequest(ID=LEASE),
    "Lease/LeaseTimeToLive": pb.LeaseTimeToLiveRequest(ID=LEASE, keys=True),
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
        name="one", perm=authpb.Permission(key=SECRET)
    ),
    "Auth/RoleRevokePermission": pb.AuthRoleRevokePermissionRequest(role="one", key=b"k"),
    "Lock/Lock": lockpb.LockRequest(name=SECRET, lease=LEASE),
    "Lock/Unlock": lockpb.UnlockRequest(key=SECRET),
    "Election/Campaign": electionpb.CampaignRequest(name=SECRET, lease=LEASE),
    "Election/Proclaim": electionpb.ProclaimRequest(leader=_LEADER),
    "Election/Leader": electionpb.LeaderRequest(name=SECRET),
    "Election/Observe": electionpb.LeaderRequest(name=SECRET),
    "Election/Resign": electionpb.ResignRequest(leader=_LEADER),
    "Insight/Members": None,
    "Insight/Diagnose": None,
    "Insight/Events": None,
    "Insight/Tree": insightpb.TreeRequest(),
    "Insight/Versions": insightpb.VersionsRequest(key=SECRET),
    "Insight/Writers": insightpb.WritersRequest(revisions=[2]),
    "Insight/Held": insightpb.HeldRequest(),
    "Insight/Backups": insightpb.BackupsRequest(),
    "Insight/Rights": insightpb.RightsRequest(prefix=SECRET),
    "Insight/Traffic": insightpb.TrafficRequest(),
    "Insight/Space": insightpb.SpaceRequest(),
    "Insight/Visit": insightpb.VisitRequest(name="root", password="wrong"),
    "Health/Check": None,
    "Health/List": None,
    "Health/Watch": None,
}
"""What each method must not do for just anybody, by the end of its path; None for those whose
answers any user may have. Those are in `HARMLESS`."""

HARMLESS: Final[dict[str, Any]] = {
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
FOR_ANYBODY: Final = {"Auth/AuthStatus", "Health/Check", "Health/List", "Health/Watch"}

LOGINS: Final = {"Auth/Authenticate", "Insight/Visit"}

REFUSALS: Final = {Code.INVALID_ARGUMENT, Code.UNAUTHENTICATED, Code.PERMISSION_DENIED}
TEXTS: Final = {
    error.message for error in (errors.UserEmpty, errors.InvalidAuthToken, errors.PermissionDenied)
}
"""What Lock and Election say with the code UNKNOWN, as in etcd."""


def short(path: str) -> str:
    return path.rpartition(".")[2]


def test_the_walk_knows_every_method() -> None:
    assert {short(path) for path in METHODS} == REQUESTS.keys()
    assert {name for name, request in REQUESTS.items() if request is None} == HARMLESS.keys()


async def ask(client: Client, path: str, request: Any) -> Any:
    """The parsed answer, or RpcError. A watch that is refused counts as that, too."""
    rpc = METHODS[path]
    message = request.SerializeToString()
    if rpc.kind is MethodKind.UNARY:
        return rpc.response.FromString(await client.unary(path, message, timeout=20))
    stream = await client.stream(path)
    await stream.send(message)
    answer = await read(stream, rpc.response)
    stream.cancel()
    if answer is None:  # an observer that may not read hears nothing
        raise RpcError(Code.PERMISSION_DENIED, "ended")
    if isinstance(answer, pb.WatchResponse) and answer.canceled:
        raise RpcError(Code.PERMISSION_DENIED, answer.cancel_reason)
    return answer


def image(site: Site) -> object:
    """What must stay as it is."""
    state = site.member.server.state
    buckets = ("key", "lease", "alarm", "auth", "authUsers", "authRoles", "members", "cluster")
    return {
        "store": (state.store.rev, state.store.compact_rev),
        **{name: list(state.backend.range(name, b"", None)) for name in buckets},
    }


async def prepared(site: Site) -> None:
    await site.root.call(LEASE_GRANT, ID=LEASE, TTL=1000)
    for number in range(3):
        await site.root.call(PUT, key=SECRET, value=b"%d" % number, lease=LEASE)


@pytest.mark.parametrize("who", ["nobody", "garbage", "roleless", "one"])
@story
async def test_no_method_serves_whom_it_should_not(tmp_path: Path, who: str) -> None:
    async with checking_users(tmp_path) as site:
        await prepared(site)
        unknown = who in ("nobody", "garbage")
        client = site.nobody if who == "nobody" else site.with_token("AbcdefghijklmnoP.5")
        if not unknown:
            client = await site.client(who)
        before, applied = image(site), site.member.server.consensus.applier.index
        for path, rpc in METHODS.items():
            name = short(path)
            request = REQUESTS[name] or HARMLESS[name]
            if name in HARMLESS and (not unknown or name in FOR_ANYBODY):
                continue
            assert rpc.access is not Access.ANYBODY or name in LOGINS, name
            with pytest.raises(RpcError) as caught:
                await ask(client, path, request)
            by_text = name.startswith(("Lock/", "Election/")) and caught.value.message in TEXTS
            needless = name == "Insight/Visit" and caught.value.code == Code.FAILED_PRECONDITION
            assert caught.value.code in REFUSALS or by_text or needless, (name, caught.value)
            assert SECRET.decode() not in caught.value.message, name
        assert image(site) == before
        if unknown:  # not even the log has heard of it
            assert site.member.server.consensus.applier.index == applied


@story
async def test_what_any_user_may_have(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await prepared(site)
        client = await site.client("roleless")
        for path in METHODS:
            if short(path) in HARMLESS:
                answer = await ask(client, path, HARMLESS[short(path)])
                assert SECRET not in answer.SerializeToString(), path


@story
async def test_no_http_path_tells_anything(tmp_path: Path) -> None:
    """The paths of the client port need no token, as in etcd; they have nothing to hide."""
    async with checking_users(tmp_path) as site:
        await prepared(site)
        server = site.member.server
        service = HttpService(server, site.member.telemetry)
        before, applied = image(site), server.consensus.applier.index
        assert len(service._routes) > 10
        for path in service._routes:
            if "/pprof/" in path or path == "/debug/pprof":
                continue  # only with a flag; it takes seconds
            for method in ("GET", "POST"):
                answer = service.handle(http_request(method, path))
                response = answer if isinstance(answer, HttpResponse) else await answer
                body = response.body if isinstance(response.body, bytes) else b""
                for word in (SECRET, b"roleless", b'prefix"', str(LEASE).encode()):
                    assert word not in body, (path, word)
        assert image(site) == before
        assert server.consensus.applier.index == applied


def http_request(method: str, path: str) -> HttpRequest:
    return HttpRequest(method, path, "", headers=[("host", "127.0.0.1")], body=b"", version="1.1")


@story
async def test_strangers_do_not_crowd_out_users(tmp_path: Path) -> None:
    """A thousand requests of nobody's at once leave nothing, and root is served meanwhile."""
    async with checking_users(tmp_path) as site:
        applied = site.member.server.consensus.applier.index
        put = pb.PutRequest(key=b"k", value=b"v" * 10_000).SerializeToString()
        path = "/etcdserverpb.KV/Put"
        strangers = [site.nobody.raw_error(path, put) for _ in range(1_000)]
        answers = asyncio.gather(*strangers)
        assert (await site.root.call(PUT, key=b"k")).header.revision == 2
        assert set(await answers) == {(Code.INVALID_ARGUMENT, "etcdserver: user name is empty")}
        assert site.member.server.consensus.applier.index == applied + 1
