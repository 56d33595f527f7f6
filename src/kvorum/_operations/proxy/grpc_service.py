"""The gRPC methods of the proxy. Most of them only forward their requests and responses.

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

from kvorum._common.errors import Code, EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.log import get_logger
from kvorum._common.request_error_log import log_request_error
from kvorum._member.api.method_table import METHODS, MethodSpec, StreamingKind
from kvorum._member.api.rpc.unary import TASK_MEMORY_BYTES, check_field_count, wait_until_writable
from kvorum._member.server.job_limiter import make_budgeted_limiter
from kvorum._member.server.task_manager import TaskCoroutine
from kvorum._operations.proxy import namespace
from kvorum._operations.proxy.call_coalescing import CallCoalescer, WaiterSet, cancel_waiters
from kvorum._operations.proxy.expensive_request_isolation import (
    ConnectionLaneSelector,
    RequestCostClass,
)
from kvorum._operations.proxy.incremental_rewriter import (
    MAX_NESTED_MESSAGES,
    MessageRewriter,
    iter_nested_messages,
)
from kvorum._operations.proxy.logins import LoginRegistry
from kvorum._operations.proxy.range_cache import RangeCache
from kvorum._operations.proxy.resolver import ProxyEndpointRegistry
from kvorum._operations.proxy.response_memory import ResponseMemoryTracker
from kvorum._operations.proxy.upstream import REQUIRE_LEADER, UpstreamClient
from kvorum._operations.proxy.watch_coalescing import ProxyWatchStream, WatchCoalescer
from kvorum._wire.http2.client.connection import Metadata
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server import GrpcMethod, ServerCall
from kvorum._wire.http2.server.call_memory import REQUEST_COPIES
from kvorum._wire.http2.server.memory_budget import GUARANTEED_BYTES
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import DELETE, KEEP_ALIVE, MEMBER_LIST, PUT, RANGE, TXN, WATCH

MIN_RENEWAL_INTERVAL_SECONDS: Final = 0.25
"""Seconds between two renewals of a lease."""
MAX_QUEUED: Final = 1024
"""A stream is paused when this many requests are queued, or when a request exceeds this many
bytes."""
MAX_PARSE_STEPS: Final = 20_000
"""The size of a transaction whose fields are parsed, as for `check_field_count`. This is twice what
a member accepts by default."""
MAX_PASSWORD_CALLS: Final = 8
"""The maximum number of concurrent calls with a password that are sent to a member. The member
queues them per connection, so a long queue there would let one client delay all others."""
EXTRA_COPIES: Final = 2
"""Unlike in a member, a request is also in memory with its prefix, and in the upstream's frames."""
TIME_SLICE_SECONDS: Final = Limits().time_slice_seconds / 4
"""The server only measures the time for starting a call's task, which is a fraction of the work."""

_NAMESPACED_SERVICES: Final = (".KV", ".Lease", ".Lock", ".Election")
_PROXIED_SERVICES: Final = (*_NAMESPACED_SERVICES, ".Watch", ".Cluster", ".Maintenance", ".Auth")
_CACHE_PRESERVING_METHODS: Final = (
    "Range",
    "LeaseGrant",
    "LeaseTimeToLive",
    "LeaseKeepAlive",
    "Status",
)
_PASSWORD_METHODS: Final = ("Authenticate", "UserAdd", "UserChangePassword")
_RETRYABLE_METHODS: Final = ("Range", "LeaseTimeToLive", "LeaseLeases")
_BLOCKING_METHODS: Final = ("Lock", "Campaign")
_METHOD_COSTS: Final = dict.fromkeys((*_BLOCKING_METHODS, "Observe"), RequestCostClass.WAITING)

ReplySender = Callable[[], Awaitable[None]]

lg = get_logger()


class ProxyOptions(NamedTuple):
    """The values of the flags with these names."""

    namespace: str
    advertise_client_url: str
    resolver_prefix: str
    resolver_user: str
    experimental_serializable_ordering: bool
    experimental_enable_grpc_logging: bool


