"""Heavy but well-behaved clients that use grpcio, whose flow control and framing differ from Go's.
Each scenario takes a connection and a size."""

from __future__ import annotations

import hashlib
import os
import queue
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from harness.grpc_client import (
    HASH_KV,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    PUT,
    WATCH_PATH,
    BidiStream,
    GrpcClient,
    RpcResult,
)
from harness.member_process import MemberFactory
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.heavy_clients.deployment import CLIENT_TIMEOUT_SECONDS, assert_stable

pytestmark = pytest.mark.slow

SNAPSHOT_PATH = "/etcdserverpb.Maintenance/Snapshot"
LARGE_VALUE = os.urandom(1_000_000)
LARGE_EVENTS = 6
CREATE_WATCH = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"key")).SerializeToString()


def run_in_threads(count: int, threads: int, action: Callable[[int], object]) -> None:
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(action, range(count)))


def read_responses(stream: BidiStream, message_type: Any) -> Iterator[Any]:
    """Start to read a stream, and yield its responses. Fail if the stream ends."""
    received: queue.SimpleQueue[bytes | RpcResult] = queue.SimpleQueue()
    stream.start(received.put, received.put)
    while isinstance(item := received.get(timeout=CLIENT_TIMEOUT_SECONDS), bytes):
        yield message_type.FromString(item)
    pytest.fail(f"the stream ended: {item}")


def put_large_value(client: GrpcClient) -> None:
    client.call(PUT, key=b"key", value=LARGE_VALUE, timeout=CLIENT_TIMEOUT_SECONDS)


def puts_on_one_connection(client: GrpcClient, count: int) -> None:
    run_in_threads(count, count, lambda _: put_large_value(client))


def puts_on_own_connections(client: GrpcClient, count: int) -> None:
    def connect_and_put(_: int) -> None:
        with GrpcClient(client.endpoint) as own_client:
            put_large_value(own_client)

    run_in_threads(count, count, connect_and_put)


def canceled_streams(client: GrpcClient, count: int) -> None:
    def watch_and_cancel(_: int) -> None:
        result = client.get_first_stream_response(WATCH_PATH, CREATE_WATCH)
        assert result.ok, result
        assert not pb.WatchResponse.FromString(result.body).canceled

    run_in_threads(count, 20, watch_and_cancel)


def watches_on_one_stream(client: GrpcClient, count: int) -> None:
    """Unlike Go's client, send all requests without waiting for responses."""
    with closing(client.open_stream(WATCH_PATH)) as stream:
        for _ in range(count):
            stream.send(CREATE_WATCH)
        responses = read_responses(stream, pb.WatchResponse)
        for _ in range(count):
            assert not next(responses).cancel_reason
        client.call(PUT, key=b"key")
        for _ in range(count):
            assert len(next(responses).events) == 1


def leases_on_one_stream(client: GrpcClient, count: int) -> None:
    run_in_threads(count, 20, lambda n: client.call(LEASE_GRANT, ID=n + 1, TTL=600))
    with closing(client.open_stream(KEEP_ALIVE_PATH)) as stream:
        for lease in range(1, count + 1):
            stream.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
        responses = read_responses(stream, pb.LeaseKeepAliveResponse)
        for lease in range(1, count + 1):
            response = next(responses)
            assert (lease, 600) == (response.ID, response.TTL)


def paused_reader(client: GrpcClient, seconds: int) -> None:
    with closing(client.open_stream(WATCH_PATH)) as stream:
        request = pb.WatchRequest(
            create_request=pb.WatchCreateRequest(key=b"key", start_revision=1)
        )
        stream.send(request.SerializeToString())
        for _ in range(LARGE_EVENTS):
            put_large_value(client)
        time.sleep(seconds)
        responses, events = read_responses(stream, pb.WatchResponse), 0
        while events < LARGE_EVENTS:
            response = next(responses)
            assert not response.canceled, response.cancel_reason
            events += len(response.events)


def snapshots_and_hashes(client: GrpcClient, count: int) -> None:
    def download_and_hash(_: int) -> None:
        messages = client.collect_stream(SNAPSHOT_PATH, b"", timeout=CLIENT_TIMEOUT_SECONDS)
        snapshot = b"".join(pb.SnapshotResponse.FromString(message).blob for message in messages)
        assert hashlib.sha256(snapshot[:-32]).digest() == snapshot[-32:]
        client.call(HASH_KV, timeout=CLIENT_TIMEOUT_SECONDS)

    puts_on_one_connection(client, LARGE_EVENTS)
    run_in_threads(count, count, download_and_hash)


SIZES = {  # for CI, and for --long
    puts_on_one_connection: (100, 1000),
    puts_on_own_connections: (20, 1000),
    canceled_streams: (500, 20_000),
    watches_on_one_stream: (2000, 100_000),
    leases_on_one_stream: (1000, 20_000),
    paused_reader: (4, 66),
    snapshots_and_hashes: (8, 80),
}


@pytest.mark.parametrize(
    ("scenario", "size"),
    [
        pytest.param(scenario, size, marks=marks)
        for scenario, sizes in SIZES.items()
        for size, marks in zip(sizes, ([], [pytest.mark.long]), strict=True)
    ],
)
def test_member_serves_load(
    members: MemberFactory, server: Path, scenario: Callable[[GrpcClient, int], None], size: int
) -> None:
    member = members(server).start()
    with GrpcClient(member.endpoint).wait_connected() as client, assert_stable(member):
        scenario(client, size)
