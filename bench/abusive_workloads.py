"""Attacks: operations that are cheap for a client but expensive for the server.
`NoisyNeighborClient` repeats an attack in a separate process."""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from multiprocessing.connection import Connection
from typing import Final

from google.protobuf.message import Message

from bench.loadgen import grpc_client as api
from bench.loadgen import request_templates
from bench.loadgen.grpc_client import GrpcClient, RpcCall, RpcError, prefix_range_end
from bench.loadgen.http2_connection import UNKNOWN, BufferingResponseSink, StreamFailure
from bench.loadgen.http2_frames import add_grpc_prefix, encode_data_frames, split_grpc_messages
from bench.loadgen.request_templates import sequential_key_numbers
from bench.loadgen.socket_loop import LoadError
from bench.process_usage import get_process_cpu_seconds
from bench.server_process import ServerUnderTest
from bench.workloads import send_requests
from kvorum.pb import etcdserverpb as pb

MAIN_PREFIX: Final = b"many/"
LEASED_PREFIX: Final = b"leased/"
REWRITTEN_PREFIX: Final = b"again/"
LARGE_PREFIX: Final = b"large/"
LEASE_ID: Final = 1
"""The lease attached to all keys under `LEASED_PREFIX`."""

LEASE_TTL_SECONDS: Final = 1_000_000
LARGE_VALUE_BYTES: Final = 1_000_000
PUTS_PER_TXN: Final = 100
"""The number of small puts per transaction when populating the store."""

CONCURRENT_RANGES: Final = 400
"""The number of range requests sent at once."""

SORTS_PER_TXN: Final = 8
"""The number of sorted ranges in one transaction."""

CONCURRENT_SNAPSHOTS: Final = 8
SNAPSHOT_HOLD_SECONDS: Final = 1.0
STOP_TIMEOUT_SECONDS: Final = 60.0
"""How long to wait for the noisy neighbor to finish its current round when it is told to stop."""

NICENESS: Final = 10
"""The neighbor's nice value. A real client would run on another machine, so the neighbor should not
take CPU time away from the server."""


