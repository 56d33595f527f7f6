"""No client of the proxy can block other clients or exhaust shared resources."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from harness.async_runner import async_test
from harness.grpc_client import RANGE
from harness.member_process import MemberFactory, MemberProcess
from kvorum._common import errors
from kvorum._operations.proxy import range_cache, upstream
from kvorum._operations.proxy.connection_pool import PooledConnection
from kvorum._operations.proxy.expensive_request_isolation import (
    MAX_SHARED_CALLS,
    ConnectionLaneSelector,
)
from kvorum._operations.proxy.grpc_service import GrpcProxy, ProxyOptions
from kvorum._operations.proxy.incremental_rewriter import (
    MAX_NESTED_MESSAGES,
    MessageRewriter,
    iter_nested_messages,
)
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from tests.integration.operations.proxy.proxy_harness import (
    RPCS_BY_NAME,
    RpcClient,
    enable_auth,
    eventually,
    log_in,
    start_grpc_proxy,
    start_single_member,
    wait_for_watcher_count,
)

pytestmark = pytest.mark.realtime


@async_test
async def test_watches_can_exceed_member_stream_limit(members: MemberFactory) -> None:
    member = start_single_member(members, "--max-concurrent-streams=10")
    async with RpcClient(start_grpc_proxy(members, [member])) as client:
        streams = [await client.watch(b"%d" % number) for number in range(35)]
        await wait_for_watcher_count(member, 35)
        for number, stream in enumerate(streams):
            revision = await client.put(b"%d" % number)
            assert await stream.collect_revisions(revision) == [revision]


@pytest.mark.slow
@async_test
async def test_canceled_lock_is_released_immediately(members: MemberFactory) -> None:
    """The cancellation of a Lock call must not wait behind those of many watches."""
    # Use a dedicated member, because the shared one sends frequent progress notifications.
    member = start_single_member(members)
    proxy = start_grpc_proxy(members, [member])
    async with RpcClient(member) as direct, RpcClient(proxy) as waiter:
        first, second = [(await direct("LeaseGrant", TTL=300)).ID for _ in range(2)]
        await direct("Lock", name=b"job", lease=first)
        queue = await direct.watch(b"job/", range_end=b"job0")
        lock_call = asyncio.ensure_future(waiter("Lock", name=b"job", lease=second))
        await queue.receive()
        async with RpcClient(proxy) as leaving:
            stream = await leaving.open_watch_stream()
            for index in range(3000):
                stream.send(create_request={"key": b"many/%d" % index})
            # The count includes the queue watch and two watchers for the pending Lock call.
            await wait_for_watcher_count(member, 3003)
        lock_call.cancel()
        assert [event.type for event in (await queue.receive()).events] == [1]


@async_test
async def test_password_guessing_does_not_block_logins(members: MemberFactory) -> None:
    member = start_single_member(members)
    await enable_auth(member)
    proxy = start_grpc_proxy(members, [member])
    async with RpcClient(proxy) as attacker:
        guesses = [
            asyncio.ensure_future(attacker("Authenticate", name="root", password="wrong"))
            for _ in range(1200)
        ]
        await asyncio.wait(guesses, return_when=asyncio.FIRST_COMPLETED)
        async with await log_in(proxy, "a"):
            assert sum(guess.done() for guess in guesses) < 600
        for guess in guesses:
            guess.cancel()
        await asyncio.gather(*guesses, return_exceptions=True)
    assert "member failed" not in proxy.log_text()


@pytest.mark.slow
@async_test
async def test_expensive_writes_do_not_delay_other_calls(members: MemberFactory) -> None:
    """A member reads expensive writes from each connection one at a time, so the proxy must not let
    other clients' calls queue up behind them."""
    member = start_single_member(members)
    proxy = start_grpc_proxy(members, [member])
    async with RpcClient(member) as direct, RpcClient(proxy) as attacker, RpcClient(proxy) as other:
        for start in range(0, 10_000, 100):
            puts = [{"request_put": {"key": b"k%d" % n}} for n in range(start, start + 100)]
            await direct("Txn", success=puts)
        compare = {"key": b"k", "range_end": b"l", "result": "LESS", "version": 2}
        fields = {"compare": [compare], "success": [{"request_put": {"key": b"a"}}]}
        txns = [asyncio.ensure_future(attacker("Txn", **fields)) for _ in range(900)]
        await txns[0]
        await other("Range", key=b"k0")
        assert sum(txn.done() for txn in txns) < 800
        await asyncio.gather(*txns)


