"""Versions, writers, leases, locks and rights, as a client asks for them."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from kvorum.common import errors
from kvorum.common.h2.server.http import HttpRequest, HttpResponse
from kvorum.common.pb import authpb, insightpb
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import MemberID
from kvorum.embed import Cluster
from kvorum.member.ipc.peers import PATH
from kvorum.member.membership import ClusterMember
from kvorum.sidecar.insight.others import Heard
from kvorum.sidecar.insight.rights import SeenQuestion
from tests.harness.embedded import Client, serving, status, story
from tests.harness.rpc import COMPACT, DELETE_RANGE, KEEP_ALIVE_PATH, LEASE_GRANT, PUT, TXN
from tests.harness.users import ALL, auth, checking_users
from tests.integration.sidecar.insight.insight_kit import ask, insight

READ = authpb.Permission.READ
BOTH = authpb.Permission.READWRITE


@story
async def test_versions_of_a_key(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        assert not (await ask(client, "Versions", key=b"k")).versions
        await client.put(b"k", b"one")
        await client.put(b"k", b"two")
        await client.call(DELETE_RANGE, key=b"k")
        await client.put(b"k", b"three")
        found = await ask(client, "Versions", key=b"k")
        assert [(v.kv.value, v.kv.version, v.deleted) for v in found.versions] == [
            (b"three", 1, False),
            (b"", 0, True),
            (b"two", 2, False),
            (b"one", 1, False),
        ]
        assert [v.kv.mod_revision for v in found.versions] == [5, 4, 3, 2]
        assert {v.writer.address for v in found.versions} == {"127.0.0.1"}
        assert all(v.writer.time for v in found.versions)
        two = await ask(client, "Versions", key=b"k", limit=2)
        assert two.more
        assert len(two.versions) == 2
        await client.call(COMPACT, revision=3, physical=True)
        left = await ask(client, "Versions", key=b"k")
        assert [v.kv.mod_revision for v in left.versions] == [5, 4, 3]


@story
async def test_large_values_are_left_out(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        for letter in b"abc":
            await client.put(b"k", bytes([letter]) * 600_000)
        found = await ask(client, "Versions", key=b"k")
        assert [len(v.kv.value) for v in found.versions] == [600_000, 0, 0]
        assert [v.value_size for v in found.versions] == [600_000] * 3


@pytest.mark.slow
@story
async def test_members_put_together_what_each_has_noted() -> None:
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        clients = [Client(member.config) for member in cluster.members]
        written = [await client.put(b"k%d" % at) for at, client in enumerate(clients)]
        for client in clients:
            found = (await ask(client, "Writers", revisions=[*written, 999])).writers
            assert [w.revision for w in found] == [*written, 999]
            assert [w.address for w in found] == ["127.0.0.1"] * 3 + [""]
            assert [w.HasField("time") for w in found] == [True, True, True, False]
            alone = (await ask(client, "Writers", revisions=written, local=True)).writers
            assert sum(w.HasField("address") for w in alone) == 1
        # One that comes back has to ask the others: it has got those entries late.
        late = cluster.members[2]
        await clients[2].close()
        await late.stop()
        missed = await clients[0].put(b"missed")
        await late.start()
        clients[2] = Client(late.config)
        fresh = await clients[2].put(b"fresh")
        alone = (await ask(clients[2], "Writers", revisions=[missed, fresh], local=True)).writers
        assert not alone[0].HasField("time")
        together = (await ask(clients[2], "Writers", revisions=[missed])).writers
        assert together[0].HasField("time")
        for client in clients:
            await client.close()


@story
async def test_writers_have_names_and_a_bound(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await site.add_user("deploy", (BOTH, b"/prod/", b"/prod0"))
        deploy = await site.client("deploy")
        revision = await deploy.put(b"/prod/a", b"1")
        (writer,) = (await ask(site.root, "Writers", revisions=[revision])).writers
        assert (writer.user, writer.address) == ("deploy", "127.0.0.1")
        (version,) = (await ask(deploy, "Versions", key=b"/prod/a")).versions
        assert version.writer.revision == revision
        assert version.writer.time
        assert not version.writer.user
        (version,) = (await ask(site.root, "Versions", key=b"/prod/a")).versions
        assert version.writer.user == "deploy"
        many = insightpb.WritersRequest(revisions=range(1001)).SerializeToString()
        code, text = await site.root.raw_error(insight("Writers").path, many)
        assert code == errors.Code.INVALID_ARGUMENT
        assert "at most 1000" in text


@story
async def test_who_may_see_which_keys(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await site.add_user("dev", (READ, b"/app/", b"/app0"))
        await site.root.put(b"/app/a")
        await site.root.put(b"/prod/a")
        dev = await site.client("dev")
        assert (await ask(dev, "Tree", prefix=b"/app/")).keys == 1
        assert (await ask(dev, "Versions", key=b"/app/a")).versions
        denied = status(errors.PermissionDenied)
        assert await dev.error(insight("Tree"), prefix=b"/prod/") == denied
        assert await dev.error(insight("Tree")) == denied
        assert await dev.error(insight("Versions"), key=b"/prod/a") == denied
        assert await dev.error(insight("Held")) == denied
        assert await dev.error(insight("Rights"), prefix=b"/app/") == denied
        assert await site.nobody.error(insight("Tree")) == status(errors.UserEmpty)
        # Who may read everything need not be root.
        await site.add_user("auditor", ALL)
        auditor = await site.client("auditor")
        assert (await ask(auditor, "Tree")).keys == 2
        assert not (await ask(auditor, "Held")).leases


@story
async def test_other_members_are_told_no_keys(tmp_path: Path) -> None:
    """Nobody looks at the permissions of who asks on the port for members."""
    async with serving(tmp_path) as (member, client):
        await client.put(b"k", b"secret")
        (tell,) = member.server.insight.peer_routes().values()
        statuses = {}
        for method in ("Tree", "Versions", "Rights", "Writers"):
            request = HttpRequest("POST", PATH + method, "", headers=[], body=b"", version="1.1")
            answer = tell(request)
            response = answer if isinstance(answer, HttpResponse) else await answer
            statuses[method] = response.status
        assert statuses == {"Tree": 404, "Versions": 404, "Rights": 404, "Writers": 200}


@pytest.mark.slow
@story
async def test_locks_and_leases() -> None:
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        clients = [Client(member.config) for member in cluster.members]
        client = clients[0]
        for lease, ttl in ((0xB, 1000), (0xA, 2000), (0xC, 3000)):
            await client.call(LEASE_GRANT, ID=lease, TTL=ttl)
            await client.put(b"/locks/deploy/%x" % lease, lease=lease)
        await client.put(b"/sessions/1", lease=0xB)
        stream = await client.stream(KEEP_ALIVE_PATH)
        await stream.send(pb.LeaseKeepAliveRequest(ID=0xC).SerializeToString())
        assert await stream.recv()
        stream.cancel()
        for one in clients:
            found = await ask(one, "Held")
            assert found.all_leases == 3
            assert [(x.id, x.keys, x.granted, x.kept_alive) for x in found.leases] == [
                (0xB, 2, 1000, False),
                (0xA, 1, 2000, False),
                (0xC, 1, 3000, True),
            ]
            assert 990 <= found.leases[0].left <= 1000
            assert found.leases[0].first_key == b"/locks/deploy/b"
            (lock,) = found.locks
            assert lock.name == b"/locks/deploy"
            assert lock.holder.lease == 0xB
            assert lock.holder.writer.address == "127.0.0.1"
            assert [waiter.lease for waiter in lock.waiting] == [0xA, 0xC]
            # Whoever only wants to know what ends next has nobody look at any key.
            ending = await ask(one, "Held", ending=True, limit=1)
            assert [x.id for x in ending.leases] == [0xB]
            assert not ending.locks
            ending = await ask(one, "Held", ending=True)
            assert [x.id for x in ending.leases] == [0xB, 0xA]
        for one in clients:
            await one.close()


@story
async def test_whose_leases_they_are(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await site.add_user("app", (BOTH, b"/app/", b"/app0"))
        app = await site.client("app")
        granted = await app.call(LEASE_GRANT, TTL=100)
        await site.root.call(LEASE_GRANT, ID=7, TTL=200)
        found = await ask(site.root, "Held")
        assert [(x.id, x.user) for x in found.leases] == [(granted.ID, "app"), (7, "root")]


@story
async def test_who_may_touch_a_prefix(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await site.add_user("deploy", (BOTH, b"/prod/", b"/prod0"))
        await site.add_user("app", (READ, b"/prod/flags/", b"/prod/flags0"), (BOTH, b"/app", b""))
        await site.add_user("other", (BOTH, b"/other/", b"/other0"))
        await site.root.call(auth("RoleAdd"), name="halves")
        await site.grant("halves", READ, b"/a", b"/prod/k")
        await site.grant("halves", READ, b"/prod/k", b"\0")
        await site.root.call(auth("UserAdd"), name="mara", password="x")
        await site.root.call(auth("UserGrantRole"), user="mara", role="halves")
        found = await ask(site.root, "Rights", prefix=b"/prod/")
        nothing, part, whole = 0, 1, 2
        told = {
            right.user: (right.reads, list(right.reads_below), right.writes, list(right.roles))
            for right in found.rights
            if right.user in ("root", "deploy", "app", "other", "mara")
        }
        assert told == {
            "deploy": (whole, [], whole, ["deploy"]),
            "root": (whole, [], whole, ["root"]),
            "mara": (whole, [], nothing, ["halves"]),
            "app": (part, [b"/prod/flags/"], nothing, ["app"]),
        }
        assert found.users == len((await site.root.call(auth("UserList"))).users)
        everything = await ask(site.root, "Rights")
        assert {r.user: r.writes for r in everything.rights}["deploy"] == part


@story
async def test_who_was_there_lately(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await site.add_user("app", ALL)
        await site.add_user("ghost", ALL)
        await (await site.client("app")).put(b"k")
        found = await ask(site.root, "Rights")
        seen = {right.user: right.last_seen for right in found.rights if right.last_seen}
        assert {"root", "app"} <= seen.keys()
        assert "ghost" not in seen
        now = time.time() * 1000
        assert all(now - 600_000 < time <= now for time in seen.values())


def test_each_member_knows_of_other_calls() -> None:
    def told(**times: int) -> insightpb.RightsResponse:
        rights = [insightpb.Right(user=user, last_seen=time) for user, time in times.items()]
        return insightpb.RightsResponse(rights=rights)

    other = Heard(ClusterMember(MemberID(2), ()), told(app=5, ops=9))
    silent = Heard(ClusterMember(MemberID(3), ()), silence="connection refused")
    question = object.__new__(SeenQuestion)
    request = insightpb.RightsRequest()
    found = question.together(request, told(app=7, ops=3), [other, silent])
    assert {right.user: right.last_seen for right in found.rights} == {"app": 7, "ops": 9}


@story
async def test_transactions_count_once(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"a", b"b")]
        answer = await client.call(TXN, success=puts)
        await client.call(PUT, key=b"c")
        revisions = [answer.header.revision, answer.header.revision + 1]
        found = (await ask(client, "Writers", revisions=revisions)).writers
        assert [w.address for w in found] == ["127.0.0.1"] * 2


@story
async def test_join_tokens_do_not_clutter_users_leases_and_events(tmp_path: Path) -> None:
    token, misused = "kvorum-join-01", "kvorum-join-02"
    async with checking_users(tmp_path) as site:
        before = (await ask(site.root, "Rights")).users
        await site.add_user(token, (BOTH, b"kvorum/join/a", b""))
        await site.add_user(misused, (BOTH, b"kvorum/join/b", b"\0"))
        for lease, key in ((1, b"kvorum/join/a"), (2, b"kvorum/join/b"), (2, b"/app")):
            if key != b"/app":
                await site.root.call(LEASE_GRANT, ID=lease, TTL=100)
            await site.root.put(key, lease=lease)
        await (await site.client(token)).call(LEASE_GRANT, ID=3, TTL=100)
        for ending in (False, True):
            assert [one.id for one in (await ask(site.root, "Held", ending=ending)).leases] == [2]
        rights = await ask(site.root, "Rights")
        assert [one.user for one in rights.rights if "join" in one.user] == [misused]
        assert rights.users == before + 1
        texts = [one.text for one in (await ask(site.root, "Events")).events if "join" in one.text]
        assert sorted(texts) == [
            "root created a join token",
            "root created a join token",
            f"root granted a permission to role {misused}",
        ]
