"""Who sends how much, as a member tells it."""

from __future__ import annotations

import asyncio
import json
import time
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import insightpb
from kvorum.common.types import Principal
from kvorum.embed import Cluster, Member
from kvorum.member.api.methods import METHODS
from kvorum.member.server.sidecar import sampling
from kvorum.sidecar.insight.traffic_answer import ABOUT_KEYS
from kvorum.sidecar.insight.traffic_past import INTERVAL, Past
from tests.harness.embedded import Client, op, read, serving, status, story
from tests.harness.observing import insight_of
from tests.harness.rpc import LEASE_GRANT, RANGE, TXN, Rpc
from tests.harness.users import checking_users

_RPC = METHODS["/insightpb.Insight/Traffic"]
TRAFFIC = Rpc(_RPC.path, _RPC.request, _RPC.response)
LOCK, UNLOCK, CAMPAIGN, RESIGN = (
    Rpc(rpc.path, rpc.request, rpc.response)
    for rpc in (
        METHODS[f"/{name}"]
        for name in (
            "v3lockpb.Lock/Lock",
            "v3lockpb.Lock/Unlock",
            "v3electionpb.Election/Campaign",
            "v3electionpb.Election/Resign",
        )
    )
)


async def begin(*members: Member) -> None:
    """Count from here on, in one interval however long the test takes."""
    now = time.time() // INTERVAL * INTERVAL
    for member in members:
        await insight_of(member)
        member.server.reporter._unix_time = lambda: now
        traffic = (await insight_of(member)).traffic
        traffic.end_interval()
        traffic.past = Past()


async def pass_time(member: Member, seconds: float) -> None:
    """Let the clock of the counts go on."""
    now = member.server.reporter._unix_time() + seconds
    member.server.reporter._unix_time = lambda: now


async def end(*members: Member) -> None:
    """What was counted since can be asked for."""
    for member in members:
        (await insight_of(member)).traffic.end_interval()


def calls(loads: Any, field: str) -> dict[Any, float]:
    """The calls of an interval, by a column of a table."""
    return {getattr(load, field): round(load.calls * 5) for load in loads}


async def ask(client: Client, **fields: Any) -> insightpb.TrafficResponse:
    answer = await client.call(TRAFFIC, **fields)
    assert isinstance(answer, insightpb.TrafficResponse)
    return answer


@story
async def test_a_request_without_an_end_can_be_used_again(tmp_path: Path) -> None:
    """Doctor and the dashboard keep theirs, and must not stay at the time of its first use."""
    async with serving(tmp_path) as (member, _):
        request = insightpb.TrafficRequest()
        await (await insight_of(member)).ask("Traffic", request)
        assert request == insightpb.TrafficRequest()


