"""Executes plans in an asyncio event loop."""

from __future__ import annotations

import asyncio
import os
import sys
import warnings
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import count
from time import monotonic
from typing import Any, Final, TypeVar

from kvorum._common.errors import Code
from kvorum._common.futures import shield
from kvorum._wire.http2.client.calls import StreamCall, UnaryCall
from kvorum._wire.http2.client.channel import Channel
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.net.urls import URL
from kvorum.client.aio.keeper import Keeper, wait_deferring_cancellation
from kvorum.client.plan import (
    KEEP_STREAM_OPEN,
    DetachedStep,
    Endpoint,
    OverlappedWork,
    PipelinedCall,
    Plan,
    RpcAttemptStep,
    SleepStep,
)
from kvorum.client.rpc_methods import TXN
from kvorum.client.session import SharedConnectionState, format_unclosed_warning

T = TypeVar("T")

_TXN_DRAIN_TIMEOUT_SECONDS: Final = 1.0
"""Seconds that `Transport.close` waits for transactions whose callers were cancelled."""
_MAIN: Final = 0
"""The number of the connection that carries all calls, and streams while it is half empty. Further
streams use the connections with the numbers above."""
_RENEWALS: Final = -1
"""The number of the connection on which leases are renewed."""


class BackgroundRunner:
    """The counterpart of the blocking client's background thread. Both have the same methods, so
    that the two clients can share the code that uses them."""

    can_wait = True
    """Whether the caller can wait for background work without blocking it."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._pid = os.getpid()

    @property
    def is_in_original_process(self) -> bool:
        """Whether this is still the process that created it, and not a fork."""
        return self._pid == os.getpid()

    async def run(self, func: Callable[[], Awaitable[T]]) -> T:
        return await func()

    def call_soon(self, callback: Callable[[], object]) -> None:
        callback()


class Transport:
    """The connections to the servers. It belongs to the event loop that first uses it."""

    _loop: asyncio.AbstractEventLoop | None = None
    """Set on the class because `__del__` reads it, even if an interrupt stopped `__init__`."""

    def __init__(self, session: SharedConnectionState) -> None:
        self.session = session
        self.acquired: list[object] = []
        """Resources obtained through `acquire`, possibly without keeping a reference. Anything
        without a reference is released (see `aio.keeper`)."""
        self.before_close: Callable[[Transport], Awaitable[object]] | None = None
        """Stops the leader jobs, while their functions can still use the client."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._detached: set[asyncio.Task[None]] = set()
        self._pending_txns: set[asyncio.Future[bytes]] = set()
        self.keeper = Keeper()
        self._is_closing = False
        self._channels: dict[tuple[URL, int], Channel] = {}
        self._closed = False

    def can_read_at_once(self) -> bool:
        """Whether the caller may use shared memory without `run`, which lets other tasks run."""
        session = self.session
        return session.may_share and monotonic() <= session.pause_at and not self._closed

    async def run(self, plan: Plan[T], *, is_renewal: bool = False) -> T:
        """Return the plan's result. If this is cancelled, requests that were already sent may still
        take effect. Renewals have their own connection, so that they never wait for other calls."""
        if self._loop is not asyncio.get_running_loop():
            self._bind_loop()
        if self._closed:
            raise RuntimeError("the client is closed")
        try:
            step = next(plan)
            while True:
                if type(step) is RpcAttemptStep:
                    channel = self._get_channel(step.endpoint, _MAIN)
                    if is_renewal:
                        channel, step = await self._route_renewal(step, channel)
                    call: UnaryCall | None = None
                    try:
                        if step.response_count != 1:
                            response = await self._call_streaming(step)
                        elif step.companion is not None:
                            response = await self._call_with_companion(step, channel)
                        else:
                            args = step.path, step.message, step.timeout, step.metadata
                            # The fast path for most calls: no coroutine, and nothing to wait for
                            # but the response.
                            call = channel.try_start_unary(*args) or await channel.start_unary(
                                *args
                            )
                            if step.path == TXN.path:
                                response = await self._await_shielded(call.future)
                            else:
                                response = await call.future
                    except RpcError as error:
                        step = plan.throw(error)
                    except asyncio.CancelledError:
                        if call is not None and step.path != TXN.path:
                            call.rpc.cancel()
                        raise
                    else:
                        step = plan.send(response)
                else:
                    await self._wait(step, is_renewal=is_renewal)  # type: ignore[arg-type]
                    step = plan.send(None)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        except BaseException:
            plan.close()
            raise

    async def _wait(self, step: SleepStep | DetachedStep, *, is_renewal: bool) -> None:
        if self._closed:
            raise RuntimeError("the client is closed")
        if isinstance(step, SleepStep):
            await asyncio.sleep(step.seconds)
            return
        task = self.detach(step.plan, is_renewal=is_renewal)
        await asyncio.wait([task], timeout=step.seconds if step.may_overrun else None)
        if task.done() and not task.cancelled():
            task.result()

    def detach(self, plan: Plan[None], *, is_renewal: bool = False) -> asyncio.Task[None]:
        """Run a plan in its own task. `close` cancels it last, because releasing a lock may need a
        login."""
        task = asyncio.create_task(self.run(plan, is_renewal=is_renewal))
        self._detached.add(task)
        task.add_done_callback(self._detached.discard)
        return task

    async def _route_renewal(
        self, step: RpcAttemptStep, main: Channel
    ) -> tuple[Channel, RpcAttemptStep]:
        """Return the channel for a renewal, and the step with the time that is left. The main
        connection stands in while the second one is being opened: at once if it is idle or the last
        attempt has failed, and otherwise after half of the time."""
        channel, started_at = self._get_channel(step.endpoint, _RENEWALS), monotonic()
        if channel.is_connected or not (main.is_connected or main.suspect):
            return channel, step
        prefers_main = main.is_idle or channel.backoff.failures
        try:
            await channel.connect(0 if prefers_main else step.timeout / 2)
        except RpcError:
            channel = main
        return channel, step.subtract_time_since(started_at)

    async def _call_with_companion(self, step: RpcAttemptStep, channel: Channel) -> bytes:
        companion, options = step.companion, (step.timeout, step.metadata)
        pipelined = None
        if isinstance(companion, PipelinedCall) and companion.response is None:
            pipelined = await channel.start_unary(companion.path, companion.message, *options)
            pipelined.future.add_done_callback(partial(_keep_response, companion))
        call = await channel.start_unary(step.path, step.message, *options)
        if isinstance(companion, OverlappedWork):
            asyncio.get_running_loop().call_soon(companion.run)  # after the request is flushed
        try:
            return await self._await_shielded(call.future)
        finally:
            if pipelined is not None and call.future.done() and not pipelined.future.done():
                await asyncio.wait([pipelined.future])

    async def _call_streaming(self, step: RpcAttemptStep) -> Any:
        call: StreamCall | None = None
        try:
            async with asyncio.timeout(step.timeout):
                call = await self._open_stream(step)
                return await _send_and_receive(call, step)
        except TimeoutError:
            text = "no response in time"
            raise RpcError(Code.DEADLINE_EXCEEDED, text, unprocessed=call is None) from None

    async def _open_stream(self, step: RpcAttemptStep) -> StreamCall:
        """Open a stream on the first connection that has room. It cannot wait for a free one,
        because watches may stay open forever."""
        for number in count(_MAIN):
            channel = self._get_channel(step.endpoint, number)
            share = 0.5 if number == _MAIN else 1.0
            if call := await channel.open_stream_unless_full(step.path, step.metadata, share=share):
                return call
            if not channel.max_streams:
                break
        raise RpcError(Code.UNAVAILABLE, "the server accepts no calls", unprocessed=True)

    async def _await_shielded(self, response: asyncio.Future[bytes]) -> bytes:
        """Return the response to a transaction. etcd before 3.5.6 crashes if a read-only
        transaction is cancelled, or its connection closed (etcd#14110). So the call continues if
        this is cancelled, and `close` waits for it."""
        self._pending_txns.add(response)
        response.add_done_callback(self._on_txn_done)
        return await shield(response)

    def _on_txn_done(self, response: asyncio.Future[bytes]) -> None:
        self._pending_txns.discard(response)
        response.exception()  # asyncio would log it if the caller was cancelled

    def _bind_loop(self) -> None:
        if self._closed:
            raise RuntimeError("the client is closed")
        if self._loop is not None:
            message = (
                "an AsyncClient belongs to the event loop that first used it: create another one"
            )
            raise RuntimeError(message)
        self._loop = asyncio.get_running_loop()

    def _get_channel(self, endpoint: Endpoint, number: int) -> Channel:
        url = endpoint.url
        channel = self._channels.get((url, number)) or self._open_channel(url, number)
        if channel.probed_at < endpoint.broken_at:
            channel.probe(monotonic())
        return channel

    def _open_channel(self, url: URL, number: int) -> Channel:
        if self._closed:
            raise RuntimeError("the client is closed")
        session, settings = self.session, self.session.settings
        channel = self._channels[url, number] = Channel(
            url, settings.credentials, session.limits, connect_timeout=settings.connect_timeout
        )
        return channel

    @property
    def background(self) -> BackgroundRunner:
        """The runner for the tasks of held resources."""
        return BackgroundRunner(self)

    @property
    def is_connected(self) -> bool:
        """Whether there is a connection to the current server. Any thread may ask."""
        channel = self._channels.get((self.session.endpoint.url, _MAIN))
        return channel is not None and channel.is_connected and not self._is_closing

    def start_task(self, coro: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that runs until it is cancelled or the transport is closed."""
        if self._is_closing:
            coro.close()  # otherwise, Python warns about a coroutine that was never awaited
            raise RuntimeError("the client is closed")
        task = asyncio.create_task(coro)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Stop all tasks, then close all connections and end the calls that are still running."""
        try:
            if self.before_close is not None:
                await self.before_close(self)
        finally:
            await self._release_and_disconnect()

    async def _release_and_disconnect(self) -> None:
        self._is_closing = True
        # Releasing resources takes requests, so it must happen before the connections are closed.
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        try:
            try:
                await self.keeper.close()
            finally:
                await wait_deferring_cancellation(lambda: tasks)
            if self._pending_txns:
                await asyncio.wait(self._pending_txns, timeout=_TXN_DRAIN_TIMEOUT_SECONDS)
        finally:
            self._closed = True
            self.session.forget_shared_records()
            self._loop = None
            channels, self._channels = self._channels, {}
            for task in self._detached:
                task.cancel()
            await _close_channels(channels)
            await wait_deferring_cancellation(self._detached.copy)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # modules may be gone already, and the sockets end with the process
        loop = self._loop
        if loop is None or not self._channels:
            return
        warnings.warn(
            format_unclosed_warning(self.session), ResourceWarning, stacklevel=2, source=self
        )
        channels, self._channels = self._channels, {}
        # The garbage collector may call this in any thread.
        with suppress(RuntimeError):  # the loop has ended, and its connections with it
            loop.call_soon_threadsafe(lambda: loop.create_task(_close_channels(channels)))


def _keep_response(call: PipelinedCall, future: asyncio.Future[bytes]) -> None:
    if not future.exception():
        call.response = future.result()


async def _close_channels(channels: dict[tuple[URL, int], Channel]) -> None:
    for channel in channels.values():
        await channel.close()


async def _send_and_receive(call: StreamCall, step: RpcAttemptStep) -> Any:
    try:
        await call.send(step.message)
        if step.half_close:
            await call.close_send()
        for _ in range(max(step.response_count, 1)):
            raw = await call.recv()
            if raw is None:
                raise RpcError(Code.UNAVAILABLE, "the server ended the call")
    except BaseException:
        call.cancel()
        raise
    if step.response_count == KEEP_STREAM_OPEN:
        return call, raw
    call.cancel()
    return raw
