"""A member fails under load: no acknowledged write is lost or applied twice, and no event is missed
or repeated. `--long` runs all cases, with more load."""

from __future__ import annotations

import asyncio
import signal
from contextlib import closing
from itertools import count, product
from time import monotonic

import pytest

from kvorum.common.h2.core import Limits, RpcError
from tests.harness.cluster import move_leader, start_all
from tests.harness.loops import story, until
from tests.harness.member import Member, MemberFactory
from tests.integration.proxy.proxy_kit import (
    LEADER,
    WATCHERS,
    Caller,
    eventually,
    front,
    metric,
    prepare,
    proxy_for,
    single,
    three,
    watchers,
)

DEFAULT = {("grpc-proxy", "leader", "SIGKILL"), ("gateway", "follower", "SIGKILL")}


async def arrange(cluster: list[Member], used: Member, role: str) -> None:
    """Make the member in use the leader, or a follower."""
    other = next(member for member in cluster if member is not used)
    await asyncio.to_thread(move_leader, cluster, used if role == "leader" else other)


class Load:
    """Writers that never repeat a key, and the events that a watcher has seen."""

    def __init__(self) -> None:
        self.acknowledged: dict[bytes, int] = {}
        self.seen: list[tuple[int, bytes]] = []
        self.failed, self.longest, self._last, self._numbers = 0, 0.0, monotonic(), count()

    async def write(self, caller: Caller) -> None:
        while True:
            key = b"k%d" % next(self._numbers)
            try:
                self.acknowledged[key] = await caller.put(key)
            except RpcError:
                self.failed += 1
                await asyncio.sleep(0.05)
            else:
                self.longest = max(self.longest, monotonic() - self._last)
                self._last = monotonic()

    async def more(self, writes: int) -> None:
        goal = len(self.acknowledged) + writes
        await until(lambda: len(self.acknowledged) >= goal)

    async def watch(self, caller: Caller, *, resumes: bool) -> None:
        while True:
            try:
                start = self.seen[-1][0] + 1 if self.seen else 1
                stream = await caller.watch(b"k", range_end=b"l", start_revision=start)
                while True:
                    response = await stream.next()
                    assert response.events, response
                    self.seen += [(one.kv.mod_revision, one.kv.key) for one in response.events]
            except RpcError:
                assert resumes, "the stream through the proxy has ended"
                await asyncio.sleep(0.05)

    async def check(self, survivor: Member) -> None:
        async with Caller(survivor) as caller:
            last = await caller.put(b"k-last")
            found = await caller("Range", key=b"k", range_end=b"l", revision=last)
        assert {kv.version for kv in found.kvs} == {1}, "a write was applied twice"
        stored = {kv.key: kv.mod_revision for kv in found.kvs}
        assert self.acknowledged.items() <= stored.items()
        await eventually(lambda: self.seen[-1][0] >= last, "the last event")
        expected = sorted((revision, key) for key, revision in stored.items())
        assert [event for event in self.seen if event[0] <= last] == expected


@pytest.mark.parametrize(
    ("command", "role", "failure"),
    [
        pytest.param(*case, marks=() if case in DEFAULT else pytest.mark.long)
        for case in product(
            ("gateway", "grpc-proxy"), ("leader", "follower"), ("SIGKILL", "SIGSTOP")
        )
    ],
)
@pytest.mark.slow
@story
async def test_the_member_in_use_fails(
    members: MemberFactory, pytestconfig: pytest.Config, *, command: str, role: str, failure: str
) -> None:
    long = pytestconfig.getoption("long")
    cluster, load, writes = three(members), Load(), 1500 if long else 150
    # The gateway knows nothing about calls, so its clients have to notice a member that hangs.
    limits = Limits(keepalive_interval=6.0, keepalive_timeout=2.0, handshake_timeout=2.0)
    caller = Caller(front(members, command, cluster), limits=limits)
    async with caller, asyncio.TaskGroup() as group:
        watching = group.create_task(load.watch(caller, resumes=command == "gateway"))
        used = await in_use(cluster)
        await arrange(cluster, used, role)
        writers = [group.create_task(load.write(caller)) for _ in range(16)]
        await load.more(writes)
        assert used.process is not None
        used.process.send_signal(signal.Signals[failure])
        await load.more(writes)
        for writer in writers:
            writer.cancel()
        await load.check(next(member for member in cluster if member is not used))
        watching.cancel()
    print(
        f"{command}, {role}, {failure}: {len(load.acknowledged)} acknowledged, {load.failed}"
        f" failed, {len(load.seen)} events, longest pause {load.longest:.1f} s"
    )