@pytest.mark.slow
@async_test
async def test_writes_that_read_large_values_do_not_delay_other_calls(
    members: MemberFactory,
) -> None:
    proxy = start_grpc_proxy(members, [start_single_member(members)])
    put, read = {"request_put": {"key": b"a"}}, {"request_range": {"key": b"l"}}
    async with RpcClient(proxy) as attacker, RpcClient(proxy) as other:
        await other("Put", key=b"l", value=bytes(1_400_000))
        # The compare reads the value, so that the member is slower than this process can send.
        compare = {"key": b"l", "target": "VALUE", "result": "NOT_EQUAL", "value": b"x"}
        txns = [
            asyncio.ensure_future(attacker("Txn", compare=[compare], success=[put], failure=[read]))
            for _ in range(900)
        ]
        await txns[200]
        revision = (await other("Txn", success=[put], failure=[read])).header.revision
        assert sum(txn.header.revision < revision for txn in await asyncio.gather(*txns)) < 800


def test_shared_lane_limits_calls_per_client() -> None:
    lanes, request = ConnectionLaneSelector(), pb.RangeRequest(key=b"a")
    for _ in range(2):
        with ExitStack() as stack:
            acquired = [
                stack.enter_context(lanes.acquire_lane(request, 3, "stranger")) for _ in range(100)
            ]
            assert acquired.count(None) == MAX_SHARED_CALLS
            assert stack.enter_context(lanes.acquire_lane(request, 3, "other")) is None


@async_test
async def test_one_large_response_is_forwarded_per_loop_iteration() -> None:
    upstream = Mock(send_request=AsyncMock(return_value=bytes(1_000_000)))
    proxy = GrpcProxy(upstream, ProxyOptions("", "", "", "", False, False), "", 1 << 28)
    request = pb.RangeRequest(key=b"a", serializable=True)
    reads = [asyncio.create_task(proxy.send_request(RANGE.path, request)) for _ in range(100)]
    await reads[0]
    assert sum(read.done() for read in reads) < 5
    await asyncio.gather(*reads)


def test_write_txn_with_range_uses_different_lane_than_single_key() -> None:
    lanes, request = ConnectionLaneSelector(), pb.TxnRequest()
    request.success.add().request_put.key = b"a"
    with lanes.acquire_lane(request, 10, "client") as key_lane:
        request.success.add().request_range.range_end = b"b"
        with lanes.acquire_lane(request, 10, "client") as range_lane:
            assert range_lane not in (None, key_lane)


@pytest.mark.parametrize(("size", "is_cheap"), [(100, True), (500_000, False)])
def test_only_small_puts_use_the_shared_lane(size: int, is_cheap: bool) -> None:
    with ConnectionLaneSelector().acquire_lane(pb.PutRequest(), size, "client") as lane:
        assert (lane is None) == is_cheap


@pytest.mark.parametrize("serializable", [False, True])
@async_test
async def test_large_range_request_avoids_shared_lane(serializable: bool) -> None:
    upstream = Mock(send_request=AsyncMock(return_value=b""))
    proxy = GrpcProxy(upstream, ProxyOptions("", "", "", "", False, False), "", 1 << 28)
    await proxy.send_request(
        RANGE.path, pb.RangeRequest(key=bytes(1_000_000), serializable=serializable)
    )
    assert upstream.send_request.call_args.kwargs.get("lane") is not None


def test_client_keeps_its_lane_and_others_avoid_it() -> None:
    lanes, request = ConnectionLaneSelector(), pb.PutRequest(prev_kv=True)
    with lanes.acquire_lane(request, 10, "stranger") as attacker_lane:
        for client in (*range(100), "stranger"):
            with lanes.acquire_lane(request, 10, client) as lane:
                assert lane is not None
                assert (lane == attacker_lane) == (client == "stranger")


@async_test
async def test_request_with_too_many_parts_is_rejected(
    members: MemberFactory, member: MemberProcess
) -> None:
    async with RpcClient(start_grpc_proxy(members, [member], "--namespace=a/")) as client:
        with pytest.raises(RpcError, match=errors.TooManyOps.message):
            await client.unary(
                RPCS_BY_NAME["Txn"].path, b"\x0a\x00" * (MAX_NESTED_MESSAGES + 1), timeout=60
            )


