"""When a member fails under load, no acknowledged write is lost or applied twice, and no event is
missed or repeated. `--long` runs all cases, with more load."""

from __future__ import annotations

import asyncio
import signal
from contextlib import closing
from itertools import count, product
from time import monotonic

import pytest

from harness.async_runner import async_test, poll_until
from harness.member_process import MemberFactory, MemberProcess
from harness.process_cluster import move_leader, start_members
from kvorum._wire.http2.core import Limits, RpcError
from tests.integration.operations.proxy.proxy_harness import (
    REQUIRE_LEADER,
    WATCHER_COUNT_METRIC,
    RpcClient,
    create_proxy_process,
    eventually,
    read_metric,
    start_gateway_or_proxy,
    start_grpc_proxy,
    start_single_member,
    start_three_members,
    wait_for_watcher_count,
)

DEFAULT_CASES = {("grpc-proxy", "leader", "SIGKILL"), ("gateway", "follower", "SIGKILL")}


async def assign_raft_role(
    cluster: list[MemberProcess], upstream: MemberProcess, role: str
) -> None:
    """Transfer leadership so that `upstream` has the given role."""
    other = next(member for member in cluster if member is not upstream)
    await asyncio.to_thread(move_leader, cluster, upstream if role == "leader" else other)


class FailoverWorkload:
    """Writes unique keys, and records the acknowledged writes and the watch events."""

    def __init__(self) -> None:
        self.acknowledged: dict[bytes, int] = {}
        self.events: list[tuple[int, bytes]] = []
        self.failed, self.longest_pause, self._last_write_at, self._numbers = (
            0,
            0.0,
            monotonic(),
            count(),
        )

    async def write_forever(self, client: RpcClient) -> None:
        while True:
            key = b"k%d" % next(self._numbers)
            try:
                self.acknowledged[key] = await client.put(key)
            except RpcError:
                self.failed += 1
                await asyncio.sleep(0.05)
            else:
                self.longest_pause = max(self.longest_pause, monotonic() - self._last_write_at)
                self._last_write_at = monotonic()

    async def wait_for_writes(self, writes: int) -> None:
        goal = len(self.acknowledged) + writes
        await poll_until(lambda: len(self.acknowledged) >= goal)

    async def watch_forever(self, client: RpcClient, *, resumes: bool) -> None:
        while True:
            try:
                start = self.events[-1][0] + 1 if self.events else 1
                stream = await client.watch(b"k", range_end=b"l", start_revision=start)
                while True:
                    response = await stream.receive()
                    assert response.events, response
                    self.events += [
                        (event.kv.mod_revision, event.kv.key) for event in response.events
                    ]
            except RpcError:
                assert resumes, "the stream through the proxy has ended"
                await asyncio.sleep(0.05)

    async def verify_writes_and_events(self, survivor: MemberProcess) -> None:
        async with RpcClient(survivor) as client:
            last = await client.put(b"k-last")
            response = await client("Range", key=b"k", range_end=b"l", revision=last)
        assert {kv.version for kv in response.kvs} == {1}, "a write was applied twice"
        stored = {kv.key: kv.mod_revision for kv in response.kvs}
        assert self.acknowledged.items() <= stored.items()
        await eventually(lambda: self.events[-1][0] >= last, "the last event")
        expected = sorted((revision, key) for key, revision in stored.items())
        assert [event for event in self.events if event[0] <= last] == expected


@pytest.mark.parametrize(
    ("command", "role", "failure"),
    [
        pytest.param(*case, marks=() if case in DEFAULT_CASES else pytest.mark.long)
        for case in product(
            ("gateway", "grpc-proxy"), ("leader", "follower"), ("SIGKILL", "SIGSTOP")
        )
    ],
)
@pytest.mark.slow
@async_test
async def test_failover_loses_no_writes_or_events(
    members: MemberFactory, pytestconfig: pytest.Config, *, command: str, role: str, failure: str
) -> None:
    long = pytestconfig.getoption("long")
    cluster, workload, writes = (
        start_three_members(members),
        FailoverWorkload(),
        1500 if long else 150,
    )
    # The gateway only forwards TCP traffic, so clients must detect a hung member themselves.
    limits = Limits(keepalive_interval=6.0, keepalive_timeout=2.0, handshake_timeout=2.0)
    client = RpcClient(start_gateway_or_proxy(members, command, cluster), limits=limits)
    async with client, asyncio.TaskGroup() as group:
        watch_task = group.create_task(workload.watch_forever(client, resumes=command == "gateway"))
        upstream = await find_upstream_member(cluster)
        await assign_raft_role(cluster, upstream, role)
        writers = [group.create_task(workload.write_forever(client)) for _ in range(16)]
        await workload.wait_for_writes(writes)
        assert upstream.process is not None
        upstream.process.send_signal(signal.Signals[failure])
        await workload.wait_for_writes(writes)
        for writer in writers:
            writer.cancel()
        await workload.verify_writes_and_events(
            next(member for member in cluster if member is not upstream)
        )
        watch_task.cancel()
    print(
        f"{command}, {role}, {failure}: "
        f"{len(workload.acknowledged)} acknowledged, {workload.failed}"
        f" failed, {len(workload.events)} events, longest pause {workload.longest_pause:.1f} s"
    )


