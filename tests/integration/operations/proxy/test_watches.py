"""The proxy coalesces watches, but each one behaves as if a member served it directly."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberFactory, MemberProcess
from kvorum._common.errors import Code
from kvorum._operations.proxy.watch_coalescing import FeedSpec, UpstreamWatchFeed
from kvorum._wire.http2.core import RpcError
from tests.integration.operations.proxy.proxy_harness import (
    REQUIRE_LEADER,
    RpcClient,
    count_grpc_calls,
    enable_auth,
    eventually,
    log_in,
    read_metric,
    read_peak_memory_mib,
    start_grpc_proxy,
    start_single_member,
    start_three_members,
    wait_for_watcher_count,
)

pytestmark = pytest.mark.realtime

NOPUT_FILTER, DELETE_EVENT = 0, 1


@pytest.mark.parametrize("shared", [False, True], ids=["many connections", "one stream"])
@pytest.mark.slow
@async_test
async def test_identical_watches_share_one_upstream_watch(
    member: MemberProcess, proxy: MemberProcess, pytestconfig: pytest.Config, shared: bool
) -> None:
    total = 10_000 if pytestconfig.getoption("long") else 1000
    clients = [RpcClient(proxy) for _ in range(1 if shared else total // 10)]
    streams = [
        await client.open_watch_stream() for client in clients for _ in range(1 if shared else 10)
    ]
    per_stream = total // len(streams)
    for stream in streams:
        for _ in range(per_stream):
            stream.send(create_request={"key": b"same"})
    for stream in streams:
        assert [(await stream.receive()).watch_id for _ in range(per_stream)] == list(
            range(per_stream)
        )
    await wait_for_watcher_count(member, 1)
    assert read_metric(proxy, "etcd_grpc_proxy_watchers_coalescing_total") == total - 1
    started_at = asyncio.get_running_loop().time()
    revision = await clients[0].put(b"same")
    for stream in streams:
        responses = [await stream.receive() for _ in range(per_stream)]
        assert sorted(response.watch_id for response in responses) == list(range(per_stream))
        assert {e.kv.mod_revision for response in responses for e in response.events} == {revision}
    seconds = asyncio.get_running_loop().time() - started_at
    print(
        f"{total} watches, {len(clients)} connections: {seconds:.2f} s, "
        f"{read_peak_memory_mib(proxy)} MiB"
    )
    await wait_for_watcher_count(member, 1)
    for client in clients:
        await client.close()
    await wait_for_watcher_count(member, 0)
    assert read_metric(proxy, "etcd_grpc_proxy_watchers_coalescing_total") == 0


@async_test
async def test_watches_with_different_start_revisions_are_coalesced(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as client:
        written = [await client.put(b"starts") for _ in range(4)]
        first = written[0]
        starts = [first + 4, first + 2, first, first + 1, first + 6]
        streams = [await client.watch(b"starts", start_revision=start) for start in starts]
        written += [await client.put(b"starts") for _ in range(4)]
        for start, stream in zip(starts, streams, strict=True):
            assert await stream.collect_revisions(written[-1]) == written[start - first :]
        await wait_for_watcher_count(member, 1)
        last = await client.put(b"starts")
        assert [await stream.collect_revisions(last) for stream in streams] == [[last]] * 5


@async_test
async def test_watches_created_during_writes_miss_no_events(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as client, RpcClient(member) as writer:

        async def write_keys() -> int:
            return max([await writer.put(b"busy") for _ in range(200)])

        write_task, streams = asyncio.create_task(write_keys()), []
        while not write_task.done() and len(streams) < 30:
            stream = await client.open_watch_stream()
            streams.append((stream, (await stream.create_watch(b"busy")).header.revision))
        await write_task
        last = await writer.put(b"busy")
        for stream, created in streams:
            assert await stream.collect_revisions(last) == list(range(created + 1, last + 1))
        await wait_for_watcher_count(member, 1)


@async_test
async def test_watch_options_do_not_affect_other_watches(proxy: MemberProcess) -> None:
    async with RpcClient(proxy) as client:
        default, with_prev_kv = await client.watch(b"o"), await client.watch(b"o", prev_kv=True)
        deletions = await client.watch(b"o", filters=[NOPUT_FILTER])
        prefix = await client.watch(b"o", range_end=b"p")
        other, put = await client.put(b"o2"), await client.put(b"o", b"1")
        await client("DeleteRange", key=b"o")
        assert await prefix.collect_revisions(put + 1) == [other, put, put + 1]
        for stream, value in ((default, b""), (with_prev_kv, b"1"), (deletions, b"")):
            while (event := (await stream.receive()).events[-1]).type != DELETE_EVENT:
                assert stream is not deletions
            assert event.prev_kv.value == value


@async_test
async def test_watch_ids_and_errors_match_member(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async def collect_responses(server: MemberProcess) -> list[object]:
        async with RpcClient(server) as client:
            stream = await client.open_watch_stream()
            options = [{"watch_id": 1}, {}, {}, {"watch_id": 1}, {"range_end": b"a"}]
            responses = [await stream.create_watch(b"id", **fields) for fields in options]
            responses.append(await stream.create_watch(b"id", start_revision=-1))
            for id in (77, 1):
                stream.send(cancel_request={"watch_id": id})
            responses.append(await stream.receive())
            responses.append(await stream.create_watch(b"id", watch_id=1))
            await stream.call.close_send()
            await client.put(b"id")
            ids = {(await stream.receive()).watch_id for _ in range(3)}
            return [ids, *((r.watch_id, r.created, r.canceled, r.cancel_reason) for r in responses)]

    assert await collect_responses(proxy) == await collect_responses(member)


@async_test
async def test_progress_request_reports_revision_after_pending_events(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as client, RpcClient(member) as writer:
        stream = await client.open_watch_stream()
        revision = (await stream.create_watch(b"p1")).header.revision
        await stream.create_watch(b"p2")
        # In the first iteration, nothing has been written since the watches started.
        for _ in range(3):
            stream.send(progress_request={})
            response = await stream.receive()
            assert (response.watch_id, response.header.revision) == (-1, revision)
            revision = await writer.put(b"unwatched")
        for _ in range(20):
            revision = await writer.put(b"p1")
            stream.send(progress_request={})
            assert await stream.collect_revisions(revision) == [revision], (
                "the event must come first"
            )
            assert (await stream.receive()).header.revision == revision
        await stream.create_watch(b"p3", start_revision=revision + 1000)
        stream.send(progress_request={})
        assert (await stream.create_watch(b"p4")).created, "no progress for a watch in the future"


@async_test
async def test_progress_notifications_are_sent_only_if_requested(proxy: MemberProcess) -> None:
    async with RpcClient(proxy) as client:
        silent = await client.watch(b"n")
        notified = await client.watch(b"n", progress_notify=True)
        revision = await client.put(b"unwatched")
        while (response := await notified.receive()).header.revision < revision:
            pass
        assert (response.watch_id, len(response.events)) == (0, 0)
        assert await silent.collect_revisions(await client.put(b"n")) == [revision + 1]


@async_test
async def test_compacted_watch_is_canceled_without_affecting_others(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as client:
        old, compact_revision = await client.put(b"c"), await client.put(b"c")
        await client("Compact", revision=compact_revision)
        stream = await client.watch(b"c")
        assert (await stream.create_watch(b"c", start_revision=old)).watch_id == 1
        canceled = await stream.receive()
        assert (canceled.watch_id, canceled.canceled, canceled.compact_revision) == (
            1,
            True,
            compact_revision,
        )
        assert await stream.collect_revisions(await client.put(b"c")) == [compact_revision + 1]
        await wait_for_watcher_count(member, 1)


@async_test
async def test_compaction_cancels_only_coalesced_watchers_that_are_behind(
    members: MemberFactory,
) -> None:
    member = start_single_member(members)
    async with RpcClient(start_grpc_proxy(members, [member])) as client:
        early = await client.watch(b"c")
        revision = max([await client.put(b"unwatched") for _ in range(3)])
        late = await client.watch(b"c")
        await wait_for_watcher_count(member, 1)
        await client("Compact", revision=revision, physical=True)
        member.kill()
        member.start()
        canceled = await early.receive()
        assert (canceled.canceled, canceled.compact_revision) == (True, revision)
        assert await late.collect_revisions(await client.put(b"c")) == [revision + 1]


@async_test
async def test_each_watcher_needs_permission(members: MemberFactory) -> None:
    member = start_single_member(members)
    proxy = start_grpc_proxy(members, [member])
    await enable_auth(proxy)
    async with await log_in(proxy, "a") as a, await log_in(proxy, "b") as b:
        allowed = await a.watch(b"a")
        denied = await (await b.open_watch_stream()).create_watch(b"a")
        assert (denied.canceled, denied.watch_id) == (True, -1)
        assert "permission denied" in denied.cancel_reason
        assert (await (await a.open_watch_stream()).create_watch(b"a", range_end=b"c")).canceled
        async with RpcClient(proxy) as anonymous:
            assert (
                "user name is empty"
                in (await (await anonymous.open_watch_stream()).create_watch(b"a")).cancel_reason
            )
        async with await log_in(proxy, "root") as root, await log_in(proxy, "a") as second_login:
            root_stream = await root.watch(b"a")
            await second_login.watch(b"a")
            revision = await a.put(b"a")
            assert await allowed.collect_revisions(revision) == await root_stream.collect_revisions(
                revision
            )
            await wait_for_watcher_count(member, 2)  # one for each user


@pytest.mark.slow
@async_test
async def test_invalid_token_on_upstream_reconnect_ends_stream(members: MemberFactory) -> None:
    """The stream ends with a status that tells the client to log in again and resume its
    watches."""
    member = start_single_member(members)
    proxy = start_grpc_proxy(members, [member])
    await enable_auth(proxy)
    async with await log_in(proxy, "a") as a, await log_in(proxy, "root") as root:
        stream = await a.watch(b"a")
        await wait_for_watcher_count(member, 1)
        await root("UserChangePassword", name="a", password="secret")  # invalidates a's token
        member.stop()
        member.start()
        with pytest.raises(RpcError, match="invalid auth token") as caught:
            await stream.receive()
        assert caught.value.code == Code.UNAVAILABLE
    async with await log_in(proxy, "a") as a:
        stream = await a.watch(b"a")
        assert await stream.collect_revisions(await a.put(b"a"))


@async_test
async def test_slow_client_catches_up(members: MemberFactory) -> None:
    member = start_single_member(members)
    proxy = start_grpc_proxy(members, [member])
    async with RpcClient(proxy) as slow, RpcClient(proxy) as fast, RpcClient(member) as writer:
        stalled = [await slow.watch(b"big", watch_id=1) for _ in range(10)]
        for stream in stalled:
            stream.call.rpc.pause_reading()
        fast_stream, before, written = await fast.watch(b"big"), read_peak_memory_mib(proxy), []
        for _ in range(60):
            written.append(await writer.put(b"big", bytes(200_000)))
            assert await fast_stream.collect_revisions(written[-1]) == written[-1:]
        assert read_peak_memory_mib(proxy) < before + 50, "must not buffer the unread 120 MB"
        for stream in stalled[:2]:
            stream.call.rpc.resume_reading()
            assert await stream.collect_revisions(written[-1]) == written
        last = await writer.put(b"big")
        assert await stalled[0].collect_revisions(last) == [last]
        await wait_for_watcher_count(member, 1)


@async_test
async def test_oversized_event_ends_stream(members: MemberFactory, member: MemberProcess) -> None:
    async with RpcClient(start_grpc_proxy(members, [member], "--max-recv-bytes=1000")) as client:
        stream = await client.watch(b"large")
        await client.put(b"large", bytes(2000))
        with pytest.raises(RpcError, match="larger than max"):
            await stream.receive()


@pytest.mark.slow
@async_test
async def test_disconnect_with_many_watches_does_not_disrupt_other_clients(
    members: MemberFactory,
) -> None:
    """The proxy resets thousands of calls at once, on a connection that other clients use, too."""
    # Use a dedicated member, because the shared one sends frequent progress notifications.
    member = start_single_member(members)
    proxy = start_grpc_proxy(members, [member])
    async with RpcClient(proxy) as staying:
        await staying.watch(b"staying")
        async with RpcClient(proxy) as leaving:
            stream = await leaving.open_watch_stream()
            for index in range(2600):
                stream.send(create_request={"key": b"many/%d" % index})
            await wait_for_watcher_count(member, 2601)
            before = count_grpc_calls(member, "Watch")
        await wait_for_watcher_count(member, 1)
        assert count_grpc_calls(member, "Watch") == before, "the upstream watch had to reconnect"


@pytest.mark.slow
@async_test
async def test_disconnect_with_many_observe_calls_does_not_disrupt_other_clients(
    member: MemberProcess, proxy: MemberProcess
) -> None:
    async with RpcClient(proxy) as staying:
        stream = await staying.watch(b"still here")
        before = count_grpc_calls(member, "Observe")
        async with RpcClient(proxy) as leaving:
            for _ in range(2600):
                (
                    await leaving.open_stream("/v3electionpb.Election/Observe", ())
                ).rpc.send_and_half_close(b"")
            await eventually(
                lambda: count_grpc_calls(member, "Observe") == before + 2600, "all calls"
            )
            before = count_grpc_calls(member, "Watch")
        await wait_for_watcher_count(member, 1)
        written = await staying.put(b"still here")
        assert await stream.collect_revisions(written) == [written]
        assert count_grpc_calls(member, "Watch") == before, "the upstream watch had to reconnect"


@pytest.mark.slow
@async_test
async def test_leader_loss_ends_only_calls_that_require_leader(members: MemberFactory) -> None:
    cluster = start_three_members(members)
    async with RpcClient(start_grpc_proxy(members, cluster[:1])) as client:
        lenient, strict = await client.watch(b"k"), await client.open_watch_stream(REQUIRE_LEADER)
        await strict.create_watch(b"k")
        for member in cluster[1:]:
            member.kill()
        with pytest.raises(RpcError, match="no leader"):
            await strict.receive()
        with pytest.raises(RpcError, match="no leader"):
            await (await client.open_watch_stream(REQUIRE_LEADER)).create_watch(b"k")
        assert await client.read_serializable(b"k") == {}
        cluster[1].start()
        await eventually(lambda: cluster[0].http_get("/health")[0] == 200, "a leader")
        assert await lenient.collect_revisions(await client.put(b"k")) == [2]


@async_test
async def test_unexpected_failure_of_a_shared_watch_ends_its_calls() -> None:
    """The clients would otherwise wait for events forever."""
    coalescer, owner = Mock(feeds={}, feed_count=0), Mock(metadata=())
    coalescer.upstream.open_stream.side_effect = KeyError("injected")
    feed = UpstreamWatchFeed(coalescer, FeedSpec(b"", None), 1)
    feed.watchers[Mock(owner=owner)] = None
    await eventually(lambda: owner.call.reject_request.called, "the end of the call")
    assert owner.call.reject_request.call_args.args[0] == Code.UNAVAILABLE
