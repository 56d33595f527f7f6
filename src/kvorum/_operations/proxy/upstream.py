"""Chooses the member that receives the proxy's calls, and fails over when that member fails."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._common.log import get_logger
from kvorum._common.supervision import BackgroundTasks, keep_running, run_with_restarts
from kvorum._operations.proxy.connection_pool import ConnectionPool, PooledConnection
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.client.channel import Channel
from kvorum._wire.http2.client.connection import Metadata
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.net.urls import URL, parse_url
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import was_not_applied
from kvorum.client.rpc_methods import KEEP_ALIVE, MEMBER_LIST, WATCH

REQUIRE_LEADER: Final = ("hasleader", "true")
NO_LEADER: Final = "etcdserver: no leader"
UNREACHABLE_TIMEOUT_SECONDS: Final = 10.0
"""How long a call waits while no member can be reached."""
RETRY_SECONDS: Final = 0.1
RENEWAL_TIMEOUT_SECONDS: Final = 2.0
"""The timeout of a lease renewal. `PROBE_TIMEOUT_SECONDS` would be too late to save the lease."""
PROBE_INTERVAL_SECONDS: Final = 1.0
PROBE_TIMEOUT_SECONDS: Final = 8.0
"""If a member does not respond to a probe for this long, the proxy switches to a healthy one."""
NO_LEADER_TIMEOUT_SECONDS: Final = 3.0
"""After this long without a leader, streams that require one end, as on a member."""

_PROBE_PATH: Final = "/grpc.health.v1.Health/Check"
"""The health check needs no login. Unlike a ping, it is allowed at any rate, and it can require a
leader."""
_IDEMPOTENT_METHODS: Final = (
    "/Range",
    "/RangeStream",
    "/Watch",
    "/LeaseKeepAlive",
    "/LeaseTimeToLive",
)
"""Methods that can be sent again even if the first attempt may have succeeded."""
_WATCH_METHODS: Final = ("/Watch", "/Observe")
"""Streams that would miss changes on an isolated member without noticing."""
_TIMED_OUT: Final = "etcdserver: request timed out"
_REPEATED_CODES: Final = (Code.CANCELLED, Code.DEADLINE_EXCEEDED)
"""etcd's Go client repeats even a write that ends with one of these. The proxy can get them for a
write that is in the log, for example if a load balancer resets the stream."""

DataCallback = Callable[[StreamCall], None]

lg = get_logger()


class UpstreamClient:
    """Sends all calls to one member, so that a client's serializable reads see its earlier writes.

    ``urls`` starts with the member in use. ``on_leaderless`` is called repeatedly while no member
    has a leader. A request may have ``max_send_bytes`` bytes; 0 means no limit.
    """

    def __init__(
        self, urls: list[URL], connect: Callable[[URL], Channel], max_send_bytes: int
    ) -> None:
        self.urls: list[URL] = []
        self.on_leaderless: Callable[[], None] = lambda: None
        self._connect = connect
        self._max_send_bytes = max_send_bytes
        self._pools: dict[URL, ConnectionPool] = {}
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._monitors: dict[URL, asyncio.Task[None]] = {}
        self._set_endpoints(set(urls))

    # Calls

    def check_request_size(self, message: bytes) -> None:
        """Raise RpcError, with gRPC's text, if a request is too large to be sent."""
        if len(message) > self._max_send_bytes > 0:
            text = (
                f"trying to send message larger than max ({len(message)} vs."
                f" {self._max_send_bytes})"
            )
            raise RpcError(Code.RESOURCE_EXHAUSTED, text)

    async def send_request(
        self,
        path: str,
        message: bytes,
        metadata: Metadata = (),
        *,
        is_read: bool = False,
        lane: object = None,
        on_data: DataCallback | None = None,
    ) -> bytes:
        """Return the response to a request. ``is_read`` says that a transaction does not write.
        `ConnectionPool.start_call` explains ``lane``. ``on_data`` is called when a part of the
        response has arrived. Raises RpcError."""
        start = partial(
            self.open_stream, path, message, is_read=is_read, lane=lane, on_data=on_data
        )
        # A member without a leader may be isolated, so the first attempt requires a leader.
        try:
            return (await start((*metadata, REQUIRE_LEADER)))[1]
        except RpcError as error:
            if error.message != NO_LEADER or REQUIRE_LEADER in metadata:
                raise
        return (await start(metadata))[1]

    async def open_stream(
        self,
        path: str,
        message: bytes,
        metadata: Metadata,
        *,
        is_read: bool = False,
        lane: object = None,
        on_data: DataCallback | None = None,
    ) -> tuple[StreamCall, bytes]:
        """Start a call, and return it with its first response. A write is never sent twice. Raises
        RpcError."""
        self.check_request_size(message)
        is_read = is_read or path.endswith(_IDEMPOTENT_METHODS)
        deadline = monotonic() + UNREACHABLE_TIMEOUT_SECONDS
        while True:
            failures = []
            for url, pool in [(url, self._pools[url]) for url in self.urls]:
                try:
                    stream = await pool.start_call(path, metadata, lane)
                    stream.rpc.on_data = on_data and partial(on_data, stream)
                    return await _send_and_await_first_response(stream, path, message)
                except RpcError as error:
                    if error.code in _REPEATED_CODES and not (is_read or error.unprocessed):
                        raise RpcError(Code.UNAVAILABLE, _TIMED_OUT) from None
                    if not _should_fail_over(error):
                        raise
                    self._fail_over(url, error.message)
                    if not (is_read or was_not_applied(error)):
                        raise
                    failures.append(error.with_traceback(None))  # it would refer to the request
            # If a member has rejected the call, report that error. The client can retry.
            rejection = next((error for error in failures if not error.unprocessed), None)
            if rejection or monotonic() > deadline:
                raise rejection or failures[0]
            await asyncio.sleep(RETRY_SECONDS)

    # Members

    def _set_endpoints(self, urls: set[URL]) -> None:
        # In random order, so that several proxies do not all choose the same member.
        self.urls = sorted(urls, key=lambda url: (url not in self.urls[:1], random.random()))
        for url in urls - self._pools.keys():
            self._pools[url] = ConnectionPool(partial(self._connect, url))
            self._monitors[url] = self._tasks.spawn(
                run_with_restarts(self._monitor_endpoint, url, self._pools[url])
            )

    def _fail_over(self, url: URL, reason: str) -> None:
        """Use the next member from now on, if this is the one in use."""
        if self.urls[0] == url:
            lg.warn("member failed", endpoint=str(url), error=reason)
            self.urls.append(self.urls.pop(0))

    async def _monitor_endpoint(self, url: URL, pool: ConnectionPool) -> None:
        """Move calls away from a member that hangs or is isolated, if there is a better one."""
        last_healthy_at = monotonic()
        while True:
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)
            await pool.close_idle()
            failure = await self._probe_connections(url, pool)
            if not failure:
                last_healthy_at = monotonic()
            elif monotonic() - last_healthy_at < NO_LEADER_TIMEOUT_SECONDS:
                continue
            elif (healthy := await self._find_healthy_endpoint(exclude=url)) is None:
                self.on_leaderless()
            else:
                self._fail_over(url, failure)
                self.urls.sort(key=lambda candidate, healthy=healthy: candidate != healthy)  # type: ignore[misc]
                if failure == _TIMED_OUT:
                    await pool.close(failure)
                else:  # as on a direct connection, locks wait for the member to recover
                    pool.fail_calls(failure, path_suffixes=_WATCH_METHODS)

    async def _probe_connections(self, url: URL, pool: ConnectionPool) -> str:
        """Probe each connection that has calls, and return why the member fails; empty if it does
        not. If it works, close the connections that are dead, as after a change in a firewall."""
        busy = pool.busy_connections()
        failures = await asyncio.gather(
            *(_probe_connection(connection, PROBE_TIMEOUT_SECONDS) for connection in busy)
        )
        if _TIMED_OUT not in failures:
            return next(filter(None, failures), "")
        failure = await self._probe_on_new_connection(url)
        if failure != _TIMED_OUT:
            for connection, reason in zip(busy, failures, strict=True):
                if reason == _TIMED_OUT:
                    lg.warn("closed a connection that does not respond", endpoint=str(url))
                    await pool.discard(connection, _TIMED_OUT)
        return failure

    async def _probe_on_new_connection(self, url: URL) -> str:
        """Probe a member on a new connection, because an idle one may be dead."""
        connection = PooledConnection(self._connect(url))
        try:
            return await _probe_connection(connection, PROBE_INTERVAL_SECONDS)
        finally:
            await connection.channel.close()

    async def _find_healthy_endpoint(self, *, exclude: URL) -> URL | None:
        others = [url for url in self.urls if url != exclude]
        failures = await asyncio.gather(*map(self._probe_on_new_connection, others))
        return next((url for url, reason in zip(others, failures, strict=True) if not reason), None)

    async def auto_sync_endpoints(self, interval: float, is_own_url: Callable[[URL], bool]) -> None:
        """Periodically switch to the addresses that the voting members advertise, except the
        proxy's own. Never downgrade from TLS. Calls to a previous address have one interval to
        finish."""
        request = pb.MemberListRequest(linearizable=True).SerializeToString()
        while True:
            await asyncio.sleep(interval)
            for url in self._pools.keys() - set(self.urls):
                self._monitors.pop(url).cancel()
                await self._pools.pop(url).close("the member no longer has this address")
            try:
                response = pb.MemberListResponse.FromString(
                    await self.send_request(MEMBER_LIST.path, request)
                )
                voters = [member for member in response.members if not member.isLearner]
                urls = {parse_url(url) for member in voters for url in member.clientURLs}
                urls = {url for url in urls if url.is_tls or not self.urls[0].is_tls}
                urls = {url for url in urls if not await asyncio.to_thread(is_own_url, url)}
                if urls and urls != set(self.urls):
                    self._set_endpoints(urls)
                    lg.info("synced endpoints", endpoints=sorted(map(str, urls)))
            except (RpcError, ValueError) as error:
                lg.warn("failed to sync endpoints", error=error)