async def find_upstream_member(cluster: list[MemberProcess]) -> MemberProcess:
    await eventually(
        lambda: any(read_metric(member, WATCHER_COUNT_METRIC) for member in cluster), "a watcher"
    )
    [upstream] = [member for member in cluster if read_metric(member, WATCHER_COUNT_METRIC)]
    return upstream


@pytest.mark.slow
@async_test
async def test_lease_is_renewed_before_probes_detect_hung_member(
    members: MemberFactory,
) -> None:
    cluster = start_three_members(members)
    proxy = start_grpc_proxy(members, cluster)
    async with RpcClient(proxy) as client:
        await client.watch(b"shows which member is in use")
        upstream = await find_upstream_member(cluster)
        await assign_raft_role(cluster, upstream, "follower")
        lease = (await client("LeaseGrant", TTL=60)).ID
        assert upstream.process is not None
        upstream.process.send_signal(signal.SIGSTOP)
        assert (await client("LeaseKeepAlive", ID=lease)).TTL == 60
        assert "member failed" in proxy.log_text()
        upstream.kill()


@pytest.mark.slow
@async_test
async def test_watch_creation_survives_member_failure(members: MemberFactory) -> None:
    cluster = start_three_members(members)
    proxy = start_grpc_proxy(members, cluster)
    async with RpcClient(proxy) as client:
        stream = await client.watch(b"first")
        upstream = await find_upstream_member(cluster)
        await assign_raft_role(cluster, upstream, "follower")
        assert upstream.process is not None
        upstream.process.send_signal(signal.SIGSTOP)
        stream.send(create_request={"key": b"second"})
        received = 'grpc_server_msg_received_total{grpc_method="Watch".*'
        await eventually(lambda: read_metric(proxy, received) == 2, "the request")
        upstream.kill()
        assert (await stream.receive()).watch_id == 1
        await wait_for_watcher_count(
            await find_upstream_member([member for member in cluster if member is not upstream]), 2
        )
        assert await stream.collect_revisions(await client.put(b"second")) == [2]


@pytest.mark.slow
@async_test
async def test_watch_streams_survive_quorum_loss(members: MemberFactory) -> None:
    """The proxy must keep its upstream watch open. If it closed the watch, it could not reopen it,
    because the start revision has been compacted."""
    survivor, *others = start_three_members(members)
    async with RpcClient(start_grpc_proxy(members, [survivor])) as client:
        quiet = await client.watch(b"quiet")
        await wait_for_watcher_count(survivor, 1)
        leader_stream = await client.open_watch_stream(REQUIRE_LEADER)
        await leader_stream.create_watch(b"quiet")
        for _ in range(5):
            revision = await client.put(b"other")
        await client("Compact", revision=revision)
        for member in others:
            member.kill()
        with pytest.raises(RpcError, match="no leader"):
            await leader_stream.receive()
        await asyncio.to_thread(start_members, others)
        written = await client.put(b"quiet")
        assert await quiet.collect_revisions(written) == [written]


@pytest.mark.slow
@async_test
async def test_dead_connection_to_only_member_is_replaced(members: MemberFactory) -> None:
    member, relays = start_single_member(members), []

    async def relay_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def copy_bytes(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            with closing(target):
                while data := await source.read(1 << 16):
                    target.write(data)

        from_member, to_member = await asyncio.open_connection("127.0.0.1", member.client_port)
        relays.append(writer.transport)
        await asyncio.gather(copy_bytes(reader, to_member), copy_bytes(from_member, writer))

    async with await asyncio.start_server(relay_connection, "127.0.0.1", 0) as firewall:
        endpoints = f"--endpoints=127.0.0.1:{firewall.sockets[0].getsockname()[1]}"
        proxy = create_proxy_process(members, "grpc-proxy", endpoints).start()
        async with RpcClient(proxy) as client, RpcClient(member) as direct:
            stream = await client.watch(b"k")
            await wait_for_watcher_count(member, 1)
            relays[0].pause_reading()
            await eventually(lambda: "does not respond" in proxy.log_text(), "the detection")
            assert await stream.collect_revisions(await direct.put(b"k")) == [2]
        proxy.kill()
        for transport in relays:
            transport.abort()
