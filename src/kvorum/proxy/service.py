"""The gRPC methods of the proxy. Most of them only pass on their requests and responses.

A member limits what each connection may cost. But it sees the proxy's clients as one, so the proxy
applies such limits itself, to each of its own connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from os import fsencode
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from kvorum.client.methods import DELETE, KEEP_ALIVE, MEMBER_LIST, PUT, RANGE, TXN, WATCH
from kvorum.common.errors import Code, EtcdError
from kvorum.common.failures import log_failure
from kvorum.common.h2.client.connection import Metadata
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.core.status import RpcError
from kvorum.common.h2.server import Call, Method
from kvorum.common.h2.server.budget import SMALL
from kvorum.common.h2.server.call import REQUEST_COPIES
from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.rounds import client_of
from kvorum.member.api.methods import METHODS, MethodKind, Rpc
from kvorum.member.api.rpc.unary import TASK_MEMORY, check_fields, until_writable
from kvorum.member.server.places import Places
from kvorum.member.server.tasks import Work
from kvorum.member.server.users import passwords
from kvorum.proxy import namespace
from kvorum.proxy.cache import Cache
from kvorum.proxy.lanes import Cost, Lanes
from kvorum.proxy.messages import MAX_REQUEST_PARTS, Rewriter, parts
from kvorum.proxy.resolver import Resolver
from kvorum.proxy.responses import ResponseMemory
from kvorum.proxy.shared_calls import SharedCalls
from kvorum.proxy.upstream import NEEDS_LEADER, Upstream
from kvorum.proxy.watches import WatchCall, Watches

RENEWAL_PAUSE: Final = 0.25
"""Seconds between two renewals of a lease."""
MAX_QUEUED: Final = 1024
"""A stream is paused at this many open requests, or at one with this many bytes."""
MAX_STEPS: Final = 20_000
"""The size of a transaction whose fields are parsed, as for `check_fields`. This is twice what a
member accepts by default."""
MAX_HASHING: Final = 8
"""How many calls with a password a member gets at a time. It queues them per connection, so a long
queue there would make all clients wait for one."""
EXTRA_COPIES: Final = 2
"""Unlike in a member, a request is also in memory with its prefix, and in the upstream's frames."""
TURN_SECONDS: Final = Limits().turn_seconds / 4
"""The server only measures the time for starting a call's task, which is a fraction of the work."""

_WITH_KEYS: Final = (".KV", ".Lease", ".Lock", ".Election")
_SERVICES: Final = (*_WITH_KEYS, ".Watch", ".Cluster", ".Maintenance", ".Auth")
_CHANGE_NO_KEYS: Final = ("Range", "LeaseGrant", "LeaseTimeToLive", "LeaseKeepAlive", "Status")
_WITH_PASSWORD: Final = ("Authenticate", "UserAdd", "UserChangePassword")
_REPEATABLE: Final = ("Range", "LeaseTimeToLive", "LeaseLeases")
_WAITING: Final = ("Lock", "Campaign")
_COSTS: Final = dict.fromkeys((*_WAITING, "Observe"), Cost.WAITING)

Reply = Callable[[], Awaitable[None]]

lg = get_logger()


class Options(NamedTuple):
    """The values of the flags with these names."""

    namespace: str
    advertise_client_url: str
    resolver_prefix: str
    resolver_user: str
    experimental_serializable_ordering: bool
    experimental_enable_grpc_logging: bool