class GrpcProxy:
    """Serves the same gRPC services as etcd's proxy. ``password`` is for ``--resolver-user``."""

    def __init__(
        self, upstream: UpstreamClient, options: ProxyOptions, password: str, budget_bytes: int
    ) -> None:
        self.upstream = upstream
        self.cache = RangeCache()
        self.resolver = ProxyEndpointRegistry(
            self.send_request,
            options.advertise_client_url,
            options.resolver_prefix,
            options.resolver_user,
            password,
        )
        self.methods = {
            path: GrpcMethod(partial(self._handle_call, rpc), rpc.kind is StreamingKind.BIDI_STREAM)
            for path, rpc in METHODS.items()
            if rpc.service.endswith(_PROXIED_SERVICES)
        }
        self._options = options
        self._prefix = fsencode(options.namespace)
        self._rewriter = MessageRewriter()
        self._lanes = ConnectionLaneSelector()
        self.watches = WatchCoalescer(upstream, self._prefix, self._rewriter)
        self._logins = LoginRegistry(upstream)
        self._renewals = CallCoalescer(MIN_RENEWAL_INTERVAL_SECONDS)
        self._password_limiter = make_budgeted_limiter(MAX_PASSWORD_CALLS, budget_bytes)
        self._max_revision = 0  # the highest one in a response

    def _handle_call(self, rpc: MethodSpec, call: ServerCall, message: bytes = b"") -> None:
        metadata: Metadata = (("token", call.token),) if call.token is not None else ()
        metadata += (REQUIRE_LEADER,) if REQUIRE_LEADER in call.metadata else ()
        if self._options.experimental_enable_grpc_logging:  # no contents, which may be secret
            lg.info("started call", method=rpc.path, peer=call.peer, request_bytes=len(message))
        try:
            self._dispatch_call(rpc, call, message, metadata)
        except RpcError as error:
            call.fail(error.code, error.message)

    def _dispatch_call(
        self, rpc: MethodSpec, call: ServerCall, message: bytes, metadata: Metadata
    ) -> None:
        self.upstream.check_request_size(message)
        copy_bytes = EXTRA_COPIES * len(message)
        call.memory.add(
            TASK_MEMORY_BYTES
            + copy_bytes
            + check_field_count(rpc.request, message, MAX_PARSE_STEPS)
        )
        if rpc.kind is not StreamingKind.UNARY or rpc.name in _BLOCKING_METHODS:
            call.memory.wait(for_client=True)  # it may wait for other calls of the same client
        elif rpc.name in _PASSWORD_METHODS:
            call.memory.wait(may_refuse=len(message) > GUARANTEED_BYTES)
        if rpc.path == WATCH.path:
            user = self._logins.identify_user(call.token)
            watch_stream = ProxyWatchStream(self.watches, call, metadata, user)
            call.on_writable = watch_stream.resume_paused_watchers
            task = _spawn_call_task(
                call,
                _serve_bidi_stream(call, rpc, watch_stream.handle_request, end_on_half_close=False),
            )
            task.add_done_callback(lambda _: watch_stream.close())
        elif rpc.path == KEEP_ALIVE.path:
            waiters: WaiterSet = set()
            renew = partial(self._renew_lease, call, metadata, waiters)
            task = _spawn_call_task(
                call, _serve_bidi_stream(call, rpc, renew, end_on_half_close=True)
            )
            task.add_done_callback(lambda _: cancel_waiters(waiters))
        else:
            # Parsed here, where the connection's time in this event loop iteration is counted.
            _spawn_call_task(
                call, self._forward_call(rpc, call, _parse_request(rpc, message), metadata)
            )

    async def _forward_call(
        self, rpc: MethodSpec, call: ServerCall, request: Any, metadata: Metadata
    ) -> None:
        client = identify_client(call)
        # A response is joined from its frames, and with a namespace, also parsed and encoded.
        memory = ResponseMemoryTracker(
            call, 4 if self._prefix else 2, is_read=rpc.name in _RETRYABLE_METHODS
        )
        try:
            if rpc.path == MEMBER_LIST.path and self._options.advertise_client_url:
                response = (await self.resolver.list_proxies(metadata)).SerializeToString()
            elif rpc.name in _PASSWORD_METHODS:
                async with self._password_limiter.acquire_slot(client):
                    message = request.SerializeToString()
                    response = await self.upstream.send_request(rpc.path, message, metadata)
                    if rpc.name == "Authenticate":
                        token = pb.AuthenticateResponse.FromString(response).token
                        await self._logins.record_login(request.name, token)
            elif rpc.kind is StreamingKind.UNARY:
                await self._add_prefix(rpc, request, client)
                send = partial(self._forward_unary, rpc, request, metadata, client, memory=memory)
                response = await memory.fetch_within_budget(send)
            else:
                await self._forward_stream(rpc, call, request, metadata, memory=memory)
                return
        finally:
            memory.set_usage(0)
        call.reply(response)

    async def _forward_stream(
        self,
        rpc: MethodSpec,
        call: ServerCall,
        request: Any,
        metadata: Metadata,
        *,
        memory: ResponseMemoryTracker,
    ) -> None:
        client = identify_client(call)
        await self._add_prefix(rpc, request, client)
        with self._lanes.acquire_lane(
            request, 0, client, _METHOD_COSTS.get(rpc.name, RequestCostClass.STREAM)
        ) as lane:
            stream, raw = await self.upstream.open_stream(
                rpc.path, request.SerializeToString(), metadata, lane=lane, on_data=memory.on_data
            )
            async with stream:
                while raw:
                    call.send(await self._strip_prefix(rpc, raw, client))
                    del raw
                    memory.set_usage(stream.buffered)
                    await wait_until_writable(call, 0)
                    raw = await stream.recv() or b""

    async def send_request(self, path: str, request: Any, metadata: Metadata = ()) -> bytes:
        """Send a unary request, and return the response as a client would receive it. This may
        modify ``request``. Raises RpcError, errors.TooManyOps."""
        await self._add_prefix(METHODS[path], request, None)
        return await self._forward_unary(METHODS[path], request, metadata, None, memory=None)

    async def _forward_unary(
        self,
        rpc: MethodSpec,
        request: Any,
        metadata: Metadata,
        client: object,
        *,
        memory: ResponseMemoryTracker | None,
    ) -> bytes:
        path, min_revision = rpc.path, self._max_revision
        on_data = memory.on_data if memory else None
        in_order = self._options.experimental_serializable_ordering and ".KV/" in path
        if in_order and path == TXN.path:
            await self._rewriter.rewrite(
                iter_nested_messages(request, MAX_NESTED_MESSAGES), _force_linearizable, client
            )
        message = request.SerializeToString()

        async def forward(message: bytes) -> bytes:
            with self._lanes.acquire_lane(
                request, len(message), client, _METHOD_COSTS.get(rpc.name)
            ) as lane:
                return await self.upstream.send_request(
                    path, message, metadata, on_data=on_data, lane=lane
                )

        is_cached = path == RANGE.path and request.serializable
        try:
            if is_cached:
                raw = await self.cache.get_or_fetch(
                    (message, metadata), request, partial(forward, message)
                )
            else:
                raw = await forward(message)
        finally:  # a write that fails may still have taken effect
            if path in (PUT.path, DELETE.path, TXN.path):
                self.cache.invalidate(request)
            elif rpc.name not in _CACHE_PRESERVING_METHODS:
                self.cache.clear()
        if is_cached and memory:
            memory.charge_shared_response(raw)
        # Hundreds of calls may have waited for this response.
        if is_cached and len(raw) > GUARANTEED_BYTES:
            await self._rewriter.yield_to_other_clients(client)
        if in_order:
            if is_cached and _parse_header_revision(raw) < min_revision:
                request.serializable = False
                raw = await forward(request.SerializeToString())
            self._max_revision = max(self._max_revision, _parse_header_revision(raw))
        return await self._strip_prefix(rpc, raw, client)

    async def _add_prefix(self, rpc: MethodSpec, request: Message, client: object) -> None:
        if self._prefix and rpc.service.endswith(_NAMESPACED_SERVICES):
            add = partial(namespace.add_prefix, self._prefix)
            await self._rewriter.rewrite(
                iter_nested_messages(request, MAX_NESTED_MESSAGES), add, client
            )

    async def _strip_prefix(self, rpc: MethodSpec, raw: bytes, client: object) -> bytes:
        if not self._prefix or not rpc.service.endswith(_NAMESPACED_SERVICES):
            return raw
        response, remove = (
            rpc.response.FromString(raw),
            partial(namespace.remove_prefix, self._prefix),
        )
        await self._rewriter.rewrite(iter_nested_messages(response), remove, client)
        return response.SerializeToString()

    def _renew_lease(
        self, call: ServerCall, metadata: Metadata, waiters: WaiterSet, message: bytes
    ) -> ReplySender:
        send = partial(self.upstream.send_request, KEEP_ALIVE.path, message, metadata)
        renewal = self._renewals.join_next_call((message, metadata), send, waiters)

        async def send_reply() -> None:
            call.send(await renewal)

        return send_reply


