"""Run the load generator against etcd, and check that it counts correctly and detects errors."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from bench import gateway_load
from bench.loadgen import grpc_client as api
from bench.loadgen import request_templates
from bench.loadgen.grpc_client import GrpcClient
from bench.loadgen.load_generators import ClosedLoopGenerator, LoadConnectionGroup
from bench.loadgen.request_templates import VALUE, RequestSource
from bench.loadgen.socket_loop import EpollLoop, LoadError
from bench.loadgen.watch_keepalive_load import WatchFanOutLoad
from bench.server_process import MemberProcess
from bench.workloads import verify_puts, verify_swaps
from kvorum._wire.pb import etcdserverpb as pb


@pytest.fixture
def loop() -> Iterator[EpollLoop]:
    loop = EpollLoop()
    yield loop
    loop.close()


@pytest.fixture
def client(etcd: MemberProcess) -> Iterator[GrpcClient]:
    client = GrpcClient(etcd.port)
    yield client
    client.close()


MEASUREMENT_SECONDS = (0.2, 5.0, 60.0)
"""The measurement durations to try, shortest first. On a busy machine, a short measurement might
end before any response arrives."""


def make_load(
    loop: EpollLoop, member: MemberProcess, source: RequestSource, *, indexed: bool = False
) -> LoadConnectionGroup:
    return LoadConnectionGroup(loop, [member.port], 3, source, indexed)


@pytest.mark.parametrize("indexed", [False, True])
def test_every_successful_put_creates_a_key(
    loop: EpollLoop, etcd: MemberProcess, client: GrpcClient, indexed: bool
) -> None:
    prefix = b"closed/%d/" % indexed
    load = make_load(loop, etcd, request_templates.make_put_source(prefix), indexed=indexed)
    for seconds in MEASUREMENT_SECONDS:
        success_counts: list[int] = []
        record = ClosedLoopGenerator(load, 5).run(
            0.05,
            seconds,
            lambda: success_counts.append(load.ok_count),  # noqa: B023
        )
        assert len(record.latencies) == success_counts[1] - success_counts[0]
        assert record.seconds >= seconds
        if record.latencies:
            break
    assert record.latencies
    assert all(latency > 0 for latency in record.latencies)
    verify_puts(client, prefix, load.ok_count)
    with pytest.raises(LoadError, match="but there are"):
        verify_puts(client, prefix, load.ok_count + 1)


def test_all_swaps_succeed_and_are_counted(
    loop: EpollLoop, etcd: MemberProcess, client: GrpcClient
) -> None:
    load = make_load(loop, etcd, request_templates.CompareAndSwapSource(b"swaps/", VALUE, keys=20))
    ClosedLoopGenerator(load, 4).send_requests(600)
    verify_swaps(client, b"swaps/", 600)
    with pytest.raises(LoadError, match="took place"):
        verify_swaps(client, b"swaps/", 601)


def test_bulk_load_can_exceed_flow_control_windows(
    loop: EpollLoop, etcd: MemberProcess, client: GrpcClient
) -> None:
    load = make_load(loop, etcd, request_templates.BulkPutSource(b"bulk/", VALUE))
    ClosedLoopGenerator(load, 8).send_requests(60)
    assert client.count_keys(b"bulk/") == 60 * request_templates.BULK_PUTS_PER_TXN


def test_error_replies_end_the_run(loop: EpollLoop, etcd: MemberProcess) -> None:
    bad = pb.PutRequest(key=b"", value=b"without a key").SerializeToString()
    good = pb.PutRequest(key=b"good").SerializeToString()
    source = request_templates.ConstantRequestSource(
        api.PUT, bad, check=request_templates.check_put_response
    )
    source.get_priming_requests = lambda: [(api.PUT, good)]
    load = make_load(loop, etcd, source)
    with pytest.raises(LoadError, match="key is not provided"):
        ClosedLoopGenerator(load, 2).send_requests(10)
    assert load.ok_count == 0


def test_error_replies_are_counted_in_non_strict_mode(loop: EpollLoop, etcd: MemberProcess) -> None:
    bad = pb.PutRequest(key=b"", value=b"without a key").SerializeToString()
    good = pb.PutRequest(key=b"good").SerializeToString()
    source = request_templates.ConstantRequestSource(
        api.PUT, bad, check=request_templates.check_put_response
    )
    source.get_priming_requests = lambda: [(api.PUT, good)]
    load = make_load(loop, etcd, source)
    load.strict = False
    assert ClosedLoopGenerator(load, 2).send_requests(10).latencies == []
    assert [failure.code for failure in load.failures] == [3] * 10
    assert load.ok_count == 0


def test_undersized_responses_are_detected(loop: EpollLoop, etcd: MemberProcess) -> None:
    message = pb.RangeRequest(key=b"no such key").SerializeToString()
    source = request_templates.ConstantRequestSource(
        api.RANGE, message, check=lambda reply: None, min_response_size=256
    )
    with pytest.raises(LoadError, match="OK replies had only"):
        ClosedLoopGenerator(make_load(loop, etcd, source), 2).send_requests(10)


@pytest.mark.usefixtures("extended_phases")
def test_run_fails_if_server_is_killed(loop: EpollLoop, disposable_etcd: MemberProcess) -> None:
    load = make_load(loop, disposable_etcd, request_templates.make_put_source(b"killed/"))
    closed_loop = ClosedLoopGenerator(load, 5)
    with pytest.raises(LoadError, match=r"connection lost with [1-9]"):
        closed_loop.run(0.05, 20.0, disposable_etcd.kill)
    assert load.ok_count > 0


@pytest.mark.parametrize(("keys", "watchers", "window"), [(1, 40, 2), (40, 1, 20)])
def test_every_event_is_received_once_per_watcher(
    etcd: MemberProcess, keys: int, watchers: int, window: int
) -> None:
    names = [b"watch/%d/%03d" % (watchers, number) for number in range(keys)]
    fan_out = WatchFanOutLoad(etcd.port, names, watchers=watchers, window=window, indexed=False)
    try:
        for seconds in MEASUREMENT_SECONDS:
            record = fan_out.run(0.05, seconds, lambda: None)
            assert fan_out._event_count == fan_out._source.issued * watchers
            if record.latencies:
                break
    finally:
        fan_out.close()
    assert 0 < len(record.latencies) <= fan_out._event_count


def test_gateway_puts_are_counted(etcd: MemberProcess, client: GrpcClient) -> None:
    load = gateway_load.GatewayLoadGenerator(
        etcd.port, gateway_load.make_put_factory(b"json/"), gateway_load.check_put_response
    )
    success_counts: list[int] = []
    try:
        for seconds in MEASUREMENT_SECONDS:
            success_counts.clear()
            record = load.run(0.05, seconds, lambda: success_counts.append(load.ok_count))
            assert len(record.latencies) == success_counts[1] - success_counts[0]
            if record.latencies:
                break
    finally:
        load.close()
    assert record.latencies
    verify_puts(client, b"json/", load.ok_count)
