"""Tests for caching, lease renewal and namespaces in the gRPC proxy."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic
from typing import Any

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberFactory, MemberProcess
from kvorum._operations.proxy.range_cache import TTL_SECONDS
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from tests.integration.operations.proxy.proxy_harness import (
    RPCS_BY_NAME,
    RpcClient,
    count_grpc_calls,
    enable_auth,
    log_in,
    read_metric,
    start_grpc_proxy,
    start_single_member,
)

pytestmark = pytest.mark.realtime


@pytest.fixture(scope="module")
def tenant(module_members: MemberFactory, member: MemberProcess) -> MemberProcess:
    return start_grpc_proxy(module_members, [member], "--namespace=t/")


def make_nested_txn(operation: dict[str, Any]) -> dict[str, Any]:
    return {"success": [{"request_txn": {"success": [operation]}}]}


@async_test
async def test_only_serializable_reads_are_cached(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as client:
        await client.put(b"hit", b"1")
        before, started_at = count_grpc_calls(member, "Range"), monotonic()
        for _ in range(10):
            results = await asyncio.gather(*(client.read_serializable(b"hit") for _ in range(5)))
            assert results == [{b"hit": b"1"}] * 5
            await client.put(b"unrelated")
        assert (
            count_grpc_calls(member, "Range") - before
            <= 1 + (monotonic() - started_at) // TTL_SECONDS
        )
        assert read_metric(proxy, "etcd_grpc_proxy_cache_hits_total") >= 40
        async with RpcClient(member) as direct:
            for value in (b"2", b"3"):
                await direct.put(b"hit", value)
                assert (await client("Range", key=b"hit")).kvs[0].value == value


@pytest.mark.parametrize("fixture_name", ["proxy", "tenant"])
@pytest.mark.parametrize("key_range", [(b"rw", b""), (b"r", b"s"), (b"r", b"\0"), (b"\0", b"\0")])
@async_test
async def test_clients_read_their_writes(
    request: pytest.FixtureRequest, fixture_name: str, key_range: tuple[bytes, bytes]
) -> None:
    async with RpcClient(request.getfixturevalue(fixture_name)) as client:
        lease = (await client("LeaseGrant", TTL=60)).ID
        steps: list[tuple[str, dict[str, Any], bytes | None]] = [
            ("Put", {"key": b"rw", "value": b"1"}, b"1"),
            ("DeleteRange", {"key": b"rw"}, None),
            ("Txn", make_nested_txn({"request_put": {"key": b"rw", "value": b"2"}}), b"2"),
            ("DeleteRange", {"key": b"q", "range_end": b"\0"}, None),
            ("Put", {"key": b"rw", "value": b"3", "lease": lease}, b"3"),
            ("LeaseRevoke", {"ID": lease}, None),
        ]
        for method, fields, expected in steps:
            await client.read_serializable(*key_range)
            await client(method, **fields)
            assert (await client.read_serializable(*key_range)).get(b"rw") == expected, method


@async_test
async def test_direct_writes_become_visible_within_one_second(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as client, RpcClient(member) as direct:
        assert await client.read_serializable(b"elsewhere") == {}
        await direct.put(b"elsewhere")
        await asyncio.sleep(1.05)
        assert await client.read_serializable(b"elsewhere") == {b"elsewhere": b""}


@async_test
async def test_serializable_ordering_never_returns_older_revision(
    members: MemberFactory, member: MemberProcess
) -> None:
    proxy = start_grpc_proxy(members, [member], "--experimental-serializable-ordering")
    async with RpcClient(proxy) as client, RpcClient(member) as direct:
        assert await client.read_serializable(b"ordered") == {}
        await direct.put(b"ordered")
        await client("Range", key=b"other")  # now the client has seen the new revision
        assert await client.read_serializable(b"ordered") == {b"ordered": b""}


@async_test
async def test_users_do_not_share_cached_reads(members: MemberFactory) -> None:
    proxy = start_grpc_proxy(members, [start_single_member(members)])
    await enable_auth(proxy)
    async with await log_in(proxy, "a") as a, await log_in(proxy, "b") as b:
        await a.put(b"a", b"secret")
        assert await a.read_serializable(b"a") == {b"a": b"secret"}
        with pytest.raises(RpcError, match="permission denied"):
            await b.read_serializable(b"a")
        async with RpcClient(proxy) as anonymous:
            with pytest.raises(RpcError, match="user name is empty"):
                await anonymous.read_serializable(b"a")
    assert proxy.http_get("/health")[0] == 200


@async_test
async def test_huge_token_does_not_disrupt_other_clients(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    """Some of these tokens fit the proxy's header size limit, but would exceed the member's."""
    async with RpcClient(proxy) as client:
        stream = await client.watch(b"undisturbed")
        assert await stream.collect_revisions(await client.put(b"undisturbed"))
        before = count_grpc_calls(member, "Watch")
        for size in range(65_000, 65_400, 20):
            async with RpcClient(proxy, metadata=[("token", "x" * size)]) as attacker:
                with suppress(RpcError):
                    await attacker("Range", key=b"a")
        assert await stream.collect_revisions(await client.put(b"undisturbed"))
        assert count_grpc_calls(member, "Watch") == before, "the upstream watch had to reconnect"


@async_test
async def test_lease_renewals_are_coalesced_and_sent_only_on_request(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as client:
        lease = (await client("LeaseGrant", TTL=2)).ID
        streams = [await client.open_stream(RPCS_BY_NAME["LeaseKeepAlive"].path) for _ in range(50)]
        before, started_at = count_grpc_calls(member, "LeaseKeepAlive"), monotonic()
        for stream in streams:
            for id in (lease, 404, lease):
                await stream.send(pb.LeaseKeepAliveRequest(ID=id).SerializeToString())
        for stream in streams:
            responses = [
                pb.LeaseKeepAliveResponse.FromString(await stream.recv() or b"") for _ in "123"
            ]
            assert [(response.ID, response.TTL) for response in responses] == [
                (lease, 2),
                (404, 0),
                (lease, 2),
            ]
        assert count_grpc_calls(member, "LeaseKeepAlive") - before <= 2 * (
            1 + 4 * (monotonic() - started_at)
        )
        await streams[0].close_send()
        assert await streams[0].recv() is None
        # The other streams stay open but send no more renewals, so the lease must expire.
        expiry = await client.watch(b"leased")
        revision = await client.put(b"leased", lease=lease)
        assert await expiry.collect_revisions(revision + 1) == [revision, revision + 1]


@async_test
async def test_keys_stay_in_the_namespace(member: MemberProcess, tenant: MemberProcess) -> None:
    async with RpcClient(tenant) as inside, RpcClient(member) as outside:
        await inside("DeleteRange", key=b"\0", range_end=b"\0")
        lease = (await inside("LeaseGrant", TTL=60)).ID
        stream = await inside.watch(b"", range_end=b"\0", prev_kv=True)
        for key in (b"k", b"t0"):
            await outside.put(key, b"outside", lease=lease)
        await inside.put(b"k", b"1", lease=lease)
        assert (await inside("Put", key=b"k", ignore_lease=True, prev_kv=True)).prev_kv.key == b"k"
        assert await outside.read_serializable(b"t/", b"t0") == {b"t/k": b""}
        events = []
        while len(events) < 2:
            events += (await stream.receive()).events
        assert [(e.kv.key, e.prev_kv.key) for e in events] == [(b"k", b""), (b"k", b"k")]
        assert (await inside("LeaseTimeToLive", ID=lease, keys=True)).keys == [b"k"]

        all_keys = {"key": b"\0", "range_end": b"\0"}
        compare = [{"key": b"k", "target": "VERSION", "version": 2}]
        txn = await inside("Txn", compare=compare, **make_nested_txn({"request_range": all_keys}))
        assert txn.succeeded
        response = txn.responses[0].response_txn.responses[0].response_range
        assert [kv.key for kv in response.kvs] == [b"k"]
        streamed = await inside("RangeStream", **all_keys)
        assert [kv.key for kv in streamed.range_response.kvs] == [b"k"]
        for method, fields in (
            ("Range", {"range_end": b"\0"}),
            ("Txn", make_nested_txn({"request_delete_range": {"range_end": b"\0"}})),
            ("Txn", {"compare": [{"range_end": b"\0"}]}),
        ):
            with pytest.raises(RpcError, match="key is not provided"):
                await inside(method, **fields)
        assert (await inside("DeleteRange", **all_keys)).deleted == 1
        assert await outside.read_serializable(b"t0") == {b"t0": b"outside"}


@async_test
async def test_locks_and_elections_stay_in_the_namespace(
    member: MemberProcess, tenant: MemberProcess
) -> None:
    async with RpcClient(tenant) as inside, RpcClient(member) as outside:
        first, second = [(await inside("LeaseGrant", TTL=60)).ID for _ in range(2)]
        outside_key = (await outside("Lock", name=b"lock", lease=second)).key
        inside_key = (await inside("Lock", name=b"lock", lease=first)).key
        assert await outside.read_serializable(b"t/" + inside_key)
        await inside("Unlock", key=outside_key)
        assert await outside.read_serializable(outside_key)

        # A waiter that gives up leaves the queue.
        lock_watch = await outside.watch(b"t/" + outside_key)
        attempt = asyncio.create_task(inside("Lock", name=b"lock", lease=second))
        queued = (await lock_watch.receive()).header.revision
        attempt.cancel()
        assert await lock_watch.collect_revisions(queued + 1) == [queued + 1]

        other = (await outside("Campaign", name=b"vote", lease=second, value=b"out")).leader
        leader = (await inside("Campaign", name=b"vote", lease=first, value=b"in")).leader
        assert (leader.name, leader.key[:5]) == (b"vote", b"vote/")
        observe = RPCS_BY_NAME["Observe"]
        stream = await inside.open_stream(observe.path)
        stream.rpc.send_and_half_close(observe.request(name=b"vote").SerializeToString())
        for value in (b"in", b"again"):
            response: Any = observe.response.FromString(await stream.recv() or b"")
            assert (response.kv.key, response.kv.value) == (leader.key, value)
            await inside("Proclaim", leader=leader, value=b"again")
        await inside("Resign", leader=other)
        assert (await outside("Leader", name=b"vote")).kv.value == b"out"


@async_test
async def test_invalid_request_fails_only_its_own_call(proxy: MemberProcess) -> None:
    async with RpcClient(proxy) as client:
        for method in ("Put", "Watch", "RangeStream", "LeaseKeepAlive"):
            with pytest.raises(RpcError, match="unmarshal"):
                await client.unary(RPCS_BY_NAME[method].path, b"\xff")
        with pytest.raises(RpcError, match="larger than max"):
            await client.put(b"large", bytes(1_600_000))
        assert await client.put(b"small")
