"""No client of the proxy can block the others, or use up what they share."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.common import errors
from kvorum.common.h2.core import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.proxy import cache
from kvorum.proxy.lanes import MAX_SHARED_CALLS, Lanes
from kvorum.proxy.messages import MAX_REQUEST_PARTS, Rewriter, parts
from kvorum.proxy.service import Options, Proxy
from tests.harness.loops import story
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import RANGE
from tests.integration.proxy.proxy_kit import (
    RPCS,
    Caller,
    enable_auth,
    eventually,
    log_in,
    proxy_for,
    single,
    watchers,
)


@story
async def test_more_watches_than_a_connection_has_streams(members: MemberFactory) -> None:
    member = single(members, "--max-concurrent-streams=10")
    async with Caller(proxy_for(members, [member])) as caller:
        streams = [await caller.watch(b"%d" % number) for number in range(35)]
        await watchers(member, 35)
        for number, stream in enumerate(streams):
            written = await caller.put(b"%d" % number)
            assert await stream.revisions(written) == [written]


@pytest.mark.slow
@story
async def test_a_canceled_lock_is_released_at_once(members: MemberFactory) -> None:
    """Even while the proxy ends more watches than a connection may reset."""
    member = single(members)  # the shared one sends each watch five progress notices per second
    proxy = proxy_for(members, [member])
    async with Caller(member) as direct, Caller(proxy) as waiter:
        first, second = [(await direct("LeaseGrant", TTL=300)).ID for _ in range(2)]
        await direct("Lock", name=b"job", lease=first)
        queue = await direct.watch(b"job/", range_end=b"job0")
        waiting = asyncio.ensure_future(waiter("Lock", name=b"job", lease=second))
        await queue.next()
        async with Caller(proxy) as leaving:
            stream = await leaving.watching()
            for index in range(3000):
                stream.send(create_request={"key": b"many/%d" % index})
            await watchers(member, 3003)  # two of them belong to the waiting call
        waiting.cancel()
        assert [event.type for event in (await queue.next()).events] == [1]


@story
async def test_a_stranger_does_not_block_logins(members: MemberFactory) -> None:
    member = single(members)
    await enable_auth(member)
    proxy = proxy_for(members, [member])
    async with Caller(proxy) as stranger:
        guesses = [
            asyncio.ensure_future(stranger("Authenticate", name="root", password="wrong"))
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
@story
async def test_expensive_writes_do_not_delay_other_calls(members: MemberFactory) -> None:
    """The member reads one of them at a time from their connection."""
    member = single(members)
    proxy = proxy_for(members, [member])
    async with Caller(member) as direct, Caller(proxy) as stranger, Caller(proxy) as other:
        for start in range(0, 10_000, 100):
            puts = [{"request_put": {"key": b"k%d" % n}} for n in range(start, start + 100)]
            await direct("Txn", success=puts)
        unused = [{"request_delete_range": {"key": b"k", "range_end": b"l"}}] * 4
        txns = [asyncio.ensure_future(stranger("Txn", failure=unused)) for _ in range(900)]
        await txns[0]
        await other("Range", key=b"k0")
        assert sum(txn.done() for txn in txns) < 800
        await asyncio.gather(*txns)


@pytest.mark.slow
@story
async def test_writes_that_read_large_values_do_not_delay_other_calls(
    members: MemberFactory,
) -> None:
    proxy = proxy_for(members, [single(members)])
    put, read = {"request_put": {"key": b"a"}}, {"request_range": {"key": b"l"}}
    async with Caller(proxy) as stranger, Caller(proxy) as other:
        await other("Put", key=b"l", value=bytes(1_400_000))
        txns = [
            asyncio.ensure_future(stranger("Txn", success=[put], failure=[read]))
            for _ in range(900)
        ]
        await txns[200]
        await other("Txn", success=[put], failure=[read])
        assert sum(txn.done() for txn in txns) < 800
        await asyncio.gather(*txns)


def test_a_client_has_only_a_few_calls_in_the_shared_lane() -> None:
    lanes, request = Lanes(), pb.RangeRequest(key=b"a")
    for _ in range(2):
        with ExitStack() as stack:
            taken = [stack.enter_context(lanes.choose(request, 3, "stranger")) for _ in range(100)]
            assert taken.count(None) == MAX_SHARED_CALLS
            assert stack.enter_context(lanes.choose(request, 3, "other")) is None


@story
async def test_one_large_response_is_passed_on_per_turn() -> None:
    upstream = Mock(ask=AsyncMock(return_value=bytes(1_000_000)))
    proxy = Proxy(upstream, Options("", "", "", "", False, False), "")
    request = pb.RangeRequest(key=b"a", serializable=True)
    reads = [asyncio.create_task(proxy.ask(RANGE.path, request)) for _ in range(100)]
    await reads[0]
    assert sum(read.done() for read in reads) < 5
    await asyncio.gather(*reads)


def test_a_range_inside_a_write_has_other_lanes_than_a_single_key() -> None:
    lanes, request = Lanes(), pb.TxnRequest()
    request.success.add().request_put.key = b"a"
    with lanes.choose(request, 10, "client") as of_key:
        request.success.add().request_range.range_end = b"b"
        with lanes.choose(request, 10, "client") as of_range:
            assert of_range not in (None, of_key)


@pytest.mark.parametrize(("size", "is_cheap"), [(100, True), (500_000, False)])
def test_only_small_puts_use_the_shared_lane(size: int, is_cheap: bool) -> None:
    with Lanes().choose(pb.PutRequest(), size, "client") as lane:
        assert (lane is None) == is_cheap


@pytest.mark.parametrize("serializable", [False, True])
@story
async def test_a_large_range_request_avoids_the_shared_lane(serializable: bool) -> None:
    upstream = Mock(ask=AsyncMock(return_value=b""))
    proxy = Proxy(upstream, Options("", "", "", "", False, False), "")
    await proxy.ask(RANGE.path, pb.RangeRequest(key=bytes(1_000_000), serializable=serializable))
    assert upstream.ask.call_args.kwargs.get("lane") is not None


def test_a_client_keeps_its_lane_and_others_avoid_it() -> None:
    lanes, request = Lanes(), pb.PutRequest(prev_kv=True)
    with lanes.choose(request, 10, "stranger") as taken:
        for client in (*range(100), "stranger"):
            with lanes.choose(request, 10, client) as lane:
                assert lane is not None
                assert (lane == taken) == (client == "stranger")


@story
async def test_a_request_with_too_many_parts_is_refused(
    members: MemberFactory, member: Member
) -> None:
    async with Caller(proxy_for(members, [member], "--namespace=a/")) as caller:
        with pytest.raises(RpcError, match=errors.TooManyOps.message):
            await caller.unary(RPCS["Txn"].path, b"\x0a\x00" * (MAX_REQUEST_PARTS + 1), timeout=60)


@story
async def test_clients_take_turns_with_large_messages() -> None:
    rewriter, finished = Rewriter(), []

    async def rewrite(client: str, size: int) -> None:
        request = pb.TxnRequest.FromString(b"\x0a\x00" * size)
        changed: list[object] = []
        await rewriter.rewrite(parts(request), changed.append, client)
        finished.append((client, len(changed)))

    await asyncio.gather(*(rewrite("stranger", 500) for _ in range(20)), rewrite("other", 2000))
    assert finished.index(("other", 2001)) < 10
    assert finished.count(("stranger", 501)) == 20


@story
async def test_each_client_leaves_a_share_for_the_next(
    members: MemberFactory, member: Member
) -> None:
    proxy = proxy_for(members, [member])
    async with Caller(proxy) as greedy, Caller(proxy) as other:
        stream, response = await greedy.watching(), pb.WatchResponse()
        while not response.canceled:
            stream.send(create_request={"key": bytes(1_000_000) + b"%d" % response.watch_id})
            try:
                response = await stream.next()
            except RpcError as error:
                response = pb.WatchResponse(canceled=True, cancel_reason=error.message)
        assert response.cancel_reason == errors.MemoryBudgetExhausted.message
        watch = await other.watch(b"share")
        written = await other.put(b"share")
        assert await watch.revisions(written) == [written]


@pytest.mark.slow
@story
@pytest.mark.parametrize("is_cached", [False, True])
async def test_large_reads_wait_for_memory(members: MemberFactory, is_cached: bool) -> None:
    member = single(members)
    proxy = proxy_for(members, [member], "--namespace=a/")
    async with Caller(proxy) as caller:
        for number in range(60):
            await caller("Put", key=b"%02d" % number, value=bytes(1_000_000))
        reads = [
            caller("Range", key=b"0", range_end=b"1", serializable=is_cached) for _ in range(30)
        ]
        for response in await asyncio.gather(*reads):
            assert [kv.key for kv in response.kvs] == [b"%02d" % number for number in range(10)]
        with pytest.raises(RpcError, match=errors.ResponseExceedsBudget.message):
            await caller("Range", key=b"0", range_end=b"9")


@story
async def test_the_cache_has_a_limited_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "MAX_BYTES", 2500)
    monkeypatch.setattr(cache, "LIFETIME", 3600)
    reads = cache.Cache()

    async def ask() -> bytes:
        return bytes(1000)

    for key in (b"a", b"b", b"c"):
        assert len(await reads.read((key, ()), pb.RangeRequest(key=key), ask)) == 1000
    assert (len(reads.entries), reads.size) == (2, 2002)
    reads.invalidate(pb.PutRequest(key=b"a"))
    assert (len(reads.entries), reads.size) == (1, 1001)


@story
async def test_a_proxy_registers_with_its_own_user(members: MemberFactory, tmp_path: Path) -> None:
    member, password = single(members), tmp_path / "password"
    await enable_auth(member)
    password.write_text("secret\n")
    flags = "--resolver-prefix=proxies", "--resolver-ttl=5", "--advertise-client-url=a:1"
    login = "--resolver-user=root", f"--resolver-password-file={password}"
    proxy = proxy_for(members, [member], *flags, *login, "--namespace=shop/")
    await eventually(lambda: "registered" in proxy.log_text(), "the registration")
    async with await log_in(member, "root") as root, await log_in(proxy, "a") as caller:
        assert list(await root.read(b"shop/", b"shop0")) == [b"shop/proxies/a:1"]
        assert [one.clientURLs for one in (await caller("MemberList")).members] == [["a:1"]]
