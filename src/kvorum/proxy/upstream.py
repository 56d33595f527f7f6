"""The proxy's connections to the cluster."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import partial
from time import monotonic
from typing import Any, Final

from kvorum.client.errors import is_undone
from kvorum.client.methods import KEEP_ALIVE, MEMBER_LIST, WATCH
from kvorum.common.errors import Code
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.client.channel import Channel
from kvorum.common.h2.client.connection import Metadata
from kvorum.common.h2.core.status import RpcError
from kvorum.common.log import get_logger
from kvorum.common.net.urls import URL, parse_url
from kvorum.common.pb import etcdserverpb as pb

NEEDS_LEADER: Final = ("hasleader", "true")
NO_LEADER: Final = "etcdserver: no leader"
PATIENCE: Final = 10.0  # seconds that a call waits while no member can be reached
PAUSE: Final = 0.1  # seconds between two rounds through all members
RENEWAL_SECONDS: Final = 2.0  # pings would notice a hung member too late to save a lease
RESETS: Final = 500  # per second; members close a connection that resets 1,000 calls per second
_CANCEL: Final = pb.WatchRequest(cancel_request=pb.WatchCancelRequest()).SerializeToString()
_READS: Final = ("/Range", "/RangeStream", "/Watch", "/LeaseKeepAlive", "/LeaseTimeToLive")
"""Methods that can be sent again even if the first attempt may have succeeded."""

Ask = Callable[[], Coroutine[Any, Any, bytes]]


class Upstream:
    """Sends all calls to one member, and moves on to the next when that one fails. So a client's
    serializable reads see its earlier writes, as if it was connected to that member."""

    def __init__(self, urls: list[URL], connect: Callable[[URL], Channel], max_send: int) -> None:
        self.urls: list[URL] = []  # starting with the member in use
        self._channels: dict[URL, Channel] = {}
        self._connect, self._max_send, self._last_reset = connect, max_send, 0.0
        self._use(set(urls))

    def _use(self, urls: set[URL]) -> None:
        # In random order, so that several proxies do not all choose the same member.
        self.urls = sorted(urls, key=lambda url: (url not in self.urls[:1], random.random()))
        self._channels |= {url: self._connect(url) for url in urls - self._channels.keys()}

    async def sync(self, seconds: float, is_own: Callable[[URL], bool]) -> None:
        """Keep using the addresses that the voting members advertise, except the proxy's own.
        Never give up TLS. Calls to a previous address have one interval to finish."""
        request = pb.MemberListRequest(linearizable=True).SerializeToString()
        while True:
            await asyncio.sleep(seconds)
            for url in self._channels.keys() - set(self.urls):
                await self._channels.pop(url).close()
            try:
                found = pb.MemberListResponse.FromString(await self.ask(MEMBER_LIST.path, request))
                voters = [member for member in found.members if not member.isLearner]
                urls = {parse_url(url) for member in voters for url in member.clientURLs}
                urls = {url for url in urls if url.is_tls or not self.urls[0].is_tls}
                urls = {url for url in urls if not await asyncio.to_thread(is_own, url)}
                if urls and urls != set(self.urls):
                    self._use(urls)
                    get_logger().info("synced endpoints", endpoints=sorted(map(str, urls)))
            except (RpcError, ValueError) as error:
                get_logger().warn("failed to sync endpoints", error=error)

    async def ask(
        self, path: str, message: bytes, metadata: Metadata = (), *, reads: bool = False
    ) -> bytes:
        """Return the response to a request. Raises RpcError."""
        return (await self.open(path, message, metadata, reads=reads))[1]

    async def open(
        self, path: str, message: bytes, metadata: Metadata, *, reads: bool = False
    ) -> tuple[StreamCall, bytes]:
        """Start a call, and return it with its first response. A write is never sent twice;
        ``reads`` says that a transaction is not a write. Raises RpcError."""
        if len(message) > self._max_send > 0:
            text = f"trying to send message larger than max ({len(message)} vs. {self._max_send})"
            raise RpcError(Code.RESOURCE_EXHAUSTED, text)
        # Members without a leader are asked to refuse the call, because they may be isolated.
        sent: Metadata = (*metadata, NEEDS_LEADER)
        deadline = monotonic() + PATIENCE
        while True:
            errors = []
            for url, channel in [(url, self._channels[url]) for url in self.urls]:
                try:
                    return await self._start(channel, path, message, sent)
                except RpcError as error:
                    is_down = error.code == Code.UNAVAILABLE
                    if (is_down or is_undone(error)) and self.urls[0] == url:
                        get_logger().warn("member failed", endpoint=str(url), error=error.message)
                        self.urls.append(self.urls.pop(0))
                    if not (is_undone(error) or (is_down and (reads or path.endswith(_READS)))):
                        raise
                    errors.append(error)
            # If the members respond, their refusal is the answer, and the client may try again.
            refusal = next((error for error in errors if not error.unprocessed), None)
            if refusal and refusal.message == NO_LEADER and NEEDS_LEADER not in metadata:
                sent = metadata
            elif refusal or monotonic() > deadline:
                raise refusal or errors[0]
            await asyncio.sleep(PAUSE if refusal is None else 0)

    async def _start(
        self, channel: Channel, path: str, message: bytes, metadata: Metadata
    ) -> tuple[StreamCall, bytes]:
        stream = await channel.stream(path, metadata)
        try:
            (stream.rpc.send if path == WATCH.path else stream.rpc.send_only)(message)
            async with asyncio.timeout(RENEWAL_SECONDS if path == KEEP_ALIVE.path else None):
                return stream, await stream.recv() or b""
        except BaseException as error:
            self.cancel(path, stream)
            if isinstance(error, TimeoutError):
                raise RpcError(Code.UNAVAILABLE, "etcdserver: request timed out") from None
            raise

    def cancel(self, path: str, stream: StreamCall) -> None:
        """Reset a call when `RESETS` allows, within a minute. A watch ends immediately."""
        if not stream.rpc.done:
            if path == WATCH.path:
                stream.rpc.send(_CANCEL)
            now = monotonic()
            self._last_reset = min(max(self._last_reset, now) + 1 / RESETS, now + 60)
            asyncio.get_running_loop().call_later(self._last_reset - now, stream.cancel)


def shared(work: Coroutine[Any, Any, bytes]) -> asyncio.Task[bytes]:
    """Start a task that any number of calls can wait for. It may fail after all have left."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    return task


class SharedCalls:
    """Lets identical requests share one call. That call always starts after they have arrived, so
    its response is as fresh as their own would be. ``pause`` is the seconds between two calls."""

    def __init__(self, pause: float) -> None:
        self._pause = pause
        self._waiting: dict[Hashable, asyncio.Task[bytes]] = {}
        self._running: dict[Hashable, asyncio.Event] = {}

    def join(self, key: Hashable, ask: Ask) -> Callable[[], Awaitable[bytes]]:
        """Return a function that waits for the response of the next call for ``key``."""
        if key not in self._waiting:
            self._waiting[key] = shared(self._run(key, ask))
        return partial(asyncio.shield, self._waiting[key])

    async def _run(self, key: Hashable, ask: Ask) -> bytes:
        if key in self._running:
            await self._running[key].wait()
        del self._waiting[key]
        self._running[key] = asyncio.Event()
        try:
            return await ask()
        finally:
            asyncio.get_running_loop().call_later(self._pause, lambda: self._running.pop(key).set())