class Proxy:
    """Serves the same gRPC services as etcd's proxy. ``password`` is for ``--resolver-user``."""

    def __init__(self, upstream: Upstream, options: Options, password: str) -> None:
        self.upstream = upstream
        self.cache = Cache()
        self.resolver = Resolver(
            self.ask,
            options.advertise_client_url,
            options.resolver_prefix,
            options.resolver_user,
            password,
        )
        self.methods = {
            path: Method(partial(self._handle, rpc), rpc.kind is MethodKind.BIDI_STREAM)
            for path, rpc in METHODS.items()
            if rpc.service.endswith(_SERVICES)
        }
        self._options = options
        self._prefix = fsencode(options.namespace)
        self._rewriter = Rewriter()
        self._lanes = Lanes()
        self.watches = Watches(upstream, self._prefix, self._rewriter)
        self._renewals = SharedCalls(RENEWAL_PAUSE)
        self._hashing = Places(MAX_HASHING, passwords.MAX_WAITING)
        self._revision = 0  # the highest one in a response

    def _handle(self, rpc: Rpc, call: Call, message: bytes = b"") -> None:
        metadata: Metadata = (("token", call.token),) if call.token is not None else ()
        metadata += (NEEDS_LEADER,) if NEEDS_LEADER in call.metadata else ()
        if self._options.experimental_enable_grpc_logging:  # no contents, which may be secret
            lg.info("started call", method=rpc.path, peer=call.peer, request_bytes=len(message))
        try:
            self._start(rpc, call, message, metadata)
        except RpcError as error:
            call.fail(error.code, error.message)

    def _start(self, rpc: Rpc, call: Call, message: bytes, metadata: Metadata) -> None:
        self.upstream.check_size(message)
        copies = EXTRA_COPIES * len(message)
        call.reserve(TASK_MEMORY + copies + check_fields(rpc.request, message, MAX_STEPS))
        if rpc.kind is not MethodKind.UNARY or rpc.name in _WAITING:
            call.settle()  # it may wait for other calls of the same client
        elif rpc.name in _WITH_PASSWORD:
            call.retain_request(may_refuse=len(message) > SMALL)
        if rpc.path == WATCH.path:
            watches = WatchCall(self.watches, call, metadata)
            call.on_writable = watches.resume
            task = _serve(call, _converse(call, rpc, watches.receive, ends_with_requests=False))
            task.add_done_callback(lambda _: watches.close())
        elif rpc.path == KEEP_ALIVE.path:
            renew = partial(self._renew, call, metadata)
            _serve(call, _converse(call, rpc, renew, ends_with_requests=True))
        else:
            # Parsed here, where the connection's time in this turn of the event loop is counted.
            _serve(call, self._forward(rpc, call, _parse(rpc, message), metadata))

    async def _forward(self, rpc: Rpc, call: Call, request: Any, metadata: Metadata) -> None:
        client = client_of(call)
        # A response is joined from its frames, and with a namespace, also parsed and encoded.
        memory = ResponseMemory(call, 4 if self._prefix else 2, is_read=rpc.name in _REPEATABLE)
        try:
            if rpc.path == MEMBER_LIST.path and self._options.advertise_client_url:
                response = (await self.resolver.members(metadata)).SerializeToString()
            elif rpc.name in _WITH_PASSWORD:
                async with self._hashing.one_for(client):
                    message = request.SerializeToString()
                    response = await self.upstream.ask(rpc.path, message, metadata)
            elif rpc.kind is MethodKind.UNARY:
                await self._add_prefix(rpc, request, client)
                ask = partial(self._ask, rpc, request, metadata, client, memory=memory)
                response = await memory.fetch(ask)
            else:
                await self._forward_stream(rpc, call, request, metadata, memory=memory)
                return
        finally:
            memory.set(0)
        call.reply(response)

    async def _forward_stream(
        self, rpc: Rpc, call: Call, request: Any, metadata: Metadata, *, memory: ResponseMemory
    ) -> None:
        client = client_of(call)
        await self._add_prefix(rpc, request, client)
        with self._lanes.choose(request, 0, client, _COSTS.get(rpc.name, Cost.STREAM)) as lane:
            stream, raw = await self.upstream.open(
                rpc.path, request.SerializeToString(), metadata, lane=lane, on_data=memory.received
            )
            async with stream:
                while raw:
                    call.send(await self._restore(rpc, raw, client))
                    del raw
                    memory.set(stream.buffered)
                    await until_writable(call, 0)
                    raw = await stream.recv() or b""

    async def ask(self, path: str, request: Any, metadata: Metadata = ()) -> bytes:
        """Return the response to a unary request, which may be changed, as a client would get it.
        Raises RpcError, errors.TooManyOps."""
        await self._add_prefix(METHODS[path], request, None)
        return await self._ask(METHODS[path], request, metadata, None, memory=None)

    async def _ask(
        self,
        rpc: Rpc,
        request: Any,
        metadata: Metadata,
        client: object,
        *,
        memory: ResponseMemory | None,
    ) -> bytes:
        path, least = rpc.path, self._revision
        on_data = memory.received if memory else None
        in_order = self._options.experimental_serializable_ordering and ".KV/" in path
        if in_order and path == TXN.path:
            await self._rewriter.rewrite(parts(request, MAX_REQUEST_PARTS), _linearize, client)
        message = request.SerializeToString()

        async def forward(message: bytes) -> bytes:
            with self._lanes.choose(request, len(message), client, _COSTS.get(rpc.name)) as lane:
                return await self.upstream.ask(path, message, metadata, on_data=on_data, lane=lane)

        is_cached = path == RANGE.path and request.serializable
        try:
            if is_cached:
                raw = await self.cache.read((message, metadata), request, partial(forward, message))
            else:
                raw = await forward(message)
        finally:  # a write that fails may still have taken effect
            if path in (PUT.path, DELETE.path, TXN.path):
                self.cache.invalidate(request)
            elif rpc.name not in _CHANGE_NO_KEYS:
                self.cache.clear()
        if is_cached and memory:
            memory.share(raw)
        if is_cached and len(raw) > SMALL:  # hundreds of calls may have waited for this response
            await self._rewriter.wait_for_turn(client)
        if in_order:
            if is_cached and _revision(raw) < least:
                request.serializable = False
                raw = await forward(request.SerializeToString())
            self._revision = max(self._revision, _revision(raw))
        return await self._restore(rpc, raw, client)

    async def _add_prefix(self, rpc: Rpc, request: Message, client: object) -> None:
        if self._prefix and rpc.service.endswith(_WITH_KEYS):
            add = partial(namespace.add_prefix, self._prefix)
            await self._rewriter.rewrite(parts(request, MAX_REQUEST_PARTS), add, client)

    async def _restore(self, rpc: Rpc, raw: bytes, client: object) -> bytes:
        if not self._prefix or not rpc.service.endswith(_WITH_KEYS):
            return raw
        response, remove = (
            rpc.response.FromString(raw),
            partial(namespace.remove_prefix, self._prefix),
        )
        await self._rewriter.rewrite(parts(response), remove, client)
        return response.SerializeToString()

    def _renew(self, call: Call, metadata: Metadata, message: bytes) -> Reply:
        ask = partial(self.upstream.ask, KEEP_ALIVE.path, message, metadata)
        renewal = self._renewals.join((message, metadata), ask)

        async def reply() -> None:
            call.send(await renewal())

        return reply