@async_test
async def test_large_messages_are_rewritten_fairly_across_clients() -> None:
    rewriter, finished = MessageRewriter(), []

    async def rewrite(client: str, size: int) -> None:
        request = pb.TxnRequest.FromString(b"\x0a\x00" * size)
        changed: list[object] = []
        await rewriter.rewrite(iter_nested_messages(request), changed.append, client)
        finished.append((client, len(changed)))

    await asyncio.gather(*(rewrite("stranger", 500) for _ in range(20)), rewrite("other", 2000))
    assert finished.index(("other", 2001)) < 10
    assert finished.count(("stranger", 501)) == 20


@async_test
async def test_one_client_cannot_exhaust_watch_memory(
    members: MemberFactory, member: MemberProcess
) -> None:
    proxy = start_grpc_proxy(members, [member])
    async with RpcClient(proxy) as greedy, RpcClient(proxy) as other:
        stream, response = await greedy.open_watch_stream(), pb.WatchResponse()
        while not response.canceled:
            stream.send(create_request={"key": bytes(1_000_000) + b"%d" % response.watch_id})
            try:
                response = await stream.receive()
            except RpcError as error:
                response = pb.WatchResponse(canceled=True, cancel_reason=error.message)
        assert response.cancel_reason == errors.MemoryBudgetExhausted.message
        watch = await other.watch(b"share")
        revision = await other.put(b"share")
        assert await watch.collect_revisions(revision) == [revision]


@pytest.mark.slow
@async_test
@pytest.mark.parametrize("is_cached", [False, True])
async def test_large_reads_wait_for_memory(members: MemberFactory, is_cached: bool) -> None:
    member = start_single_member(members)
    proxy = start_grpc_proxy(members, [member], "--namespace=a/")
    async with RpcClient(proxy) as client:
        for number in range(60):
            await client("Put", key=b"%02d" % number, value=bytes(1_000_000))
        reads = [
            client("Range", key=b"0", range_end=b"1", serializable=is_cached) for _ in range(30)
        ]
        for response in await asyncio.gather(*reads):
            assert [kv.key for kv in response.kvs] == [b"%02d" % number for number in range(10)]
        with pytest.raises(RpcError, match=errors.ResponseExceedsMemoryBudget.message):
            await client("Range", key=b"0", range_end=b"9")


@async_test
async def test_cache_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_cache, "MAX_BYTES", 2500)
    monkeypatch.setattr(range_cache, "TTL_SECONDS", 3600)
    cache = range_cache.RangeCache()

    async def fetch_response() -> bytes:
        return bytes(1000)

    for key in (b"a", b"b", b"c"):
        assert (
            len(await cache.get_or_fetch((key, ()), pb.RangeRequest(key=key), fetch_response))
            == 1000
        )
    assert (len(cache.entries), cache.size) == (2, 2002)
    cache.invalidate(pb.PutRequest(key=b"a"))
    assert (len(cache.entries), cache.size) == (1, 1001)


@async_test
async def test_proxy_registers_as_resolver_user(members: MemberFactory, tmp_path: Path) -> None:
    member, password = start_single_member(members), tmp_path / "password"
    await enable_auth(member)
    password.write_text("secret\n")
    flags = "--resolver-prefix=proxies", "--resolver-ttl=5", "--advertise-client-url=a:1"
    login = "--resolver-user=root", f"--resolver-password-file={password}"
    proxy = start_grpc_proxy(members, [member], *flags, *login, "--namespace=shop/")
    await eventually(lambda: "registered" in proxy.log_text(), "the registration")
    async with await log_in(member, "root") as root, await log_in(proxy, "a") as client:
        assert list(await root.read_serializable(b"shop/", b"shop0")) == [b"shop/proxies/a:1"]
        assert [entry.clientURLs for entry in (await client("MemberList")).members] == [["a:1"]]


@pytest.mark.parametrize("code", [errors.Code.OK, errors.Code.CANCELLED])
@async_test
async def test_probe_may_wait_while_other_calls_succeed(code: int) -> None:
    connection = PooledConnection(Mock(open_stream_unless_full=AsyncMock(return_value=Mock())))
    call = await connection.start_call("/Txn", ())
    assert call is not None

    async def time_out(*_: object) -> None:
        call.rpc.on_done(code, "")
        raise TimeoutError

    connection.channel.open_stream_unless_full = time_out
    assert bool(await upstream._probe_connection(connection, 60)) is (code != errors.Code.OK)