def _parse_request(rpc: MethodSpec, message: bytes) -> Message:
    try:
        return rpc.request.FromString(message)
    except DecodeError as error:
        raise RpcError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None


def _force_linearizable(message: Any) -> None:
    if isinstance(message, pb.RangeRequest):
        message.serializable = False


def _parse_header_revision(response: bytes) -> int:
    return pb.CompactionResponse.FromString(response).header.revision  # parses only the header


def _spawn_call_task(call: ServerCall, work: TaskCoroutine) -> asyncio.Task[None]:
    """Run ``work`` in a task, and end the call with its outcome. Cancel it if the client
    disconnects."""

    def on_task_done(task: asyncio.Task[None]) -> None:
        work.close()  # in case the task was canceled before its first step
        call.on_cancel = None  # a cycle would keep the request in memory
        error = None if task.cancelled() else task.exception()
        if isinstance(error, RpcError | EtcdError):
            call.fail(error.code, error.message)
        elif isinstance(error, DecodeError):
            call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
        elif error is not None:
            log_request_error(f"proxying {call.path}", error)
            call.fail(Code.INTERNAL, "the proxy failed to handle the request")
        call.finish()

    def cancel_task() -> None:
        task.cancel()

    async def run() -> None:
        with suppress(asyncio.CancelledError):  # see `TaskManager.spawn_request_handler`
            await work

    task = asyncio.create_task(run())
    task.add_done_callback(on_task_done)
    call.on_cancel = cancel_task
    return task