def _should_fail_over(error: RpcError) -> bool:
    """Whether another member may succeed. A member that rate-limits a client is healthy."""
    if error.message == errors.RequestTooManyRequests.message:
        return False
    return error.code == Code.UNAVAILABLE or was_not_applied(error)


async def _send_and_await_first_response(
    stream: StreamCall, path: str, message: bytes
) -> tuple[StreamCall, bytes]:
    try:
        if path == WATCH.path:  # progress requests follow
            stream.rpc.send(message)
        else:
            stream.rpc.send_and_half_close(message)
        async with asyncio.timeout(RENEWAL_TIMEOUT_SECONDS if path == KEEP_ALIVE.path else None):
            return stream, await stream.recv() or b""
    except BaseException as error:
        stream.cancel()
        if isinstance(error, TimeoutError):
            raise RpcError(Code.UNAVAILABLE, _TIMED_OUT) from None
        raise


async def _probe_connection(connection: PooledConnection, timeout_seconds: float) -> str:
    """Return why a connection cannot serve calls that need a leader; empty if it can."""
    try:
        async with asyncio.timeout(timeout_seconds):
            stream = await connection.start_call(_PROBE_PATH, (REQUIRE_LEADER,))
            if stream is not None:
                async with stream:
                    stream.rpc.send_and_half_close(b"")
                    await stream.recv()
                    await stream.recv()
    except TimeoutError:
        # A member reads expensive requests one at a time, and the probe waits behind them.
        is_working = monotonic() - connection.last_succeeded < timeout_seconds / 2
        return "" if is_working else _TIMED_OUT
    except RpcError as error:
        return error.message if _should_fail_over(error) else ""
    return ""
