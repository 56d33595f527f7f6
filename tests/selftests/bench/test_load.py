"""The load generator against a real etcd: counts that add up, and errors that are noticed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from bench import client as api
from bench import gateway, sources
from bench.client import Client
from bench.load import ClosedLoop, Load
from bench.members import Member
from bench.sources import VALUE, Source
from bench.streams import FanOut
from bench.wire import LoadError, Loop
from bench.workloads import verify_puts, verify_swaps
from kvorum.common.pb import etcdserverpb as pb


@pytest.fixture
def loop() -> Iterator[Loop]:
    loop = Loop()
    yield loop
    loop.close()


@pytest.fixture
def client(etcd: Member) -> Iterator[Client]:
    client = Client(etcd.port)
    yield client
    client.close()


PATIENCE = (0.2, 5.0, 60.0)
"""Seconds of a measurement. On a busy machine nothing may be answered in a short one."""


def load_on(loop: Loop, member: Member, source: Source, *, indexed: bool = False) -> Load:
    return Load(loop, [member.port], 3, source, indexed)


@pytest.mark.parametrize("indexed", [False, True])
def test_every_good_put_left_its_key(
    loop: Loop, etcd: Member, client: Client, indexed: bool
) -> None:
    prefix = b"closed/%d/" % indexed
    load = load_on(loop, etcd, sources.puts(prefix), indexed=indexed)
    for seconds in PATIENCE:
        marks: list[int] = []
        record = ClosedLoop(load, 5).run(0.05, seconds, lambda: marks.append(load.good))  # noqa: B023
        assert len(record.latencies) == marks[1] - marks[0]
        assert record.seconds >= seconds
        if record.latencies:
            break
    assert record.latencies
    assert all(latency > 0 for latency in record.latencies)
    verify_puts(client, prefix, load.good)
    with pytest.raises(LoadError, match="but there are"):
        verify_puts(client, prefix, load.good + 1)


def test_all_swaps_succeed_and_are_counted(loop: Loop, etcd: Member, client: Client) -> None:
    load = load_on(loop, etcd, sources.Swaps(b"swaps/", VALUE, keys=20))
    ClosedLoop(load, 4).send(600)
    verify_swaps(client, b"swaps/", 600)
    with pytest.raises(LoadError, match="took place"):
        verify_swaps(client, b"swaps/", 601)


def test_a_bulk_fill_larger_than_the_windows(loop: Loop, etcd: Member, client: Client) -> None:
    load = load_on(loop, etcd, sources.Bulk(b"bulk/", VALUE))
    ClosedLoop(load, 8).send(60)
    assert client.count(b"bulk/") == 60 * sources.BULK


def test_error_replies_end_the_run(loop: Loop, etcd: Member) -> None:
    bad = pb.PutRequest(key=b"", value=b"without a key").SerializeToString()
    good = pb.PutRequest(key=b"good").SerializeToString()
    source = sources.Constant(api.PUT, bad, check=sources.check_put)
    source.primes = lambda: [(api.PUT, good)]  # type: ignore[method-assign]
    load = load_on(loop, etcd, source)
    with pytest.raises(LoadError, match="key is not provided"):
        ClosedLoop(load, 2).send(10)
    assert load.good == 0


def test_error_replies_are_counted_where_they_are_expected(loop: Loop, etcd: Member) -> None:
    bad = pb.PutRequest(key=b"", value=b"without a key").SerializeToString()
    good = pb.PutRequest(key=b"good").SerializeToString()
    source = sources.Constant(api.PUT, bad, check=sources.check_put)
    source.primes = lambda: [(api.PUT, good)]  # type: ignore[method-assign]
    load = load_on(loop, etcd, source)
    load.strict = False
    assert ClosedLoop(load, 2).send(10).latencies == []
    assert [failure.code for failure in load.failures] == [3] * 10
    assert load.good == 0


def test_too_few_bytes_in_all_replies_together_are_noticed(loop: Loop, etcd: Member) -> None:
    message = pb.RangeRequest(key=b"no such key").SerializeToString()
    source = sources.Constant(api.RANGE, message, check=lambda reply: None, least=256)
    with pytest.raises(LoadError, match="OK replies had only"):
        ClosedLoop(load_on(loop, etcd, source), 2).send(10)


@pytest.mark.usefixtures("until_answered")
def test_a_server_killed_during_the_run_is_an_error(loop: Loop, own_etcd: Member) -> None:
    load = load_on(loop, own_etcd, sources.puts(b"killed/"))
    closed = ClosedLoop(load, 5)
    with pytest.raises(LoadError, match=r"connection lost with [1-9]"):
        closed.run(0.05, 20.0, own_etcd.kill)
    assert load.good > 0


@pytest.mark.parametrize(("keys", "watchers", "window"), [(1, 40, 2), (40, 1, 20)])
def test_every_event_comes_once_per_watcher(
    etcd: Member, keys: int, watchers: int, window: int
) -> None:
    names = [b"watch/%d/%03d" % (watchers, number) for number in range(keys)]
    fan_out = FanOut(etcd.port, names, watchers=watchers, window=window, indexed=False)
    try:
        for seconds in PATIENCE:
            record = fan_out.run(0.05, seconds, lambda: None)
            assert fan_out._events == fan_out._source.issued * watchers
            if record.latencies:
                break
    finally:
        fan_out.close()
    assert 0 < len(record.latencies) <= fan_out._events


def test_requests_through_the_gateway(etcd: Member, client: Client) -> None:
    load = gateway.Load(etcd.port, gateway.puts(b"json/"), gateway.check_put)
    marks: list[int] = []
    try:
        for seconds in PATIENCE:
            marks.clear()
            record = load.run(0.05, seconds, lambda: marks.append(load.good))
            assert len(record.latencies) == marks[1] - marks[0]
            if record.latencies:
                break
    finally:
        load.close()
    assert record.latencies
    verify_puts(client, b"json/", load.good)
