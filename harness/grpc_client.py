"""A low-level blocking gRPC client that returns raw responses and status codes.

Messages come from ``kvorum._wire.pb``, but the transport is grpcio, which shares no code with the
server under test. Retries and proxies are disabled, so that tests see what really happened.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import grpc

from harness.polling import HANG_SECONDS
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import v3lockpb

_CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.initial_reconnect_backoff_ms", 50),
]
_HEALTH_PATH = "/grpc.health.v1.Health/Check"


class RpcResult(NamedTuple):
    """The result of a call: a serialized response, or an error code and message."""

    body: bytes
    code: str = "OK"
    details: str = ""

    @property
    def ok(self) -> bool:
        return self.code == "OK"


class RpcMethod(NamedTuple):
    """The path, request type and response type of a unary method."""

    path: str
    request: Any
    response: Any


def make_rpc_method(service: str, name: str, message_prefix: str = "") -> RpcMethod:
    """Build an `RpcMethod`. Pass ``message_prefix`` if the request and response types are not named
    after the method."""
    request, response = (
        getattr(pb, f"{message_prefix or name}{suffix}") for suffix in ("Request", "Response")
    )
    return RpcMethod(f"/etcdserverpb.{service}/{name}", request, response)


RANGE = make_rpc_method("KV", "Range")
PUT = make_rpc_method("KV", "Put")
DELETE_RANGE = make_rpc_method("KV", "DeleteRange")
TXN = make_rpc_method("KV", "Txn")
COMPACT = make_rpc_method("KV", "Compact", "Compaction")
LEASE_GRANT = make_rpc_method("Lease", "LeaseGrant")
LEASE_REVOKE = make_rpc_method("Lease", "LeaseRevoke")
LEASE_TTL = make_rpc_method("Lease", "LeaseTimeToLive")
LEASE_LEASES = make_rpc_method("Lease", "LeaseLeases")
HASH_KV = make_rpc_method("Maintenance", "HashKV")
STATUS = make_rpc_method("Maintenance", "Status")
DEFRAGMENT = make_rpc_method("Maintenance", "Defragment")
ALARM = make_rpc_method("Maintenance", "Alarm")
MEMBER_LIST = make_rpc_method("Cluster", "MemberList")
MOVE_LEADER = make_rpc_method("Maintenance", "MoveLeader")
DOWNGRADE = make_rpc_method("Maintenance", "Downgrade")
HASH = make_rpc_method("Maintenance", "Hash")
MEMBER_ADD = make_rpc_method("Cluster", "MemberAdd")
MEMBER_REMOVE = make_rpc_method("Cluster", "MemberRemove")
MEMBER_UPDATE = make_rpc_method("Cluster", "MemberUpdate")
MEMBER_PROMOTE = make_rpc_method("Cluster", "MemberPromote")
AUTH_ENABLE = make_rpc_method("Auth", "AuthEnable")
AUTHENTICATE = make_rpc_method("Auth", "Authenticate")
ROLE_ADD = make_rpc_method("Auth", "RoleAdd", "AuthRoleAdd")
LOCK = RpcMethod("/v3lockpb.Lock/Lock", v3lockpb.LockRequest, v3lockpb.LockResponse)
UNLOCK = RpcMethod("/v3lockpb.Lock/Unlock", v3lockpb.UnlockRequest, v3lockpb.UnlockResponse)

METHODS_BY_PATH = {
    method.path: method for method in tuple(globals().values()) if isinstance(method, RpcMethod)
}
WATCH_PATH = "/etcdserverpb.Watch/Watch"
KEEP_ALIVE_PATH = "/etcdserverpb.Lease/LeaseKeepAlive"


class RpcFailedError(Exception):
    """A call that was expected to succeed returned an error status."""

    def __init__(self, reply: RpcResult) -> None:
        super().__init__(f"{reply.code}: {reply.details}")
        self.reply = reply


class GrpcClient:
    """A thread-safe gRPC connection, using TLS if ``credentials`` is set."""

    def __init__(
        self,
        endpoint: str,
        credentials: grpc.ChannelCredentials | None = None,
        *,
        server_name: str = "",
    ) -> None:
        self.endpoint = endpoint
        if credentials is None:
            self._channel = grpc.insecure_channel(endpoint, options=_CHANNEL_OPTIONS)
        else:
            name = [("grpc.ssl_target_name_override", server_name)] if server_name else []
            self._channel = grpc.secure_channel(endpoint, credentials, [*_CHANNEL_OPTIONS, *name])
        self._calls: dict[str, Callable[..., bytes]] = {}

    def wait_connected(self, timeout: float = HANG_SECONDS) -> GrpcClient:
        """Wait for any response from the server.

        This does not use grpcio's own readiness check, because that check starts a thread that
        makes closing the channel take an extra 0.2 s.
        """
        check = self._channel.unary_unary(_HEALTH_PATH)
        try:
            check(b"", timeout=timeout, wait_for_ready=True)
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                raise
        return self

    def call_raw(
        self,
        path: str,
        request: bytes,
        *,
        timeout: float = HANG_SECONDS,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> RpcResult:
        call = self._calls.get(path)
        if call is None:
            call = self._calls[path] = self._channel.unary_unary(path)
        try:
            return RpcResult(call(request, timeout=timeout, metadata=metadata))
        except grpc.RpcError as error:
            return RpcResult(b"", error.code().name, error.details() or "")

    def call_concurrently(
        self, path: str, requests: Sequence[bytes], *, metadata: Sequence[tuple[str, str]] = ()
    ) -> list[RpcResult]:
        """Send the requests concurrently, and return the results in the same order."""
        call = self._channel.unary_unary(path)
        futures = [
            call.future(request, timeout=HANG_SECONDS, metadata=metadata) for request in requests
        ]
        replies = []
        for future in futures:
            error = future.exception()
            replies.append(
                RpcResult(b"", error.code().name, error.details() or "")
                if error
                else RpcResult(future.result())
            )
        return replies

    def call(self, rpc: RpcMethod, *, timeout: float = HANG_SECONDS, **fields: Any) -> Any:
        """Call a unary method and return the parsed response.

        Raises `RpcFailedError` if the status is not OK.
        """
        reply = self.call_raw(rpc.path, rpc.request(**fields).SerializeToString(), timeout=timeout)
        if not reply.ok:
            raise RpcFailedError(reply)
        return rpc.response.FromString(reply.body)

    def collect_stream(
        self,
        path: str,
        request: bytes,
        *,
        timeout: float = HANG_SECONDS,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> list[bytes]:
        """Make a server-streaming call, and return all of the response messages."""
        return list(self._channel.unary_stream(path)(request, timeout=timeout, metadata=metadata))

    def open_stream(self, path: str, *, metadata: Sequence[tuple[str, str]] = ()) -> BidiStream:
        return BidiStream(self._channel, path, metadata)

    def get_first_stream_response(
        self,
        path: str,
        request: bytes,
        *,
        timeout: float = HANG_SECONDS,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> RpcResult:
        """Send one request on a stream, and return the first response. If the stream ends without a
        response, return its status."""
        call = self._channel.stream_stream(path)(
            iter((request,)), timeout=timeout, metadata=metadata
        )
        try:
            return RpcResult(next(call))
        except StopIteration:
            return RpcResult(b"")
        except grpc.RpcError as error:
            return RpcResult(b"", error.code().name, error.details() or "")
        finally:
            call.cancel()

    def close(self) -> None:
        self._channel.close()

    def __enter__(self) -> GrpcClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class BidiStream:
    """A bidirectional stream. A background thread passes each response to ``on_message``."""

    def __init__(
        self, channel: grpc.Channel, path: str, metadata: Sequence[tuple[str, str]]
    ) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._call = channel.stream_stream(path)(self._iter_requests(), metadata=metadata)
        self._thread: threading.Thread | None = None
        self.status: RpcResult | None = None

    def _iter_requests(self) -> Iterator[bytes]:
        while (request := self._requests.get()) is not None:
            yield request

    def start(
        self, on_message: Callable[[bytes], None], on_end: Callable[[RpcResult], None]
    ) -> BidiStream:
        """Start a thread that reads responses until the stream ends. Both callbacks run on that
        thread."""
        self._thread = threading.Thread(
            target=self._read_responses, args=(on_message, on_end), daemon=True
        )
        self._thread.start()
        return self

    def _read_responses(
        self, on_message: Callable[[bytes], None], on_end: Callable[[RpcResult], None]
    ) -> None:
        try:
            for message in self._call:
                on_message(message)
            self.status = RpcResult(b"")
        except grpc.RpcError as error:
            self.status = RpcResult(b"", error.code().name, error.details() or "")
        on_end(self.status)

    def send(self, request: bytes) -> None:
        self._requests.put(request)

    def half_close(self) -> None:
        """Close the request side of the stream. For some methods, the server keeps sending
        responses afterward."""
        self._requests.put(None)

    def close(self, timeout: float = HANG_SECONDS) -> None:
        self._call.cancel()
        self._requests.put(None)
        if self._thread is not None:
            self._thread.join(timeout)
