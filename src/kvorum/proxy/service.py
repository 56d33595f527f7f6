"""The gRPC methods of the proxy. Most of them only pass on their requests and responses."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from os import fsencode
from typing import Any, Final, NamedTuple, cast

from google.protobuf.message import DecodeError, Message

from kvorum.client.methods import DELETE, GRANT, KEEP_ALIVE, MEMBER_LIST, PUT, RANGE, TXN, WATCH
from kvorum.common.errors import Code
from kvorum.common.failures import log_failure
from kvorum.common.h2.client.connection import Metadata
from kvorum.common.h2.core.status import RpcError
from kvorum.common.h2.server import Call, Method
from kvorum.common.keyranges import below
from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.methods import METHODS, MethodKind, Rpc
from kvorum.member.server.tasks import Work
from kvorum.proxy import namespace
from kvorum.proxy.cache import Cache
from kvorum.proxy.upstream import NEEDS_LEADER, SharedCalls, Upstream
from kvorum.proxy.watches import BACKLOG, WatchCall, Watches

RENEWAL_PAUSE: Final = 0.25  # seconds between two renewals of a lease
MAX_QUEUED: Final = 1024  # a stream is paused at this many open requests, or one of this many bytes
_WITH_KEYS: Final = (".KV", ".Lease", ".Lock", ".Election")
_SERVICES: Final = (*_WITH_KEYS, ".Watch", ".Cluster", ".Maintenance", ".Auth")
_CHANGE_NO_KEYS: Final = ("Range", "LeaseGrant", "LeaseTimeToLive", "Authenticate", "Status")

Hook = Callable[[], None] | None
Reply = Callable[[], Awaitable[None]]

lg = get_logger()


class Options(NamedTuple):
    """The values of the flags with these names."""

    namespace: str
    advertise_client_url: str
    resolver_prefix: str
    experimental_serializable_ordering: bool
    experimental_enable_grpc_logging: bool


class Proxy:
    """Serves the same gRPC services as etcd's proxy."""

    def __init__(self, upstream: Upstream, options: Options) -> None:
        self.upstream, self.options, self.prefix = upstream, options, fsencode(options.namespace)
        self.cache = Cache()
        self.watches = Watches(upstream, self.prefix)
        self.methods = {
            path: Method(partial(self._handle, rpc), rpc.kind is MethodKind.BIDI_STREAM)
            for path, rpc in METHODS.items()
            if rpc.service.endswith(_SERVICES)
        }
        self._renewals = SharedCalls(RENEWAL_PAUSE)
        self._revision = 0  # the highest one in a response

    def _handle(self, rpc: Rpc, call: Call, message: bytes = b"") -> None:
        metadata: Metadata = (("token", call.token),) if call.token is not None else ()
        metadata += (NEEDS_LEADER,) if NEEDS_LEADER in call.metadata else ()
        if rpc.path == WATCH.path:
            watches = WatchCall(self.watches, call, metadata)
            task = _serve(call, _converse(call, watches.receive, watches.resume))
            task.add_done_callback(lambda _: watches.close())
        elif rpc.path == KEEP_ALIVE.path:
            _serve(call, _converse(call, partial(self._renew, call, metadata), None))
        else:
            if rpc.name in ("Lock", "Campaign") or rpc.kind is MethodKind.SERVER_STREAM:
                call.settle()  # these may wait for other calls of the same client
            _serve(call, self._forward(rpc, call, message, metadata))
        if self.options.experimental_enable_grpc_logging:  # no contents, which may be secret
            lg.info("started call", method=rpc.path, peer=call.peer, request_bytes=len(message))

    async def _forward(self, rpc: Rpc, call: Call, message: bytes, metadata: Metadata) -> None:
        if rpc.path == MEMBER_LIST.path and self.options.advertise_client_url:
            call.reply((await self._proxies(metadata)).SerializeToString())
        elif rpc.kind is MethodKind.UNARY:
            call.reply(await self.ask(rpc.path, rpc.request.FromString(message), metadata))
        else:
            message = self._encode(rpc, rpc.request.FromString(message))
            stream, raw = await self.upstream.open(rpc.path, message, metadata)
            try:
                while raw:
                    call.send(self._restore(rpc, raw))
                    await _drained(call)
                    raw = await stream.recv() or b""
            finally:
                self.upstream.cancel(rpc.path, stream)

    async def ask(self, path: str, request: Any, metadata: Metadata = ()) -> bytes:
        """Return the response to a unary request, as a client would get it. Raises RpcError."""
        rpc, least = METHODS[path], self._revision
        in_order = self.options.experimental_serializable_ordering and ".KV/" in path
        for part in namespace.parts(request) if in_order and path == TXN.path else ():
            if isinstance(part, pb.RangeRequest):
                part.serializable = False
        message = self._encode(rpc, request)
        ask = partial(self.upstream.ask, path, message, metadata)
        try:
            cached = path == RANGE.path and request.serializable
            raw = await (self.cache.read((message, metadata), request, ask) if cached else ask())
        finally:  # a write that fails may still have taken effect
            if rpc.name not in _CHANGE_NO_KEYS:
                self.cache.forget(request if path in (PUT.path, DELETE.path, TXN.path) else None)
        if in_order:
            if cached and _revision(raw) < least:
                request.serializable = False
                raw = await self.upstream.ask(path, request.SerializeToString(), metadata)
            self._revision = max(self._revision, _revision(raw))
        return self._restore(rpc, raw)

    def _encode(self, rpc: Rpc, request: Message) -> bytes:
        if self.prefix and rpc.service.endswith(_WITH_KEYS):
            namespace.enter(self.prefix, request)
        return request.SerializeToString()

    def _restore(self, rpc: Rpc, raw: bytes) -> bytes:
        if not self.prefix or not rpc.service.endswith(_WITH_KEYS):
            return raw
        response = rpc.response.FromString(raw)
        namespace.leave(self.prefix, response)
        return response.SerializeToString()

    def _renew(self, call: Call, metadata: Metadata, message: bytes) -> Reply:
        ask = partial(self.upstream.ask, KEEP_ALIVE.path, message, metadata)
        renewal = self._renewals.join((message, metadata), ask)

        async def reply() -> None:
            call.send(await renewal())

        return reply

    async def _proxies(self, metadata: Metadata) -> pb.MemberListResponse:
        """Return the registered proxies as members, or else this one, so that clients that follow
        the member list stay with the proxies."""
        response, own = pb.MemberListResponse(), self.options.advertise_client_url
        if self.options.resolver_prefix:
            key, end = below(f"{self.options.resolver_prefix}/".encode())
            found = await self.ask(RANGE.path, pb.RangeRequest(key=key, range_end=end), metadata)
            for kv in pb.RangeResponse.FromString(found).kvs:
                with suppress(ValueError, LookupError, TypeError):  # not written by a proxy
                    entry = json.loads(kv.value)
                    name, urls = json.loads(entry["Metadata"])["name"], [entry["Addr"]]
                    response.members.append(pb.Member(name=name, clientURLs=urls))
        if not response.members:
            response.members.add(name=socket.gethostname(), clientURLs=[own])
        return response

    async def register(self, ttl: int) -> None:
        """Keep this proxy's address below the resolver prefix, in the format of etcd's resolver."""
        compact = partial(json.dumps, separators=(",", ":"))
        address = self.options.advertise_client_url
        entry = {"Op": 0, "Addr": address, "Metadata": compact({"name": socket.gethostname()})}
        key, value = f"{self.options.resolver_prefix}/{address}".encode(), compact(entry).encode()
        while True:
            try:
                granted = await self.ask(GRANT.path, pb.LeaseGrantRequest(TTL=ttl))
                lease = pb.LeaseGrantResponse.FromString(granted).ID
                await self.ask(PUT.path, pb.PutRequest(key=key, value=value, lease=lease))
                lg.info("registered gRPC proxy with lease", addr=address, lease_ttl=ttl)
                renewal = pb.LeaseKeepAliveRequest(ID=lease).SerializeToString()
                renew = partial(self.upstream.ask, KEEP_ALIVE.path, renewal)
                while pb.LeaseKeepAliveResponse.FromString(await renew()).TTL > 0:  # noqa: ASYNC110
                    await asyncio.sleep(ttl / 3)
            except RpcError as error:
                lg.warn("failed to register gRPC proxy", error=error)
            await asyncio.sleep(1)


