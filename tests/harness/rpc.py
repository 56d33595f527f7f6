"""A raw gRPC client: request bytes in, reply bytes or status out.

Messages are Kvorum's own ``kvorum.common.pb``; the transport is grpcio, an implementation that
shares no line with the server under test. Retries and proxies are off: a test must see what really
happened.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import grpc

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import v3lockpb

_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.initial_reconnect_backoff_ms", 50),
]
CALL_SECONDS = 30.0
_HEALTH_PATH = "/grpc.health.v1.Health/Check"


class Reply(NamedTuple):
    """What one call gave: a message, or a status code with its text."""

    body: bytes
    code: str = "OK"
    details: str = ""

    @property
    def ok(self) -> bool:
        return self.code == "OK"


class Rpc(NamedTuple):
    """One unary method: where it is, and what its reply is."""

    path: str
    request: Any
    response: Any


def rpc_of(service: str, name: str, messages: str = "") -> Rpc:
    """``messages``: how those of the method are called, if not as itself."""
    request, response = (getattr(pb, f"{messages or name}{end}") for end in ("Request", "Response"))
    return Rpc(f"/etcdserverpb.{service}/{name}", request, response)


RANGE = rpc_of("KV", "Range")
PUT = rpc_of("KV", "Put")
DELETE_RANGE = rpc_of("KV", "DeleteRange")
TXN = rpc_of("KV", "Txn")
COMPACT = rpc_of("KV", "Compact", "Compaction")
LEASE_GRANT = rpc_of("Lease", "LeaseGrant")
LEASE_REVOKE = rpc_of("Lease", "LeaseRevoke")
LEASE_TTL = rpc_of("Lease", "LeaseTimeToLive")
LEASE_LEASES = rpc_of("Lease", "LeaseLeases")
HASH_KV = rpc_of("Maintenance", "HashKV")
STATUS = rpc_of("Maintenance", "Status")
DEFRAGMENT = rpc_of("Maintenance", "Defragment")
ALARM = rpc_of("Maintenance", "Alarm")
MEMBER_LIST = rpc_of("Cluster", "MemberList")
MOVE_LEADER = rpc_of("Maintenance", "MoveLeader")
DOWNGRADE = rpc_of("Maintenance", "Downgrade")
HASH = rpc_of("Maintenance", "Hash")
MEMBER_ADD = rpc_of("Cluster", "MemberAdd")
MEMBER_REMOVE = rpc_of("Cluster", "MemberRemove")
MEMBER_UPDATE = rpc_of("Cluster", "MemberUpdate")
MEMBER_PROMOTE = rpc_of("Cluster", "MemberPromote")
AUTH_ENABLE = rpc_of("Auth", "AuthEnable")
AUTHENTICATE = rpc_of("Auth", "Authenticate")
ROLE_ADD = rpc_of("Auth", "RoleAdd", "AuthRoleAdd")
LOCK = Rpc("/v3lockpb.Lock/Lock", v3lockpb.LockRequest, v3lockpb.LockResponse)
UNLOCK = Rpc("/v3lockpb.Lock/Unlock", v3lockpb.UnlockRequest, v3lockpb.UnlockResponse)

BY_PATH = {each.path: each for each in tuple(globals().values()) if isinstance(each, Rpc)}
WATCH_PATH = "/etcdserverpb.Watch/Watch"
KEEP_ALIVE_PATH = "/etcdserverpb.Lease/LeaseKeepAlive"


class RpcFailed(Exception):
    """A call that the test expected to work gave this status."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(f"{reply.code}: {reply.details}")
        self.reply = reply