@story
async def test_each_of_few_calls_is_counted(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await begin(member)
        for number in range(20):
            await client.put(b"/app/jobs/%d" % number, b"x" * 100)
        for _ in range(30):
            await client.call(RANGE, key=b"/app/leader")
        await client.call(TXN, success=[op("put", key=b"/app/jobs/1", value=b"")])
        await end(member)
        answer = await ask(client)
        found = calls(answer.methods, "method")
        assert (found["Put"], found["Range"], found["Txn"]) == (20, 30, 1)
        assert calls(answer.prefixes, "prefix") == {b"/app/leader": 30, b"/app/jobs/": 21}
        assert [load.address for load in answer.addresses] == ["127.0.0.1"]
        lines = {(one.quantity, one.member): one.values for one in answer.lines}
        assert round(lines[insightpb.Line.CALLS, ""][-1] * 5) == round(answer.all.calls * 5)
        assert lines[insightpb.Line.CALLS, "m"] == lines[insightpb.Line.CALLS, ""]
        assert 0 < lines[insightpb.Line.SECONDS, ""][-1] < 10
        assert answer.slowest[0].seconds >= answer.slowest[-1].seconds > 0


@story
async def test_who_begins_to_send_is_seen_at_once(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await begin(member)
        for _ in range(30):
            await client.call(RANGE, key=b"/app/leader")
        await pass_time(member, 2)
        for _ in range(2):  # to look changes nothing
            [load] = (await ask(client, method="Range")).prefixes
            assert (load.prefix, load.calls) == (b"/app/leader", 15)
        await pass_time(member, 3)  # this ends the interval
        [load] = (await ask(client, method="Range")).prefixes
        assert round(load.calls * 5) == 30


@story
async def test_who_waits_on_purpose_is_not_slow(tmp_path: Path) -> None:
    """Those who watch, and those who want a lock or an office that others have."""
    async with serving(tmp_path) as (member, client):
        await begin(member)
        for lease in (1, 2):
            await client.call(LEASE_GRANT, ID=lease, TTL=600)
        held = await client.call(LOCK, name=b"/lock", lease=1)
        led = await client.call(CAMPAIGN, name=b"/leader", lease=1)
        watch = await client.stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"/lock", range_end=b"/lock0")
        await watch.send(pb.WatchRequest(create_request=create).SerializeToString())
        waiting = [
            asyncio.ensure_future(client.call(LOCK, name=b"/lock", lease=2)),
            asyncio.ensure_future(client.call(CAMPAIGN, name=b"/leader", lease=2)),
        ]
        for _ in range(2):
            await read(watch, pb.WatchResponse)  # it exists, and the second one waits for the lock
        for _ in range(5):
            await client.put(b"/app/a")
        await client.call(UNLOCK, key=held.key)
        await client.call(RESIGN, leader=led.leader)
        await asyncio.gather(*waiting)
        watch.cancel()
        await end(member)
        answer = await ask(client, local=True)
        assert {"Lock", "Campaign", "Put"} <= {load.method for load in answer.methods}
        (times,) = (one.times[-1] for one in answer.lines if one.quantity == one.SECONDS)
        assert round(sum(times.calls) * 5) == 5
        assert {slow.method for slow in answer.slowest} <= {"Put", "LeaseGrant"}


@story
async def test_filters_leave_their_own_column_aside(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await begin(member)
        await client.put(b"/a/1")
        await client.put(b"/a/2")
        await client.error(RANGE, key=b"/b/1", revision=10**9)
        await end(member)
        errors_of = {load.method: round(load.errors * 5) for load in (await ask(client)).methods}
        assert (errors_of["Range"], errors_of["Put"]) == (1, 0)
        answer = await ask(client, method="Put")
        assert calls(answer.prefixes, "prefix") == {b"/a/": 2}
        assert {"Put", "Range"} <= calls(answer.methods, "method").keys()
        chosen = [line for line in answer.lines if line.chosen]
        assert round(chosen[0].values[-1] * 5) == 2
        assert {slow.method for slow in answer.slowest} == {"Put"}
        await end(member)
        again = await ask(client)
        assert "Traffic" in {load.method for load in again.methods}
        assert "Traffic" not in {slow.method for slow in again.slowest}


@story
async def test_the_gateway_counts_and_answers(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, _):
        await begin(member)

        def post(path: str, **body: str) -> Any:
            url = f"{member.client_url}/v3/{path}"
            with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=20) as answer:
                return json.load(answer)

        await asyncio.to_thread(post, "kv/put", key="YQ==", value="YQ==")
        await end(member)
        answer = await asyncio.to_thread(post, "insight/traffic")
        assert "Put" in {load["method"] for load in answer["methods"]}


@story
async def test_members_are_put_together(tmp_path: Path) -> None:
    del tmp_path
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        await begin(*cluster.members)
        clients = [Client(member.config) for member in cluster.members]
        try:
            for number, client in enumerate(clients):
                for _ in range(10 * (number + 1)):
                    await client.call(RANGE, key=b"/app/leader", serializable=True)
            await end(*cluster.members)
            whole = await ask(clients[0])
            assert calls(whole.prefixes, "prefix") == {b"/app/leader": 60}
            assert not whole.silent
            values = {
                line.member: round(line.values[-1] * 5)
                for line in whole.lines
                if line.quantity == insightpb.Line.CALLS
            }
            assert values[""] == sum(values[name] for name in ("m1", "m2", "m3"))
            alone = await ask(clients[1], local=True)
            assert calls(alone.prefixes, "prefix") == {b"/app/leader": 20}
            assert {slow.member for slow in whole.slowest} <= {"m1", "m2", "m3"}
            await cluster.members[2].stop()
            assert [one.name for one in (await ask(clients[0])).silent] == ["m3"]
        finally:
            for client in clients:
                await client.close()


@story
async def test_users_are_told_apart_and_only_root_may_ask(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await begin(site.member)
        someone = await site.client("open")
        await someone.put(b"t/1")
        await end(site.member)
        users = {load.user: load for load in (await ask(site.root)).users}
        assert users["open"].calls > 0
        assert await someone.error(TRAFFIC) == status(errors.PermissionDenied)
        senders = (await ask(site.root, user="open")).senders
        assert [(load.user, load.address, load.prefix) for load in senders] == [
            ("open", "127.0.0.1", b"t/1")
        ]


@story
async def test_watches_and_their_events_belong_to_who_watches(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await begin(member)
        stream = await client.stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"/app/", range_end=b"/app0")
        await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
        await read(stream, pb.WatchResponse)
        await client.put(b"/app/a", b"x" * 10_000)
        await read(stream, pb.WatchResponse)
        await end(member)
        methods = {load.method: load for load in (await ask(client)).methods}
        assert methods["Watch"].watches == 1
        assert methods["Watch"].bytes * 5 > 10_000
        stream.cancel()


@story
async def test_a_large_answer_is_counted_even_among_many_small_ones(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await begin(member)
        await client.put(b"/large/a", b"x" * 200_000)
        for _ in range(600):
            await client.call(RANGE, key=b"/small/a", serializable=True)
        for _ in range(3):
            await client.call(RANGE, key=b"/large/a", serializable=True)
        await end(member)
        answer = await ask(client, method="Range")
        sizes = {load.prefix: load.bytes * 5 for load in answer.prefixes}
        assert 600_000 < sizes[b"/large/a"] < 620_000
        ranges = next(load for load in answer.methods if load.method == "Range")
        assert round(ranges.calls * 5) == 603


@story
async def test_a_late_call_is_among_the_slowest_with_its_steps(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await begin(member)
        upkeep = member.server.upkeep
        upkeep.steps.took("syncing the log", 0.5)
        call = SimpleNamespace(
            path="/etcdserverpb.KV/Put", peer="10.0.0.9:1", principal=Principal("app", 3)
        )
        upkeep.late.add(call, 0.7, pb.PutRequest(key=b"/slow"), b"answer")
        upkeep.late.look()
        await end(member)
        slow = (await ask(client)).slowest[0]
        assert (slow.user, slow.address, slow.method) == ("app", "10.0.0.9", "Put")
        assert (slow.key, slow.member, slow.result, slow.seconds) == (b"/slow", "m", "ok", 0.7)
        assert slow.steps[0].name == "syncing the log"


def test_both_processes_know_which_methods_have_keys() -> None:
    assert set(ABOUT_KEYS) == {path.rpartition("/")[2] for path in sampling._WHERE}
