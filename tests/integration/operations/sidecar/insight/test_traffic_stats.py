"""Tests for the traffic statistics that running members report."""

from __future__ import annotations

import asyncio
import json
import time
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.auth_enabled_member import run_member_with_auth
from harness.embedded_cluster import Cluster
from harness.embedded_member import (
    MemberClient,
    async_test,
    read_stream_message,
    run_embedded_member,
    to_grpc_status,
    txn_op,
)
from harness.grpc_client import LEASE_GRANT, RANGE, TXN, RpcMethod
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from harness.polling import HANG_SECONDS
from kvorum._common import errors
from kvorum._common.types import Principal
from kvorum._member.api.method_table import METHODS
from kvorum._member.server.sidecar import sampling
from kvorum._operations.sidecar.insight.handlers.traffic import KEYED_METHODS
from kvorum._operations.sidecar.insight.traffic_history import INTERVAL_SECONDS, TrafficHistory
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import insightpb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime

_TRAFFIC_METHOD = METHODS["/insightpb.Insight/Traffic"]
TRAFFIC_RPC = RpcMethod(_TRAFFIC_METHOD.path, _TRAFFIC_METHOD.request, _TRAFFIC_METHOD.response)
LOCK, UNLOCK, CAMPAIGN, RESIGN = (
    RpcMethod(rpc.path, rpc.request, rpc.response)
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


async def reset_traffic_stats(*members: Member) -> None:
    """Clear the statistics and freeze the clock, so that the whole test falls into one interval."""
    now = time.time() // INTERVAL_SECONDS * INTERVAL_SECONDS
    for member in members:
        await get_sidecar_insight(member)
        member.server.reporter._unix_time = lambda: now
        traffic = (await get_sidecar_insight(member)).traffic
        traffic.end_interval()
        traffic.history = TrafficHistory()


async def advance_clock(member: Member, seconds: float) -> None:
    """Advance the clock that the traffic statistics use."""
    now = member.server.reporter._unix_time() + seconds
    member.server.reporter._unix_time = lambda: now


async def end_traffic_interval(*members: Member) -> None:
    """End the current interval, so that its counts are added to the history."""
    for member in members:
        (await get_sidecar_insight(member)).traffic.end_interval()


def count_calls_by(loads: Any, field: str) -> dict[Any, float]:
    """Return the number of calls in one interval, keyed by ``field``."""
    return {getattr(load, field): round(load.calls * 5) for load in loads}


async def fetch_traffic(client: MemberClient, **fields: Any) -> insightpb.TrafficResponse:
    response = await client.call(TRAFFIC_RPC, **fields)
    assert isinstance(response, insightpb.TrafficResponse)
    return response


@async_test
async def test_request_without_end_time_is_not_modified(tmp_path: Path) -> None:
    """The handler must not set the end time on the request object, because `doctor` and the
    dashboard reuse that object for later calls."""
    async with run_embedded_member(tmp_path) as (member, _):
        request = insightpb.TrafficRequest()
        await (await get_sidecar_insight(member)).query("Traffic", request)
        assert request == insightpb.TrafficRequest()


@async_test
async def test_every_call_is_counted_at_low_rates(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await reset_traffic_stats(member)
        for number in range(20):
            await client.put(b"/app/jobs/%d" % number, b"x" * 100)
        for _ in range(30):
            await client.call(RANGE, key=b"/app/leader")
        await client.call(TXN, success=[txn_op("put", key=b"/app/jobs/1", value=b"")])
        await end_traffic_interval(member)
        response = await fetch_traffic(client)
        counts = count_calls_by(response.methods, "method")
        assert (counts["Put"], counts["Range"], counts["Txn"]) == (20, 30, 1)
        assert count_calls_by(response.prefixes, "prefix") == {
            b"/app/leader": 30,
            b"/app/jobs/": 21,
        }
        assert [load.address for load in response.addresses] == ["127.0.0.1"]
        lines = {(line.quantity, line.member): line.values for line in response.lines}
        assert round(lines[insightpb.Line.CALLS, ""][-1] * 5) == round(response.all.calls * 5)
        assert lines[insightpb.Line.CALLS, "m"] == lines[insightpb.Line.CALLS, ""]
        assert 0 < lines[insightpb.Line.SECONDS, ""][-1] < 10
        assert response.slowest[0].seconds >= response.slowest[-1].seconds > 0


@async_test
async def test_new_traffic_is_visible_before_interval_ends(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await reset_traffic_stats(member)
        for _ in range(30):
            await client.call(RANGE, key=b"/app/leader")
        await advance_clock(member, 2)
        for _ in range(2):  # a query must not change the counts
            [load] = (await fetch_traffic(client, method="Range")).prefixes
            assert (load.prefix, load.calls) == (b"/app/leader", 15)
        await advance_clock(member, 3)  # this ends the interval
        [load] = (await fetch_traffic(client, method="Range")).prefixes
        assert round(load.calls * 5) == 30


@async_test
async def test_intentionally_blocking_calls_do_not_count_as_slow(tmp_path: Path) -> None:
    """Watch, Lock and Campaign calls are expected to wait."""
    async with run_embedded_member(tmp_path) as (member, client):
        await reset_traffic_stats(member)
        for lease in (1, 2):
            await client.call(LEASE_GRANT, ID=lease, TTL=600)
        lock = await client.call(LOCK, name=b"/lock", lease=1)
        campaign = await client.call(CAMPAIGN, name=b"/leader", lease=1)
        watch = await client.open_stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"/lock", range_end=b"/lock0")
        await watch.send(pb.WatchRequest(create_request=create).SerializeToString())
        waiting = [
            asyncio.ensure_future(client.call(LOCK, name=b"/lock", lease=2)),
            asyncio.ensure_future(client.call(CAMPAIGN, name=b"/leader", lease=2)),
        ]
        for _ in range(2):
            # The first response confirms that the watch was created. The second is the event for
            # the key of the waiting Lock call.
            await read_stream_message(watch, pb.WatchResponse)
        for _ in range(5):
            await client.put(b"/app/a")
        await client.call(UNLOCK, key=lock.key)
        await client.call(RESIGN, leader=campaign.leader)
        await asyncio.gather(*waiting)
        watch.cancel()
        await end_traffic_interval(member)
        response = await fetch_traffic(client, local=True)
        assert {"Lock", "Campaign", "Put"} <= {load.method for load in response.methods}
        (times,) = (line.times[-1] for line in response.lines if line.quantity == line.SECONDS)
        assert round(sum(times.calls) * 5) == 5
        assert {slow.method for slow in response.slowest} <= {"Put", "LeaseGrant"}


@async_test
async def test_filter_does_not_apply_to_its_own_column(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await reset_traffic_stats(member)
        await client.put(b"/a/1")
        await client.put(b"/a/2")
        await client.expect_error(RANGE, key=b"/b/1", revision=10**9)
        await end_traffic_interval(member)
        errors_by_method = {
            load.method: round(load.errors * 5) for load in (await fetch_traffic(client)).methods
        }
        assert (errors_by_method["Range"], errors_by_method["Put"]) == (1, 0)
        response = await fetch_traffic(client, method="Put")
        assert count_calls_by(response.prefixes, "prefix") == {b"/a/": 2}
        assert {"Put", "Range"} <= count_calls_by(response.methods, "method").keys()
        chosen = [line for line in response.lines if line.chosen]
        assert round(chosen[0].values[-1] * 5) == 2
        assert {slow.method for slow in response.slowest} == {"Put"}
        await end_traffic_interval(member)
        later = await fetch_traffic(client)
        assert "Traffic" in {load.method for load in later.methods}
        assert "Traffic" not in {slow.method for slow in later.slowest}


@async_test
async def test_json_gateway_counts_calls_and_serves_traffic_stats(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        await reset_traffic_stats(member)

        def post_json(path: str, **body: str) -> Any:
            url = f"{member.client_url}/v3/{path}"
            with urllib.request.urlopen(
                url, json.dumps(body).encode(), timeout=HANG_SECONDS
            ) as response:
                return json.load(response)

        await asyncio.to_thread(post_json, "kv/put", key="YQ==", value="YQ==")
        await end_traffic_interval(member)
        response = await asyncio.to_thread(post_json, "insight/traffic")
        assert "Put" in {load["method"] for load in response["methods"]}


@async_test
async def test_traffic_is_merged_across_members(tmp_path: Path) -> None:
    del tmp_path
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        await reset_traffic_stats(*cluster.members)
        clients = [MemberClient(member.config) for member in cluster.members]
        try:
            for number, client in enumerate(clients):
                for _ in range(10 * (number + 1)):
                    await client.call(RANGE, key=b"/app/leader", serializable=True)
            await end_traffic_interval(*cluster.members)
            merged = await fetch_traffic(clients[0])
            assert count_calls_by(merged.prefixes, "prefix") == {b"/app/leader": 60}
            assert not merged.silent
            values = {
                line.member: round(line.values[-1] * 5)
                for line in merged.lines
                if line.quantity == insightpb.Line.CALLS
            }
            assert values[""] == sum(values[name] for name in ("m1", "m2", "m3"))
            local = await fetch_traffic(clients[1], local=True)
            assert count_calls_by(local.prefixes, "prefix") == {b"/app/leader": 20}
            assert {slow.member for slow in merged.slowest} <= {"m1", "m2", "m3"}
            await cluster.members[2].stop()
            assert [peer.name for peer in (await fetch_traffic(clients[0])).silent] == ["m3"]
        finally:
            for client in clients:
                await client.close()


@async_test
async def test_traffic_is_grouped_by_user_and_requires_root(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await reset_traffic_stats(server.member)
        user_client = await server.login("open")
        await user_client.put(b"t/1")
        await end_traffic_interval(server.member)
        users = {load.user: load for load in (await fetch_traffic(server.root)).users}
        assert users["open"].calls > 0
        assert await user_client.expect_error(TRAFFIC_RPC) == to_grpc_status(
            errors.PermissionDenied
        )
        senders = (await fetch_traffic(server.root, user="open")).senders
        assert [(load.user, load.address, load.prefix) for load in senders] == [
            ("open", "127.0.0.1", b"t/1")
        ]


@async_test
async def test_watch_events_are_attributed_to_watcher(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await reset_traffic_stats(member)
        stream = await client.open_stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"/app/", range_end=b"/app0")
        await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
        await read_stream_message(stream, pb.WatchResponse)
        await client.put(b"/app/a", b"x" * 10_000)
        await read_stream_message(stream, pb.WatchResponse)
        await end_traffic_interval(member)
        methods = {load.method: load for load in (await fetch_traffic(client)).methods}
        assert methods["Watch"].watches == 1
        assert methods["Watch"].bytes * 5 > 10_000
        stream.cancel()


@async_test
async def test_large_response_is_counted_among_many_small_responses(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await reset_traffic_stats(member)
        await client.put(b"/large/a", b"x" * 200_000)
        for _ in range(600):
            await client.call(RANGE, key=b"/small/a", serializable=True)
        for _ in range(3):
            await client.call(RANGE, key=b"/large/a", serializable=True)
        await end_traffic_interval(member)
        response = await fetch_traffic(client, method="Range")
        sizes = {load.prefix: load.bytes * 5 for load in response.prefixes}
        assert 600_000 < sizes[b"/large/a"] < 620_000
        ranges = next(load for load in response.methods if load.method == "Range")
        assert round(ranges.calls * 5) == 603


@async_test
async def test_slow_call_is_listed_with_its_steps(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await reset_traffic_stats(member)
        maintenance = member.server.maintenance
        maintenance.slow_steps.record_step("syncing the log", 0.5)
        call = SimpleNamespace(
            path="/etcdserverpb.KV/Put", peer="10.0.0.9:1", principal=Principal("app", 3)
        )
        maintenance.slow_requests.record_slow_request(
            call, 0.7, pb.PutRequest(key=b"/slow"), b"answer"
        )
        maintenance.slow_requests.poll()
        await end_traffic_interval(member)
        slow = (await fetch_traffic(client)).slowest[0]
        assert (slow.user, slow.address, slow.method) == ("app", "10.0.0.9", "Put")
        assert (slow.key, slow.member, slow.result, slow.seconds) == (b"/slow", "m", "ok", 0.7)
        # On a slow machine, the election is among them.
        assert "syncing the log" in [step.name for step in slow.steps]


def test_server_and_sidecar_agree_on_which_methods_have_keys() -> None:
    assert set(KEYED_METHODS) == {path.rpartition("/")[2] for path in sampling._KEY_FIELD_PATHS}
