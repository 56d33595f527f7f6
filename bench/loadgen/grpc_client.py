"""A general-purpose gRPC client for populating, verifying and maintaining a store."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

from google.protobuf.message import Message

from bench.loadgen.http2_connection import BufferingResponseSink, StreamFailure
from bench.loadgen.http2_frames import build_request_headers, encode_stateless_headers
from bench.loadgen.socket_loop import EpollLoop, Http2SocketChannel, LoadError
from bench.loadgen.tls_and_auth import get_auth_token
from kvorum._wire.pb import etcdserverpb as pb

MessageType = TypeVar("MessageType", bound=Message)

RANGE: Final = "/etcdserverpb.KV/Range"
PUT: Final = "/etcdserverpb.KV/Put"
DELETE_RANGE: Final = "/etcdserverpb.KV/DeleteRange"
TXN: Final = "/etcdserverpb.KV/Txn"
COMPACT: Final = "/etcdserverpb.KV/Compact"
WATCH: Final = "/etcdserverpb.Watch/Watch"
AUTH_SERVICE: Final = "/etcdserverpb.Auth/"
LEASE_GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
LEASE_REVOKE: Final = "/etcdserverpb.Lease/LeaseRevoke"
LEASE_KEEPALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
LEASE_LIST: Final = "/etcdserverpb.Lease/LeaseLeases"
STATUS: Final = "/etcdserverpb.Maintenance/Status"
DEFRAGMENT: Final = "/etcdserverpb.Maintenance/Defragment"
SNAPSHOT: Final = "/etcdserverpb.Maintenance/Snapshot"

MAX_TXN_OPS: Final = 100
"""The batch size, chosen to stay below etcd's default --max-txn-ops of 128."""


class RpcError(Exception):
    """Raised when a response has a gRPC status other than OK."""

    def __init__(self, failure: StreamFailure) -> None:
        super().__init__(f"code {failure.code}: {failure.message}")
        self.code = failure.code
        self.message = failure.message


class RpcCall:
    """The state and timing of one call."""

    __slots__ = ("body", "ended_at", "failure", "started_at", "stream")

    def __init__(self, stream: int, body: BufferingResponseSink) -> None:
        self.stream = stream
        self.body = body
        self.failure: StreamFailure | None = None
        self.started_at = time.perf_counter()
        self.ended_at: float | None = None

    def parse_response(self, response_type: type[MessageType]) -> MessageType:
        """Return the decoded response. Raises RpcError if the call failed, or LoadError if the
        response does not consist of exactly one message."""
        if self.failure is not None:
            raise RpcError(self.failure)
        messages = self.body.parse_messages()
        if len(messages) != 1:
            raise LoadError(f"{len(messages)} messages in the response to a unary call")
        return response_type.FromString(messages[0])


class GrpcClient:
    """A client with its own connection. Use `call` for a blocking call, or `start_call` together
    with an `EpollLoop` for a non-blocking one."""

    def __init__(self, port: int) -> None:
        self.channel = Http2SocketChannel(port)
        self._authority = f"127.0.0.1:{port}"
        self._token = get_auth_token(port)
        self._calls: dict[int, RpcCall] = {}
        self._loop: EpollLoop | None = None

    def close(self) -> None:
        if self._loop is not None:
            self._loop.close()
        self.channel.close()

    def start_call(
        self, path: str, request: Message, body: BufferingResponseSink | None = None
    ) -> RpcCall:
        """Queue a call without waiting for it. The caller is responsible for flushing and polling
        the channel, and then for invoking `complete_calls`."""
        call = self.open_stream(path, BufferingResponseSink() if body is None else body)
        self.channel.connection.send_message(call.stream, request.SerializeToString(), end=True)
        return call

    def open_stream(self, path: str, body: BufferingResponseSink) -> RpcCall:
        """Start a call by queuing its headers. The caller is responsible for sending the request
        messages."""
        block = encode_stateless_headers(build_request_headers(path, self._authority, self._token))
        stream = self.channel.connection.open_stream(block, body)
        call = self._calls[stream] = RpcCall(stream, body)
        return call

    def cancel(self, call: RpcCall) -> None:
        """Reset a call's stream."""
        del self._calls[call.stream]
        self.channel.connection.reset_stream(call.stream)

    def complete_calls(self, done: Iterable[int]) -> None:
        """Record the results of the calls that have finished or failed."""
        connection = self.channel.connection
        for stream in done:
            self._finish_call(stream, None)
        for failure in connection.failures:
            self._finish_call(failure.stream, failure)
        connection.failures.clear()

    def _finish_call(self, stream: int, failure: StreamFailure | None) -> None:
        call = self._calls.pop(stream, None)
        if call is not None:
            call.failure = failure
            call.ended_at = time.perf_counter()
            self.channel.connection.discard_stream(stream)

    def call(
        self,
        path: str,
        request: Message,
        response_type: type[MessageType],
        *,
        timeout: float = 60.0,
    ) -> MessageType:
        """Make a blocking call. Raises RpcError if the call fails, or LoadError if there is no
        response within ``timeout`` seconds."""
        call = self.start_call(path, request)
        self.wait_until(lambda: call.ended_at is not None, path, timeout)
        return call.parse_response(response_type)

    def wait_until(self, is_done: Callable[[], bool], path: str, timeout: float = 60.0) -> None:
        """Send and receive data until ``is_done`` returns true. The callback is allowed to queue
        more data.

        Raises LoadError if this takes more than ``timeout`` seconds. ``path`` is only used in the
        error message.
        """
        if self._loop is None:
            self._loop = EpollLoop()
            self._loop.add([self.channel])
        deadline = time.perf_counter() + timeout
        while not is_done():
            remaining = deadline - time.perf_counter()
            if remaining <= 0:
                raise LoadError(f"no reply to {path} within {timeout:.0f} s")
            self._loop.flush_channel(self.channel)
            for _, done in self._loop.poll(remaining):
                self.complete_calls(done)
        if self.channel.connection.out:
            self._loop.flush_channel(self.channel)

    def count_keys(self, prefix: bytes) -> int:
        """Return the number of keys that start with ``prefix``."""
        request = pb.RangeRequest(key=prefix, range_end=prefix_range_end(prefix), count_only=True)
        return int(self.call(RANGE, request, pb.RangeResponse).count)

    def get_status(self) -> pb.StatusResponse:
        return self.call(STATUS, pb.StatusRequest(), pb.StatusResponse)

    def put_keys(self, keys: Iterable[bytes], value: bytes) -> None:
        """Put all keys, batched in transactions."""
        batch: list[pb.RequestOp] = []
        for key in keys:
            batch.append(pb.RequestOp(request_put=pb.PutRequest(key=key, value=value)))
            if len(batch) == MAX_TXN_OPS:
                self.call(TXN, pb.TxnRequest(success=batch), pb.TxnResponse)
                batch.clear()
        if batch:
            self.call(TXN, pb.TxnRequest(success=batch), pb.TxnResponse)


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the range end that selects all keys with a prefix. The prefix must not end in 0xff."""
    if not prefix or prefix[-1] == 255:
        raise ValueError(f"prefix is empty or ends in 0xff: {prefix!r}")
    return prefix[:-1] + bytes([prefix[-1] + 1])
