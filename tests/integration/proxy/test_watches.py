"""Watches through the proxy are merged, but each behaves as if a member served it."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.common.errors import Code
from kvorum.common.h2.core import RpcError
from tests.harness.loops import story
from tests.harness.member import Member, MemberFactory
from tests.integration.proxy.proxy_kit import (
    LEADER,
    Caller,
    calls,
    enable_auth,
    eventually,
    log_in,
    memory,
    metric,
    proxy_for,
    single,
    three,
    watchers,
)

NO_PUTS, DELETED = 0, 1


@pytest.mark.parametrize("shared", [False, True], ids=["many connections", "one stream"])
@pytest.mark.slow
@story
async def test_identical_watches_cost_the_cluster_one(
    member: Member, proxy: Member, pytestconfig: pytest.Config, shared: bool
) -> None:
    total = 10_000 if pytestconfig.getoption("long") else 1000
    callers = [Caller(proxy) for _ in range(1 if shared else total // 10)]
    streams = [await one.watching() for one in callers for _ in range(1 if shared else 10)]
    each = total // len(streams)
    for stream in streams:
        for _ in range(each):
            stream.send(create_request={"key": b"same"})
    for stream in streams:
        assert [(await stream.next()).watch_id for _ in range(each)] == list(range(each))
    await watchers(member, 1)
    assert metric(proxy, "etcd_grpc_proxy_watchers_coalescing_total") == total - 1
    started = asyncio.get_running_loop().time()
    revision = await callers[0].put(b"same")
    for stream in streams:
        responses = [await stream.next() for _ in range(each)]
        assert sorted(response.watch_id for response in responses) == list(range(each))
        assert {e.kv.mod_revision for one in responses for e in one.events} == {revision}
    seconds = asyncio.get_running_loop().time() - started
    print(f"{total} watches, {len(callers)} connections: {seconds:.2f} s, {memory(proxy)} MiB")
    await watchers(member, 1)
    for caller in callers:
        await caller.close()
    await watchers(member, 0)
    assert metric(proxy, "etcd_grpc_proxy_watchers_coalescing_total") == 0


@story
async def test_watches_with_different_starts_merge(member: Member, proxy: Member) -> None:
    async with Caller(proxy) as caller:
        written = [await caller.put(b"starts") for _ in range(4)]
        first = written[0]
        starts = [first + 4, first + 2, first, first + 1, first + 6]
        streams = [await caller.watch(b"starts", start_revision=start) for start in starts]
        written += [await caller.put(b"starts") for _ in range(4)]
        for start, stream in zip(starts, streams, strict=True):
            assert await stream.revisions(written[-1]) == written[start - first :]
        await watchers(member, 1)
        last = await caller.put(b"starts")
        assert [await stream.revisions(last) for stream in streams] == [[last]] * 5


@story
async def test_watches_that_start_during_writes(member: Member, proxy: Member) -> None:
    async with Caller(proxy) as caller, Caller(member) as writer:

        async def write() -> int:
            return max([await writer.put(b"busy") for _ in range(200)])

        writing, streams = asyncio.create_task(write()), []
        while not writing.done() and len(streams) < 30:
            stream = await caller.watching()
            streams.append((stream, (await stream.create(b"busy")).header.revision))
        await writing
        last = await writer.put(b"busy")
        for stream, created in streams:
            assert await stream.revisions(last) == list(range(created + 1, last + 1))
        await watchers(member, 1)


@story
async def test_options_are_kept_apart(proxy: Member) -> None:
    async with Caller(proxy) as caller:
        plain, previous = await caller.watch(b"o"), await caller.watch(b"o", prev_kv=True)
        deletions = await caller.watch(b"o", filters=[NO_PUTS])
        prefix = await caller.watch(b"o", range_end=b"p")
        other, put = await caller.put(b"o2"), await caller.put(b"o", b"1")
        await caller("DeleteRange", key=b"o")
        assert await prefix.revisions(put + 1) == [other, put, put + 1]
        for stream, value in ((plain, b""), (previous, b"1"), (deletions, b"")):
            while (event := (await stream.next()).events[-1]).type != DELETED:
                assert stream is not deletions
            assert event.prev_kv.value == value


@story
async def test_ids_and_refusals_are_a_members(member: Member, proxy: Member) -> None:
    async def conversation(server: Member) -> list[object]:
        async with Caller(server) as caller:
            stream = await caller.watching()
            options = [{"watch_id": 1}, {}, {}, {"watch_id": 1}, {"range_end": b"a"}]
            said = [await stream.create(b"id", **one) for one in options]
            said.append(await stream.create(b"id", start_revision=-1))
            for id in (77, 1):
                stream.send(cancel_request={"watch_id": id})
            said.append(await stream.next())
            said.append(await stream.create(b"id", watch_id=1))
            await stream.call.end()
            await caller.put(b"id")
            ids = {(await stream.next()).watch_id for _ in range(3)}
            return [ids, *((r.watch_id, r.created, r.canceled, r.cancel_reason) for r in said)]

    assert await conversation(proxy) == await conversation(member)


@story
async def test_progress_requests(member: Member, proxy: Member) -> None:
    async with Caller(proxy) as caller, Caller(member) as writer:
        stream = await caller.watching()
        now = (await stream.create(b"p1")).header.revision
        await stream.create(b"p2")
        for _ in range(3):  # the first time, nothing has been written since the watches started
            stream.send(progress_request={})
            response = await stream.next()
            assert (response.watch_id, response.header.revision) == (-1, now)
            now = await writer.put(b"unwatched")
        for _ in range(20):
            now = await writer.put(b"p1")
            stream.send(progress_request={})
            assert await stream.revisions(now) == [now], "the event comes first"
            assert (await stream.next()).header.revision == now
        await stream.create(b"p3", start_revision=now + 1000)
        stream.send(progress_request={})
        assert (await stream.create(b"p4")).created, "no progress for a watch in the future"


@story
async def test_only_those_who_ask_get_progress_notifications(proxy: Member) -> None:
    async with Caller(proxy) as caller:
        silent = await caller.watch(b"n")
        notified = await caller.watch(b"n", progress_notify=True)
        now = await caller.put(b"unwatched")
        while (response := await notified.next()).header.revision < now:
            pass
        assert (response.watch_id, len(response.events)) == (0, 0)
        assert await silent.revisions(await caller.put(b"n")) == [now + 1]


@story
async def test_a_compacted_watch_ends_alone(member: Member, proxy: Member) -> None:
    async with Caller(proxy) as caller:
        old, kept = await caller.put(b"c"), await caller.put(b"c")
        await caller("Compact", revision=kept)
        stream = await caller.watch(b"c")
        assert (await stream.create(b"c", start_revision=old)).watch_id == 1
        ended = await stream.next()
        assert (ended.watch_id, ended.canceled, ended.compact_revision) == (1, True, kept)
        assert await stream.revisions(await caller.put(b"c")) == [kept + 1]
        await watchers(member, 1)


@story
async def test_compaction_ends_only_some_watchers_of_a_feed(members: MemberFactory) -> None:
    member = single(members)
    async with Caller(proxy_for(members, [member])) as caller:
        early = await caller.watch(b"c")
        now = max([await caller.put(b"unwatched") for _ in range(3)])
        late = await caller.watch(b"c")
        await watchers(member, 1)
        await caller("Compact", revision=now, physical=True)
        member.kill()
        member.start()
        ended = await early.next()
        assert (ended.canceled, ended.compact_revision) == (True, now)
        assert await late.revisions(await caller.put(b"c")) == [now + 1]


@story
async def test_each_watcher_needs_permission(members: MemberFactory) -> None:
    member = single(members)
    proxy = proxy_for(members, [member])
    await enable_auth(proxy)
    async with await log_in(proxy, "a") as a, await log_in(proxy, "b") as b:
        allowed = await a.watch(b"a")
        refused = await (await b.watching()).create(b"a")
        assert (refused.canceled, refused.watch_id) == (True, -1)
        assert "permission denied" in refused.cancel_reason
        assert (await (await a.watching()).create(b"a", range_end=b"c")).canceled
        async with Caller(proxy) as nobody:
            assert (
                "user name is empty" in (await (await nobody.watching()).create(b"a")).cancel_reason
            )
        async with await log_in(proxy, "root") as root:
            also = await root.watch(b"a")
            revision = await a.put(b"a")
            assert await allowed.revisions(revision) == await also.revisions(revision)
            await watchers(member, 1)


@pytest.mark.slow
@story
async def test_a_token_that_has_expired_when_the_feed_reconnects(members: MemberFactory) -> None:
    """The call ends with a status after which clients log in again and resume."""
    member = single(members)
    proxy = proxy_for(members, [member])
    await enable_auth(proxy)
    async with await log_in(proxy, "a") as a, await log_in(proxy, "root") as root:
        stream = await a.watch(b"a")
        await watchers(member, 1)
        await root("UserChangePassword", name="a", password="secret")  # invalidates a's token
        member.stop()
        member.start()
        with pytest.raises(RpcError, match="invalid auth token") as caught:
            await stream.next()
        assert caught.value.code == Code.UNAVAILABLE
    async with await log_in(proxy, "a") as a:
        stream = await a.watch(b"a")
        assert await stream.revisions(await a.put(b"a"))


@story
async def test_a_slow_client_catches_up(members: MemberFactory) -> None:
    member = single(members)
    proxy = proxy_for(members, [member])
    async with Caller(proxy) as slow, Caller(proxy) as fast, Caller(member) as writer:
        stalled = [await slow.watch(b"big", watch_id=1) for _ in range(10)]
        for stream in stalled:
            stream.call.rpc.pause_reading()
        reading, before, written = await fast.watch(b"big"), memory(proxy), []
        for _ in range(60):
            written.append(await writer.put(b"big", bytes(200_000)))
            assert await reading.revisions(written[-1]) == written[-1:]
        assert memory(proxy) < before + 50, "120 MB are unread"
        for stream in stalled[:2]:
            stream.call.rpc.resume_reading()
            assert await stream.revisions(written[-1]) == written
        last = await writer.put(b"big")
        assert await stalled[0].revisions(last) == [last]
        await watchers(member, 1)


@story
async def test_an_event_above_the_limit_ends_the_call(
    members: MemberFactory, member: Member
) -> None:
    async with Caller(proxy_for(members, [member], "--max-recv-bytes=1000")) as caller:
        stream = await caller.watch(b"large")
        await caller.put(b"large", bytes(2000))
        with pytest.raises(RpcError, match="larger than max"):
            await stream.next()


@pytest.mark.slow
@story
async def test_leaving_with_many_watches_does_not_disturb_others(members: MemberFactory) -> None:
    """A member closes a connection that resets more than 2,000 calls at once."""
    member = single(members)  # the shared one sends each watch five progress notices per second
    proxy = proxy_for(members, [member])
    async with Caller(proxy) as staying:
        await staying.watch(b"staying")
        async with Caller(proxy) as leaving:
            stream = await leaving.watching()
            for index in range(2600):
                stream.send(create_request={"key": b"many/%d" % index})
            await watchers(member, 2601)
            before = calls(member, "Watch")
        await watchers(member, 1)
        assert calls(member, "Watch") == before, "the remaining feed had to reconnect"


@pytest.mark.slow
@story
async def test_leaving_with_many_other_calls_does_not_disturb_others(
    member: Member, proxy: Member
) -> None:
    async with Caller(proxy) as staying:
        stream = await staying.watch(b"still here")
        before = calls(member, "Observe")
        async with Caller(proxy) as leaving:
            for _ in range(2600):
                (await leaving.stream("/v3electionpb.Election/Observe", ())).rpc.send_only(b"")
            await eventually(lambda: calls(member, "Observe") == before + 2600, "all calls")
            before = calls(member, "Watch")
        await watchers(member, 1)
        written = await staying.put(b"still here")
        assert await stream.revisions(written) == [written]
        assert calls(member, "Watch") == before, "the remaining feed had to reconnect"


@pytest.mark.slow
@story
async def test_only_calls_that_require_a_leader_end_without_one(members: MemberFactory) -> None:
    cluster = three(members)
    async with Caller(proxy_for(members, cluster[:1])) as caller:
        patient, strict = await caller.watch(b"k"), await caller.watching(LEADER)
        await strict.create(b"k")
        for member in cluster[1:]:
            member.kill()
        with pytest.raises(RpcError, match="no leader"):
            await strict.next()
        with pytest.raises(RpcError, match="no leader"):
            await (await caller.watching(LEADER)).create(b"k")
        assert await caller.read(b"k") == {}
        cluster[1].start()
        await eventually(lambda: cluster[0].http("/health")[0] == 200, "a leader")
        assert await patient.revisions(await caller.put(b"k")) == [2]