class Client:
    """One connection, by TLS if there are ``credentials``. Safe to use from several threads."""

    def __init__(self, endpoint: str, credentials: grpc.ChannelCredentials | None = None) -> None:
        self.endpoint = endpoint
        if credentials is None:
            self._channel = grpc.insecure_channel(endpoint, options=_OPTIONS)
        else:
            self._channel = grpc.secure_channel(endpoint, credentials, options=_OPTIONS)
        self._calls: dict[str, Callable[..., bytes]] = {}

    def wait_connected(self, timeout: float = 20.0) -> Client:
        """Any answer will do. (grpcio's own way leaves a thread that closing waits 0.2 s for.)"""
        check = self._channel.unary_unary(_HEALTH_PATH)
        try:
            check(b"", timeout=timeout, wait_for_ready=True)
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                raise
        return self

    def raw(
        self,
        path: str,
        request: bytes,
        *,
        timeout: float = CALL_SECONDS,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> Reply:
        call = self._calls.get(path)
        if call is None:
            call = self._calls[path] = self._channel.unary_unary(path)
        try:
            return Reply(call(request, timeout=timeout, metadata=metadata))
        except grpc.RpcError as error:
            return Reply(b"", error.code().name, error.details() or "")

    def at_once(
        self, path: str, requests: Sequence[bytes], *, metadata: Sequence[tuple[str, str]] = ()
    ) -> list[Reply]:
        """Make these calls at the same time. The replies are in the order of the requests."""
        call = self._channel.unary_unary(path)
        sent = [call.future(one, timeout=CALL_SECONDS, metadata=metadata) for one in requests]
        replies = []
        for future in sent:
            error = future.exception()
            replies.append(
                Reply(b"", error.code().name, error.details() or "")
                if error
                else Reply(future.result())
            )
        return replies

    def call(self, rpc: Rpc, *, timeout: float = CALL_SECONDS, **fields: Any) -> Any:
        """The parsed reply; RpcFailed on any other status than OK."""
        reply = self.raw(rpc.path, rpc.request(**fields).SerializeToString(), timeout=timeout)
        if not reply.ok:
            raise RpcFailed(reply)
        return rpc.response.FromString(reply.body)

    def collect(
        self,
        path: str,
        request: bytes,
        *,
        timeout: float = CALL_SECONDS,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> list[bytes]:
        """All messages of a server stream."""
        return list(self._channel.unary_stream(path)(request, timeout=timeout, metadata=metadata))

    def stream(self, path: str, *, metadata: Sequence[tuple[str, str]] = ()) -> Stream:
        return Stream(self._channel, path, metadata)

    def exchange(
        self,
        path: str,
        request: bytes,
        *,
        timeout: float = CALL_SECONDS,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> Reply:
        """The first message of a stream that answers one, or how the stream ended without."""
        call = self._channel.stream_stream(path)(
            iter((request,)), timeout=timeout, metadata=metadata
        )
        try:
            return Reply(next(call))
        except StopIteration:
            return Reply(b"")
        except grpc.RpcError as error:
            return Reply(b"", error.code().name, error.details() or "")
        finally:
            call.cancel()

    def close(self) -> None:
        self._channel.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Stream:
    """One bidirectional stream; a thread hands each message to ``on_message``."""

    def __init__(
        self, channel: grpc.Channel, path: str, metadata: Sequence[tuple[str, str]]
    ) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._call = channel.stream_stream(path)(self._outgoing(), metadata=metadata)
        self._thread: threading.Thread | None = None
        self.status: Reply | None = None

    def _outgoing(self) -> Iterator[bytes]:
        while (request := self._requests.get()) is not None:
            yield request

    def start(self, on_message: Callable[[bytes], None], on_end: Callable[[Reply], None]) -> Stream:
        """Read in the background until the stream ends; both callbacks run on that thread."""
        self._thread = threading.Thread(target=self._read, args=(on_message, on_end), daemon=True)
        self._thread.start()
        return self

    def _read(self, on_message: Callable[[bytes], None], on_end: Callable[[Reply], None]) -> None:
        try:
            for message in self._call:
                on_message(message)
            self.status = Reply(b"")
        except grpc.RpcError as error:
            self.status = Reply(b"", error.code().name, error.details() or "")
        on_end(self.status)

    def send(self, request: bytes) -> None:
        self._requests.put(request)

    def half_close(self) -> None:
        """No more requests. What is still answered, and until when, depends on the method."""
        self._requests.put(None)

    def close(self, timeout: float = 10.0) -> None:
        self._call.cancel()
        self._requests.put(None)
        if self._thread is not None:
            self._thread.join(timeout)