def _parse(rpc: Rpc, message: bytes) -> Message:
    try:
        return rpc.request.FromString(message)
    except DecodeError as error:
        raise RpcError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None


def _linearize(part: Any) -> None:
    if isinstance(part, pb.RangeRequest):
        part.serializable = False


def _revision(response: bytes) -> int:
    return pb.CompactionResponse.FromString(response).header.revision  # parses only the header


def _serve(call: Call, work: Work) -> asyncio.Task[None]:
    """Run the work for a call, which ends with its outcome. Cancel it if the client leaves."""

    def ended(task: asyncio.Task[None]) -> None:
        work.close()  # in case the task was canceled before its first step
        call.on_cancel = None  # a cycle would keep the request in memory
        error = None if task.cancelled() else task.exception()
        if isinstance(error, RpcError | EtcdError):
            call.fail(error.code, error.message)
        elif isinstance(error, DecodeError):
            call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
        elif error is not None:
            log_failure(f"proxying {call.path}", error)
            call.fail(Code.INTERNAL, "the proxy failed to handle the request")
        call.finish()

    def cancel() -> None:
        task.cancel()

    async def run() -> None:
        with suppress(asyncio.CancelledError):  # see `Tasks.answer`
            await work

    task = asyncio.create_task(run())
    task.add_done_callback(ended)
    call.on_cancel = cancel
    return task


def _converse(
    call: Call, rpc: Rpc, receive: Callable[[bytes], Reply], *, ends_with_requests: bool
) -> Work:
    """Handle a stream of requests. ``receive`` starts the work for each as soon as it arrives, and
    the functions that it returns respond in order."""
    queue: asyncio.Queue[tuple[Reply, int] | None] = asyncio.Queue()

    def received(message: bytes) -> None:
        try:
            copies = (REQUEST_COPIES + EXTRA_COPIES) * len(message)
            size = TASK_MEMORY + copies + check_fields(rpc.request, message)
            call.retain(size)
            queue.put_nowait((receive(message), size))
        except DecodeError as error:
            call.abandon(Code.INTERNAL, f"grpc: failed to unmarshal the received message: {error}")
        except EtcdError as error:
            call.abandon(error.code, error.message)
        is_full = queue.qsize() >= MAX_QUEUED or not call.account.can_retain(2 * TASK_MEMORY)
        if is_full or len(message) > MAX_QUEUED:
            call.pause_reading()

    async def respond() -> None:
        while request := await queue.get():
            finish, size = request
            await finish()
            del request, finish  # an idle stream must not keep its last request
            call.release(size)
            await until_writable(call, 0)
            if queue.empty():
                call.resume_reading()

    call.on_message = received
    if ends_with_requests:
        call.on_end = partial(queue.put_nowait, None)
    return respond()