async def in_use(cluster: list[Member]) -> Member:
    await eventually(lambda: any(metric(member, WATCHERS) for member in cluster), "a watcher")
    [used] = [member for member in cluster if metric(member, WATCHERS)]
    return used


@pytest.mark.slow
@story
async def test_a_lease_is_renewed_before_probes_notice_a_hung_member(
    members: MemberFactory,
) -> None:
    cluster = three(members)
    proxy = proxy_for(members, cluster)
    async with Caller(proxy) as caller:
        await caller.watch(b"shows which member is in use")
        used = await in_use(cluster)
        await arrange(cluster, used, "follower")
        lease = (await caller("LeaseGrant", TTL=60)).ID
        assert used.process is not None
        used.process.send_signal(signal.SIGSTOP)
        assert (await caller("LeaseKeepAlive", ID=lease)).TTL == 60
        assert "member failed" in proxy.log_text()
        used.kill()


@pytest.mark.slow
@story
async def test_a_watch_is_created_while_the_member_fails(members: MemberFactory) -> None:
    cluster = three(members)
    proxy = proxy_for(members, cluster)
    async with Caller(proxy) as caller:
        stream = await caller.watch(b"first")
        used = await in_use(cluster)
        await arrange(cluster, used, "follower")
        assert used.process is not None
        used.process.send_signal(signal.SIGSTOP)
        stream.send(create_request={"key": b"second"})
        received = 'grpc_server_msg_received_total{grpc_method="Watch".*'
        await eventually(lambda: metric(proxy, received) == 2, "the request")
        used.kill()
        assert (await stream.next()).watch_id == 1
        await watchers(await in_use([one for one in cluster if one is not used]), 2)
        assert await stream.revisions(await caller.put(b"second")) == [2]


@pytest.mark.slow
@story
async def test_streams_outlast_a_time_without_a_quorum(members: MemberFactory) -> None:
    """A watch that was opened again would find its revision compacted."""
    survivor, *others = three(members)
    async with Caller(proxy_for(members, [survivor])) as caller:
        quiet = await caller.watch(b"quiet")
        await watchers(survivor, 1)
        needing_leader = await caller.watching(LEADER)
        await needing_leader.create(b"quiet")
        for _ in range(5):
            revision = await caller.put(b"other")
        await caller("Compact", revision=revision)
        for member in others:
            member.kill()
        with pytest.raises(RpcError, match="no leader"):
            await needing_leader.next()
        await asyncio.to_thread(start_all, others)
        written = await caller.put(b"quiet")
        assert await quiet.revisions(written) == [written]


@pytest.mark.slow
@story
async def test_a_dead_connection_to_the_only_member_is_replaced(members: MemberFactory) -> None:
    member, relays = single(members), []

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            with closing(target):
                while data := await source.read(1 << 16):
                    target.write(data)

        from_member, to_member = await asyncio.open_connection("127.0.0.1", member.client_port)
        relays.append(writer.transport)
        await asyncio.gather(copy(reader, to_member), copy(from_member, writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as firewall:
        endpoints = f"--endpoints=127.0.0.1:{firewall.sockets[0].getsockname()[1]}"
        proxy = prepare(members, "grpc-proxy", endpoints).start()
        async with Caller(proxy) as caller, Caller(member) as direct:
            stream = await caller.watch(b"k")
            await watchers(member, 1)
            relays[0].pause_reading()  # type: ignore[attr-defined]
            await eventually(lambda: "does not respond" in proxy.log_text(), "the detection")
            assert await stream.revisions(await direct.put(b"k")) == [2]
        proxy.kill()
        for transport in relays:
            transport.abort()