@dataclass(frozen=True, slots=True)
class NoisyNeighborDataset:
    """The data that the attacks operate on. ``keys`` is the number of keys under `MAIN_PREFIX`, and
    must be a multiple of `PUTS_PER_TXN`."""

    keys: int

    def scale_count(self, full_count: int, step: int = PUTS_PER_TXN) -> int:
        """Return ``full_count`` scaled in proportion to the size of this dataset, where 200,000
        keys is full size. The result is a multiple of ``step``."""
        return max(step, self.keys * full_count // 200_000 // step * step)

    @property
    def sorted_key_count(self) -> int:
        """The number of keys to sort. It is just below the threshold at which Kvorum starts
        yielding to other requests during a read."""
        return min(9_900, self.keys)

    @property
    def lease_count(self) -> int:
        return self.scale_count(200_000)

    @property
    def leased_key_count(self) -> int:
        return self.scale_count(100_000)

    @property
    def watch_count(self) -> int:
        return self.scale_count(100_000)

    @property
    def rewritten_key_count(self) -> int:
        return self.scale_count(50_000)

    @property
    def large_value_count(self) -> int:
        return self.scale_count(300, 1)

    def populate(self, member: ServerUnderTest) -> None:
        """Write the dataset to a member, unless the member already has it."""
        client = GrpcClient(member.port)
        try:
            if client.count_keys(LARGE_PREFIX) < self.large_value_count:
                self._write_data(member, client)
        finally:
            client.close()

    def _write_data(self, member: ServerUnderTest, client: GrpcClient) -> None:
        grant = pb.LeaseGrantRequest(ID=LEASE_ID, TTL=LEASE_TTL_SECONDS)
        client.call(api.LEASE_GRANT, grant, pb.LeaseGrantResponse)
        for prefix, keys, lease in (
            (MAIN_PREFIX, self.keys, 0),
            (LEASED_PREFIX, self.leased_key_count, LEASE_ID),
            (REWRITTEN_PREFIX, self.rewritten_key_count, 0),
        ):
            bulk = request_templates.BulkPutSource(prefix, b"x", PUTS_PER_TXN, lease=lease)
            send_requests(member, bulk, keys // PUTS_PER_TXN)
        send_requests(
            member,
            request_templates.make_lease_grant_source(LEASE_TTL_SECONDS),
            self.lease_count,
            depth=100,
        )
        for key in _make_numbered_keys(LARGE_PREFIX, self.large_value_count):
            put = pb.PutRequest(key=key, value=bytes(LARGE_VALUE_BYTES))
            client.call(api.PUT, put, pb.PutResponse)


def _make_numbered_keys(prefix: bytes, count: int) -> list[bytes]:
    return [prefix + slot for slot, _ in zip(sequential_key_numbers(), range(count), strict=False)]


Attack = Callable[[GrpcClient, NoisyNeighborDataset], None]
"""Runs one round of an attack. Raises RpcError if the server rejects a request."""


class ByteCountingSink(BufferingResponseSink):
    """Counts the bytes of a response and discards them."""

    __slots__ = ("size",)

    def __init__(self) -> None:
        super().__init__()
        self.size = 0

    def on_data(self, payload: bytes) -> None:
        self.size += len(payload)


def _send_and_wait(client: GrpcClient, path: str, *requests: Message) -> None:
    """Send all requests at once and wait for their responses."""
    calls = [client.start_call(path, request, ByteCountingSink()) for request in requests]
    client.wait_until(lambda: all(call.ended_at is not None for call in calls), path)
    _raise_on_failure(calls)


def _raise_on_failure(calls: list[RpcCall]) -> None:
    for call in calls:
        if call.failure is not None:
            raise RpcError(call.failure)


def _make_sorted_range_request(keys: int) -> pb.RangeRequest:
    """Build a request for the smallest value among the first ``keys`` keys."""
    return pb.RangeRequest(
        key=MAIN_PREFIX,
        range_end=MAIN_PREFIX + b"%012d" % keys,
        limit=1,
        sort_order=pb.RangeRequest.ASCEND,
        sort_target=pb.RangeRequest.VALUE,
    )


def stay_idle(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    """Do nothing, to measure the baseline without an attack."""
    time.sleep(0.05)


def send_sorted_ranges(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    _send_and_wait(
        client,
        api.RANGE,
        *[_make_sorted_range_request(dataset.sorted_key_count)] * CONCURRENT_RANGES,
    )


def send_sorted_txn(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    read = pb.RequestOp(request_range=_make_sorted_range_request(dataset.keys))
    _send_and_wait(client, api.TXN, pb.TxnRequest(success=[read] * SORTS_PER_TXN))


def read_large_values(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    _send_and_wait(
        client,
        api.RANGE,
        pb.RangeRequest(key=LARGE_PREFIX, range_end=prefix_range_end(LARGE_PREFIX)),
    )


def list_leases(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    _send_and_wait(client, api.LEASE_LIST, pb.LeaseLeasesRequest())


def list_lease_keys(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    _send_and_wait(
        client, api.LEASE_TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=LEASE_ID, keys=True)
    )


def count_at_old_revision(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    """Count the keys as of the revision that wrote the last key."""
    last = pb.RangeRequest(key=MAIN_PREFIX + b"%012d" % (dataset.keys - 1))
    revision = client.call(api.RANGE, last, pb.RangeResponse).kvs[0].mod_revision
    count = pb.RangeRequest(
        key=MAIN_PREFIX, range_end=prefix_range_end(MAIN_PREFIX), count_only=True, revision=revision
    )
    _send_and_wait(client, api.RANGE, count)


def delete_and_rewrite_keys(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    _send_and_wait(
        client,
        api.DELETE_RANGE,
        pb.DeleteRangeRequest(key=REWRITTEN_PREFIX, range_end=prefix_range_end(REWRITTEN_PREFIX)),
    )
    client.put_keys(_make_numbered_keys(REWRITTEN_PREFIX, dataset.rewritten_key_count), b"x")


class WatchResponseCounter(BufferingResponseSink):
    """Counts how many watches were created and how many events were received on a watch stream."""

    __slots__ = ("_buffer", "cancel_reason", "created", "events")

    def __init__(self) -> None:
        super().__init__()
        self.created = self.events = 0
        self.cancel_reason = ""
        self._buffer = b""

    def on_data(self, payload: bytes) -> None:
        messages, self._buffer = split_grpc_messages(self._buffer + payload)
        for response in map(pb.WatchResponse.FromString, messages):
            self.created += response.created
            self.events += len(response.events)
            if response.canceled:
                reason = response.cancel_reason or f"compacted up to {response.compact_revision}"
                self.cancel_reason = f"a watch was canceled: {reason}"


def _run_watches(
    client: GrpcClient, requests: list[bytes], is_done: Callable[[WatchResponseCounter], bool]
) -> None:
    """Create watches on one stream as fast as flow control allows. Cancel the stream when
    ``is_done`` returns true."""
    body = WatchResponseCounter()
    call = client.open_stream(api.WATCH, body)
    unsent = [encode_data_frames(call.stream, request, end=False) for request in requests]

    def send_and_check_done() -> bool:
        while unsent and client.channel.connection.try_send_frame(call.stream, unsent[-1]):
            unsent.pop()
        return call.ended_at is not None or bool(body.cancel_reason) or is_done(body)

    client.wait_until(send_and_check_done, api.WATCH)
    _raise_on_failure([call])
    client.cancel(call)
    if body.cancel_reason:
        raise RpcError(StreamFailure(call.stream, UNKNOWN, body.cancel_reason))


def _encode_watch_create(create: pb.WatchCreateRequest) -> bytes:
    return add_grpc_prefix(pb.WatchRequest(create_request=create).SerializeToString())


@cache
def _encode_watch_creates(count: int) -> list[bytes]:
    return [
        _encode_watch_create(pb.WatchCreateRequest(key=key))
        for key in _make_numbered_keys(b"watched/", count)
    ]


def create_many_watches(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    _run_watches(
        client,
        _encode_watch_creates(dataset.watch_count),
        lambda body: body.created == dataset.watch_count,
    )


def watch_full_history(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    create = pb.WatchCreateRequest(
        key=MAIN_PREFIX, range_end=prefix_range_end(MAIN_PREFIX), start_revision=1
    )
    _run_watches(client, [_encode_watch_create(create)], lambda body: body.events == dataset.keys)


def stall_snapshot_streams(client: GrpcClient, dataset: NoisyNeighborDataset) -> None:
    """Request snapshots on several connections and leave the responses unread for a while. Then
    read until the first one has begun, and close all connections."""
    port = client.channel.sock.getpeername()[1]
    clients = [GrpcClient(port) for _ in range(CONCURRENT_SNAPSHOTS)]
    bodies = [ByteCountingSink() for _ in clients]
    try:
        calls = []
        for stalled_client, body in zip(clients, bodies, strict=True):
            calls.append(stalled_client.start_call(api.SNAPSHOT, pb.SnapshotRequest(), body))
            stalled_client.channel.flush()
        time.sleep(SNAPSHOT_HOLD_SECONDS)
        for stalled_client in clients:
            stalled_client.complete_calls(stalled_client.channel.receive())
        while not (any(body.size for body in bodies) or calls[0].failure is not None):
            clients[0].complete_calls(clients[0].channel.receive())
    finally:
        for stalled_client in clients:
            stalled_client.close()
    _raise_on_failure(calls)
    if not any(body.size for body in bodies):
        raise LoadError("no snapshot data was received")


class NoisyNeighborClient:
    """A client that runs in a daemon process and repeats an attack until it is stopped.

    ``completed`` and ``rejected`` are the numbers of completed and rejected rounds. They are
    updated by `poll_finished_rounds`. ``last_error`` is the reason for the most recent rejection.
    """

    def __init__(self, port: int, attack: Attack, dataset: NoisyNeighborDataset) -> None:
        context = multiprocessing.get_context("spawn")
        self.completed = self.rejected = 0
        self.last_error = ""
        self._pipe, child_pipe = context.Pipe()
        self._process = context.Process(
            target=_run_attack_loop, args=(child_pipe, port, attack, dataset), daemon=True
        )
        self._process.start()
        child_pipe.close()
        self._receive_result()

    def start_attack(self) -> None:
        self._pipe.send(None)

    def poll_finished_rounds(self) -> int:
        """Return the number of finished rounds. Raises LoadError if the neighbor has failed."""
        while self._pipe.poll():
            error = self._receive_result()
            if error:
                self.rejected += 1
                self.last_error = error
            else:
                self.completed += 1
        return self.completed + self.rejected

    def _receive_result(self) -> str:
        try:
            result = self._pipe.recv()
        except EOFError:
            raise LoadError("the neighbor process exited") from None
        if isinstance(result, Exception):
            raise LoadError(f"the neighbor failed: {result}")
        assert isinstance(result, str)
        return result

    def cpu_seconds(self) -> float:
        assert self._process.pid is not None
        return get_process_cpu_seconds(self._process.pid)

    def stop(self) -> None:
        """Wait with a timeout for the current round to finish, and then stop the process. Waiting
        is necessary because etcd 3.5.1 panics if a client disconnects in the middle of a
        transaction."""
        self._pipe.send(None)
        self._process.join(STOP_TIMEOUT_SECONDS)

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _run_attack_loop(
    pipe: Connection, port: int, attack: Attack, dataset: NoisyNeighborDataset
) -> None:
    """Tell the parent process that this one is ready, wait for the start signal, and repeat the
    attack until told to stop. After each round, send the result to the parent: an empty string on
    success, or an error message on failure."""
    os.nice(NICENESS)
    try:
        client = GrpcClient(port)
        pipe.send("")
        pipe.recv()
        while not pipe.poll():
            pipe.send(_try_attack(client, attack, dataset))
    except (LoadError, OSError, ValueError) as error:
        pipe.send(error)


def _try_attack(client: GrpcClient, attack: Attack, dataset: NoisyNeighborDataset) -> str:
    try:
        attack(client, dataset)
    except RpcError as error:
        return str(error)
    return ""
