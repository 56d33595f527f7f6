"""The proxy's cache, lease renewals and namespaces."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic
from typing import Any

import pytest

from kvorum.common.h2.core import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.proxy.cache import LIFETIME
from tests.harness.loops import story
from tests.harness.member import Member, MemberFactory
from tests.integration.proxy.proxy_kit import (
    RPCS,
    Caller,
    calls,
    enable_auth,
    log_in,
    metric,
    proxy_for,
    single,
)


@pytest.fixture(scope="module")
def tenant(module_members: MemberFactory, member: Member) -> Member:
    return proxy_for(module_members, [member], "--namespace=t/")


def nested(operation: dict[str, Any]) -> dict[str, Any]:
    return {"success": [{"request_txn": {"success": [operation]}}]}


@story
async def test_only_serializable_reads_are_cached(member: Member, proxy: Member) -> None:
    async with Caller(proxy) as caller:
        await caller.put(b"hit", b"1")
        before, started = calls(member, "Range"), monotonic()
        for _ in range(10):
            found = await asyncio.gather(*(caller.read(b"hit") for _ in range(5)))
            assert found == [{b"hit": b"1"}] * 5
            await caller.put(b"unrelated")
        assert calls(member, "Range") - before <= 1 + (monotonic() - started) // LIFETIME
        assert metric(proxy, "etcd_grpc_proxy_cache_hits_total") >= 40
        async with Caller(member) as elsewhere:
            for value in (b"2", b"3"):
                await elsewhere.put(b"hit", value)
                assert (await caller("Range", key=b"hit")).kvs[0].value == value


@pytest.mark.parametrize("through", ["proxy", "tenant"])
@pytest.mark.parametrize("span", [(b"rw", b""), (b"r", b"s"), (b"r", b"\0"), (b"\0", b"\0")])
@story
async def test_clients_read_their_writes(
    request: pytest.FixtureRequest, through: str, span: tuple[bytes, bytes]
) -> None:
    async with Caller(request.getfixturevalue(through)) as caller:
        lease = (await caller("LeaseGrant", TTL=60)).ID
        steps: list[tuple[str, dict[str, Any], bytes | None]] = [
            ("Put", {"key": b"rw", "value": b"1"}, b"1"),
            ("DeleteRange", {"key": b"rw"}, None),
            ("Txn", nested({"request_put": {"key": b"rw", "value": b"2"}}), b"2"),
            ("DeleteRange", {"key": b"q", "range_end": b"\0"}, None),
            ("Put", {"key": b"rw", "value": b"3", "lease": lease}, b"3"),
            ("LeaseRevoke", {"ID": lease}, None),
        ]
        for method, fields, expected in steps:
            await caller.read(*span)
            await caller(method, **fields)
            assert (await caller.read(*span)).get(b"rw") == expected, method


@story
async def test_writes_made_elsewhere_show_within_a_second(member: Member, proxy: Member) -> None:
    async with Caller(proxy) as caller, Caller(member) as elsewhere:
        assert await caller.read(b"elsewhere") == {}
        await elsewhere.put(b"elsewhere")
        await asyncio.sleep(1.05)
        assert await caller.read(b"elsewhere") == {b"elsewhere": b""}


@story
async def test_serializable_ordering(members: MemberFactory, member: Member) -> None:
    proxy = proxy_for(members, [member], "--experimental-serializable-ordering")
    async with Caller(proxy) as caller, Caller(member) as elsewhere:
        assert await caller.read(b"ordered") == {}
        await elsewhere.put(b"ordered")
        await caller("Range", key=b"other")  # now the client has seen the new revision
        assert await caller.read(b"ordered") == {b"ordered": b""}


@story
async def test_users_do_not_share_cached_reads(members: MemberFactory) -> None:
    proxy = proxy_for(members, [single(members)])
    await enable_auth(proxy)
    async with await log_in(proxy, "a") as a, await log_in(proxy, "b") as b:
        await a.put(b"a", b"secret")
        assert await a.read(b"a") == {b"a": b"secret"}
        with pytest.raises(RpcError, match="permission denied"):
            await b.read(b"a")
        async with Caller(proxy) as stranger:
            with pytest.raises(RpcError, match="user name is empty"):
                await stranger.read(b"a")
    assert proxy.http("/health")[0] == 200


@story
async def test_a_huge_token_does_not_disturb_others(member: Member, proxy: Member) -> None:
    """Some of these fit into the proxy's limit for headers, but would exceed the member's."""
    async with Caller(proxy) as caller:
        stream = await caller.watch(b"undisturbed")
        assert await stream.revisions(await caller.put(b"undisturbed"))
        before = calls(member, "Watch")
        for size in range(65_000, 65_400, 20):
            async with Caller(proxy, metadata=[("token", "x" * size)]) as stranger:
                with suppress(RpcError):
                    await stranger("Range", key=b"a")
        assert await stream.revisions(await caller.put(b"undisturbed"))
        assert calls(member, "Watch") == before, "the feed had to reconnect"


@story
async def test_renewals_are_shared_but_never_made_up(member: Member, proxy: Member) -> None:
    async with Caller(proxy) as caller:
        lease = (await caller("LeaseGrant", TTL=2)).ID
        streams = [await caller.stream(RPCS["LeaseKeepAlive"].path) for _ in range(50)]
        before, started = calls(member, "LeaseKeepAlive"), monotonic()
        for stream in streams:
            for id in (lease, 404, lease):
                await stream.send(pb.LeaseKeepAliveRequest(ID=id).SerializeToString())
        for stream in streams:
            said = [pb.LeaseKeepAliveResponse.FromString(await stream.recv() or b"") for _ in "123"]
            assert [(one.ID, one.TTL) for one in said] == [(lease, 2), (404, 0), (lease, 2)]
        assert calls(member, "LeaseKeepAlive") - before <= 2 * (1 + 4 * (monotonic() - started))
        await streams[0].end()
        assert await streams[0].recv() is None
        # The other streams stay open, but nobody asks any more.
        expiry = await caller.watch(b"leased")
        revision = await caller.put(b"leased", lease=lease)
        assert await expiry.revisions(revision + 1) == [revision, revision + 1]


@story
async def test_keys_stay_in_the_namespace(member: Member, tenant: Member) -> None:
    async with Caller(tenant) as inside, Caller(member) as outside:
        await inside("DeleteRange", key=b"\0", range_end=b"\0")
        lease = (await inside("LeaseGrant", TTL=60)).ID
        stream = await inside.watch(b"", range_end=b"\0", prev_kv=True)
        for key in (b"k", b"t0"):
            await outside.put(key, b"outside", lease=lease)
        await inside.put(b"k", b"1", lease=lease)
        assert (await inside("Put", key=b"k", ignore_lease=True, prev_kv=True)).prev_kv.key == b"k"
        assert await outside.read(b"t/", b"t0") == {b"t/k": b""}
        events = []
        while len(events) < 2:
            events += (await stream.next()).events
        assert [(e.kv.key, e.prev_kv.key) for e in events] == [(b"k", b""), (b"k", b"k")]
        assert (await inside("LeaseTimeToLive", ID=lease, keys=True)).keys == [b"k"]

        everything = {"key": b"\0", "range_end": b"\0"}
        compare = [{"key": b"k", "target": "VERSION", "version": 2}]
        done = await inside("Txn", compare=compare, **nested({"request_range": everything}))
        assert done.succeeded
        found = done.responses[0].response_txn.responses[0].response_range
        assert [kv.key for kv in found.kvs] == [b"k"]
        streamed = await inside("RangeStream", **everything)
        assert [kv.key for kv in streamed.range_response.kvs] == [b"k"]
        for method, fields in (
            ("Range", {"range_end": b"\0"}),
            ("Txn", nested({"request_delete_range": {"range_end": b"\0"}})),
            ("Txn", {"compare": [{"range_end": b"\0"}]}),
        ):
            with pytest.raises(RpcError, match="key is not provided"):
                await inside(method, **fields)
        assert (await inside("DeleteRange", **everything)).deleted == 1
        assert await outside.read(b"t0") == {b"t0": b"outside"}


@story
async def test_locks_and_elections_stay_in_the_namespace(member: Member, tenant: Member) -> None:
    async with Caller(tenant) as inside, Caller(member) as outside:
        first, second = [(await inside("LeaseGrant", TTL=60)).ID for _ in range(2)]
        theirs = (await outside("Lock", name=b"lock", lease=second)).key
        ours = (await inside("Lock", name=b"lock", lease=first)).key
        assert await outside.read(b"t/" + ours)
        await inside("Unlock", key=theirs)
        assert await outside.read(theirs)

        # A waiter that gives up leaves the queue.
        waiting = await outside.watch(b"t/" + theirs)
        attempt = asyncio.create_task(inside("Lock", name=b"lock", lease=second))
        queued = (await waiting.next()).header.revision
        attempt.cancel()
        assert await waiting.revisions(queued + 1) == [queued + 1]

        other = (await outside("Campaign", name=b"vote", lease=second, value=b"out")).leader
        leader = (await inside("Campaign", name=b"vote", lease=first, value=b"in")).leader
        assert (leader.name, leader.key[:5]) == (b"vote", b"vote/")
        observe = RPCS["Observe"]
        observing = await inside.stream(observe.path)
        observing.rpc.send_only(observe.request(name=b"vote").SerializeToString())
        for value in (b"in", b"again"):
            seen: Any = observe.response.FromString(await observing.recv() or b"")
            assert (seen.kv.key, seen.kv.value) == (leader.key, value)
            await inside("Proclaim", leader=leader, value=b"again")
        await inside("Resign", leader=other)
        assert (await outside("Leader", name=b"vote")).kv.value == b"out"


@story
async def test_bad_requests_end_only_their_call(proxy: Member) -> None:
    async with Caller(proxy) as caller:
        for method in ("Put", "Watch", "RangeStream", "LeaseKeepAlive"):
            with pytest.raises(RpcError, match="unmarshal"):
                await caller.unary(RPCS[method].path, b"\xff")
        with pytest.raises(RpcError, match="larger than max"):
            await caller.put(b"large", bytes(1_600_000))
        assert await caller.put(b"small")
