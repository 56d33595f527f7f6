"""Tests for the Insight queries about key history, revision authors, leases and locks, and for the
permissions that they require."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from harness.auth_enabled_member import FULL_ACCESS, auth_rpc, run_member_with_auth
from harness.embedded_cluster import Cluster
from harness.embedded_member import (
    MemberClient,
    async_test,
    run_embedded_member,
    to_grpc_status,
)
from harness.grpc_client import COMPACT, DELETE_RANGE, KEEP_ALIVE_PATH, LEASE_GRANT, PUT, TXN
from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._member.ipc.peer_sidecar_requests import INSIGHT_PATH_PREFIX
from kvorum._member.membership import ClusterMember
from kvorum._operations.sidecar.insight.handlers.permissions import UserLastSeenHandler
from kvorum._operations.sidecar.insight.peer_client import PeerResult
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse
from kvorum._wire.pb import authpb, insightpb
from kvorum._wire.pb import etcdserverpb as pb
from tests.integration.operations.sidecar.insight.async_insight_client import (
    call_insight,
    get_insight_rpc,
)

pytestmark = pytest.mark.realtime

READ = authpb.Permission.READ
READ_WRITE = authpb.Permission.READWRITE


@async_test
async def test_versions_lists_key_history(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        assert not (await call_insight(client, "Versions", key=b"k")).versions
        await client.put(b"k", b"one")
        await client.put(b"k", b"two")
        await client.call(DELETE_RANGE, key=b"k")
        await client.put(b"k", b"three")
        response = await call_insight(client, "Versions", key=b"k")
        assert [
            (version.kv.value, version.kv.version, version.deleted) for version in response.versions
        ] == [
            (b"three", 1, False),
            (b"", 0, True),
            (b"two", 2, False),
            (b"one", 1, False),
        ]
        assert [version.kv.mod_revision for version in response.versions] == [5, 4, 3, 2]
        assert {version.writer.address for version in response.versions} == {"127.0.0.1"}
        assert all(version.writer.time for version in response.versions)
        limited = await call_insight(client, "Versions", key=b"k", limit=2)
        assert limited.more
        assert len(limited.versions) == 2
        await client.call(COMPACT, revision=3, physical=True)
        after_compaction = await call_insight(client, "Versions", key=b"k")
        assert [version.kv.mod_revision for version in after_compaction.versions] == [5, 4, 3]


@async_test
async def test_versions_omits_large_values(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        for letter in b"abc":
            await client.put(b"k", bytes([letter]) * 600_000)
        response = await call_insight(client, "Versions", key=b"k")
        assert [len(version.kv.value) for version in response.versions] == [600_000, 0, 0]
        assert [version.value_size for version in response.versions] == [600_000] * 3


@pytest.mark.slow
@async_test
async def test_writers_merges_records_from_all_members() -> None:
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        clients = [MemberClient(member.config) for member in cluster.members]
        revisions = [await client.put(b"k%d" % index) for index, client in enumerate(clients)]
        for client in clients:
            writers = (await call_insight(client, "Writers", revisions=[*revisions, 999])).writers
            assert [writer.revision for writer in writers] == [*revisions, 999]
            assert [writer.address for writer in writers] == ["127.0.0.1"] * 3 + [""]
            assert [writer.HasField("time") for writer in writers] == [True, True, True, False]
            local = (await call_insight(client, "Writers", revisions=revisions, local=True)).writers
            assert sum(writer.HasField("address") for writer in local) == 1
        # A restarted member applies missed entries long after they were written, so only its peers
        # know the original write times.
        restarted = cluster.members[2]
        await clients[2].close()
        await restarted.stop()
        missed = await clients[0].put(b"missed")
        await restarted.start()
        clients[2] = MemberClient(restarted.config)
        fresh = await clients[2].put(b"fresh")
        local = (
            await call_insight(clients[2], "Writers", revisions=[missed, fresh], local=True)
        ).writers
        assert not local[0].HasField("time")
        merged = (await call_insight(clients[2], "Writers", revisions=[missed])).writers
        assert merged[0].HasField("time")
        for client in clients:
            await client.close()


@async_test
async def test_writers_reports_user_names_and_limits_request_size(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await server.add_user("deploy", (READ_WRITE, b"/prod/", b"/prod0"))
        deploy = await server.login("deploy")
        revision = await deploy.put(b"/prod/a", b"1")
        (writer,) = (await call_insight(server.root, "Writers", revisions=[revision])).writers
        assert (writer.user, writer.address) == ("deploy", "127.0.0.1")
        (version,) = (await call_insight(deploy, "Versions", key=b"/prod/a")).versions
        assert version.writer.revision == revision
        assert version.writer.time
        assert not version.writer.user
        (version,) = (await call_insight(server.root, "Versions", key=b"/prod/a")).versions
        assert version.writer.user == "deploy"
        oversized = insightpb.WritersRequest(revisions=range(1001)).SerializeToString()
        code, text = await server.root.expect_raw_error(get_insight_rpc("Writers").path, oversized)
        assert code == errors.Code.INVALID_ARGUMENT
        assert "at most 1000" in text


@async_test
async def test_key_queries_require_read_permission(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await server.add_user("dev", (READ, b"/app/", b"/app0"))
        await server.root.put(b"/app/a")
        await server.root.put(b"/prod/a")
        dev = await server.login("dev")
        assert (await call_insight(dev, "Tree", prefix=b"/app/")).keys == 1
        assert (await call_insight(dev, "Versions", key=b"/app/a")).versions
        denied = to_grpc_status(errors.PermissionDenied)
        assert await dev.expect_error(get_insight_rpc("Tree"), prefix=b"/prod/") == denied
        assert await dev.expect_error(get_insight_rpc("Tree")) == denied
        assert await dev.expect_error(get_insight_rpc("Versions"), key=b"/prod/a") == denied
        assert await dev.expect_error(get_insight_rpc("Rights"), prefix=b"/app/") == denied
        assert await server.anonymous.expect_error(get_insight_rpc("Tree")) == to_grpc_status(
            errors.UserEmpty
        )
        # Read permission for all keys is enough. The user does not have to be root.
        await server.add_user("auditor", FULL_ACCESS)
        auditor = await server.login("auditor")
        assert (await call_insight(auditor, "Tree")).keys == 2
        assert not (await call_insight(auditor, "Held")).leases


@async_test
async def test_peer_port_does_not_expose_keys(tmp_path: Path) -> None:
    """Keys must not be served on the peer port, because it does not check the caller's
    permissions."""
    async with run_embedded_member(tmp_path) as (member, client):
        await client.put(b"k", b"secret")
        (handler,) = member.server.insight.get_peer_routes().values()
        statuses = {}
        for method in ("Tree", "Versions", "Rights", "Writers"):
            request = HttpRequest(
                "POST", INSIGHT_PATH_PREFIX + method, "", headers=[], body=b"", version="1.1"
            )
            result = handler(request)
            response = result if isinstance(result, HttpResponse) else await result
            statuses[method] = response.status
        assert statuses == {"Tree": 404, "Versions": 404, "Rights": 404, "Writers": 200}


@pytest.mark.slow
@async_test
async def test_every_member_lists_locks_and_leases() -> None:
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        clients = [MemberClient(member.config) for member in cluster.members]
        client = clients[0]
        for lease, ttl in ((0xB, 1000), (0xA, 2000), (0xC, 3000)):
            await client.call(LEASE_GRANT, ID=lease, TTL=ttl)
            await client.put(b"/locks/deploy/%x" % lease, b"web1 42", lease=lease)
        await client.put(b"/sessions/1", lease=0xB)
        stream = await client.open_stream(KEEP_ALIVE_PATH)
        await stream.send(pb.LeaseKeepAliveRequest(ID=0xC).SerializeToString())
        assert await stream.recv()
        stream.cancel()
        for member_client in clients:
            response = await call_insight(member_client, "Held")
            assert response.all_leases == 3
            assert [
                (item.id, item.keys, item.granted, item.kept_alive) for item in response.leases
            ] == [
                (0xB, 2, 1000, False),
                (0xA, 1, 2000, False),
                (0xC, 1, 3000, True),
            ]
            assert 990 <= response.leases[0].left <= 1000
            assert response.leases[0].first_key == b"/locks/deploy/b"
            (lock,) = response.locks
            assert lock.name == b"/locks/deploy"
            (holder,) = lock.holders
            assert (holder.lease, holder.writer.address) == (0xB, "127.0.0.1")
            assert [waiter.kept_alive for waiter in lock.waiting] == [False, True]
            assert [waiter.lease for waiter in lock.waiting] == [0xA, 0xC]
            # When a request asks only for the leases that will expire next, the keys are not
            # scanned, so no locks are reported.
            expiring = await call_insight(member_client, "Held", ending=True, limit=1)
            assert [item.id for item in expiring.leases] == [0xB]
            assert not expiring.locks
            expiring = await call_insight(member_client, "Held", ending=True)
            assert [item.id for item in expiring.leases] == [0xB, 0xA]
        for member_client in clients:
            await member_client.close()


@async_test
async def test_leases_are_listed_with_their_owners(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await server.add_user("app", (READ_WRITE, b"/app/", b"/app0"))
        app = await server.login("app")
        granted = await app.call(LEASE_GRANT, TTL=100)
        await server.root.call(LEASE_GRANT, ID=7, TTL=200)
        response = await call_insight(server.root, "Held")
        assert [(item.id, item.user) for item in response.leases] == [
            (granted.ID, "app"),
            (7, "root"),
        ]


@async_test
async def test_permissions_are_listed_for_prefix(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await server.add_user("deploy", (READ_WRITE, b"/prod/", b"/prod0"))
        await server.add_user(
            "app", (READ, b"/prod/flags/", b"/prod/flags0"), (READ_WRITE, b"/app", b"")
        )
        await server.add_user("other", (READ_WRITE, b"/other/", b"/other0"))
        await server.root.call(auth_rpc("RoleAdd"), name="halves")
        await server.grant_permission("halves", READ, b"/a", b"/prod/k")
        await server.grant_permission("halves", READ, b"/prod/k", b"\0")
        await server.root.call(auth_rpc("UserAdd"), name="mara", password="x")
        await server.root.call(auth_rpc("UserGrantRole"), user="mara", role="halves")
        response = await call_insight(server.root, "Rights", prefix=b"/prod/")
        none, partial, full = 0, 1, 2
        access = {
            row.user: (row.reads, list(row.reads_below), row.writes, list(row.roles))
            for row in response.rights
            if row.user in ("root", "deploy", "app", "other", "mara")
        }
        assert access == {
            "deploy": (full, [], full, ["deploy"]),
            "root": (full, [], full, ["root"]),
            "mara": (full, [], none, ["halves"]),
            "app": (partial, [b"/prod/flags/"], none, ["app"]),
        }
        assert response.users == len((await server.root.call(auth_rpc("UserList"))).users)
        all_keys = await call_insight(server.root, "Rights")
        assert {r.user: r.writes for r in all_keys.rights}["deploy"] == partial
        # The keys of `app` start with this one, but do not include it.
        one_key = await call_insight(server.root, "Rights", prefix=b"/prod/flags", exact=True)
        reads = {row.user: row.reads for row in one_key.rights}
        assert (reads["deploy"], reads.get("app")) == (full, None)


@async_test
async def test_only_active_users_have_last_seen_time(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await server.add_user("app", FULL_ACCESS)
        await server.add_user("ghost", FULL_ACCESS)
        await (await server.login("app")).put(b"k")
        response = await call_insight(server.root, "Rights")
        last_seen = {row.user: row.last_seen for row in response.rights if row.last_seen}
        assert {"root", "app"} <= last_seen.keys()
        assert "ghost" not in last_seen
        now = time.time() * 1000
        assert all(now - 600_000 < time <= now for time in last_seen.values())


def test_last_seen_time_is_latest_across_members() -> None:
    def make_response(**times: int) -> insightpb.RightsResponse:
        permissions = [insightpb.Right(user=user, last_seen=time) for user, time in times.items()]
        return insightpb.RightsResponse(rights=permissions)

    other = PeerResult(ClusterMember(MemberID(2), ()), make_response(app=5, ops=9))
    unresponsive = PeerResult(ClusterMember(MemberID(3), ()), error="connection refused")
    handler = object.__new__(UserLastSeenHandler)
    request = insightpb.RightsRequest()
    response = handler.merge_peer_results(
        request, make_response(app=7, ops=3), [other, unresponsive]
    )
    assert {row.user: row.last_seen for row in response.rights} == {"app": 7, "ops": 9}


@async_test
async def test_transaction_counts_as_one_revision(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"a", b"b")]
        response = await client.call(TXN, success=puts)
        await client.call(PUT, key=b"c")
        revisions = [response.header.revision, response.header.revision + 1]
        writers = (await call_insight(client, "Writers", revisions=revisions)).writers
        assert [writer.address for writer in writers] == ["127.0.0.1"] * 2


@async_test
async def test_join_tokens_do_not_clutter_users_leases_and_events(tmp_path: Path) -> None:
    token, misused = "kvorum-join-01", "kvorum-join-02"
    async with run_member_with_auth(tmp_path) as server:
        before = (await call_insight(server.root, "Rights")).users
        await server.add_user(token, (READ_WRITE, b"kvorum/join/a", b""))
        await server.add_user(misused, (READ_WRITE, b"kvorum/join/b", b"\0"))
        for lease, key in ((1, b"kvorum/join/a"), (2, b"kvorum/join/b"), (2, b"kvorum/app")):
            if key != b"kvorum/app":
                await server.root.call(LEASE_GRANT, ID=lease, TTL=100)
            await server.root.put(key, lease=lease)
        await (await server.login(token)).call(LEASE_GRANT, ID=3, TTL=100)
        for expiring in (False, True):
            assert [
                item.id
                for item in (await call_insight(server.root, "Held", ending=expiring)).leases
            ] == [2]
        permissions = await call_insight(server.root, "Rights")
        assert [row.user for row in permissions.rights if "join" in row.user] == [misused]
        assert permissions.users == before + 1
        texts = [
            event.text
            for event in (await call_insight(server.root, "Events")).events
            if "join" in event.text
        ]
        assert sorted(texts) == [
            "root created a join token",
            "root created a join token",
            f"root granted a permission to role {misused}",
        ]