def _serve_bidi_stream(
    call: ServerCall,
    rpc: MethodSpec,
    receive: Callable[[bytes], ReplySender],
    *,
    end_on_half_close: bool,
) -> TaskCoroutine:
    """Handle a stream of requests. ``receive`` starts the work for each as soon as it arrives, and
    the functions that it returns respond in order."""
    queue: asyncio.Queue[tuple[ReplySender, int] | None] = asyncio.Queue()

    def on_message(message: bytes) -> None:
        try:
            copy_bytes = (REQUEST_COPIES + EXTRA_COPIES) * len(message)
            size = TASK_MEMORY_BYTES + copy_bytes + check_field_count(rpc.request, message)
            call.memory.add(size)
            queue.put_nowait((receive(message), size))
        except DecodeError as error:
            call.reject_request(
                Code.INTERNAL, f"grpc: failed to unmarshal the received message: {error}"
            )
        except EtcdError as error:
            call.reject_request(error.code, error.message)
        is_full = queue.qsize() >= MAX_QUEUED or not call.account.can_retain(2 * TASK_MEMORY_BYTES)
        if is_full or len(message) > MAX_QUEUED:
            call.pause_reading()

    async def send_responses() -> None:
        while request := await queue.get():
            send_reply, size = request
            await send_reply()
            del request, send_reply  # an idle stream must not keep its last request
            call.memory.release(size)
            await wait_until_writable(call, 0)
            if queue.empty():
                call.resume_reading()

    call.on_message = on_message
    if end_on_half_close:
        call.on_end = partial(queue.put_nowait, None)
    return send_responses()