def _revision(response: bytes) -> int:
    return pb.CompactionResponse.FromString(response).header.revision  # parses only the header


def _serve(call: Call, work: Work) -> asyncio.Task[None]:
    """Run the work for a call, which ends with its outcome. Cancel it if the client leaves."""

    def ended(task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, RpcError):
            call.fail(error.code, error.message)
        elif isinstance(error, DecodeError):
            call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
        elif error is not None:
            log_failure(f"proxying {call.path}", error)
            call.fail(Code.INTERNAL, "the proxy failed to handle the request")
        call.finish()

    task = asyncio.create_task(work)
    task.add_done_callback(ended)
    call.on_cancel = cast(Callable[[], None], task.cancel)
    return task


def _converse(call: Call, receive: Callable[[bytes], Reply], on_writable: Hook) -> Work:
    """Handle a stream of requests. ``receive`` starts the work for each as soon as it arrives, and
    the functions that it returns respond in order. Only a watch has ``on_writable``, and continues
    after its last request."""
    queue: asyncio.Queue[Reply | None] = asyncio.Queue()

    def received(message: bytes) -> None:
        try:
            queue.put_nowait(receive(message))
        except DecodeError as error:
            call.abandon(Code.INTERNAL, f"grpc: failed to unmarshal the received message: {error}")
        if queue.qsize() >= MAX_QUEUED or len(message) > MAX_QUEUED:
            call.pause_reading()

    async def respond() -> None:
        while finish := await queue.get():
            await finish()
            await _drained(call)
            if queue.empty():
                call.resume_reading()

    call.on_message, call.on_writable = received, on_writable
    call.on_end = None if on_writable else partial(queue.put_nowait, None)
    return respond()


async def _drained(call: Call) -> None:
    """If the client is behind, wait until it has read its responses."""
    if call.backlog > BACKLOG:
        writable, then = asyncio.Event(), call.on_writable
        call.on_writable = writable.set
        await writable.wait()
        call.on_writable = then
        if then is not None:
            then()
