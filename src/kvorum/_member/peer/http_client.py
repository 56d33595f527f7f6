"""A small HTTP/1.1 client for requests between members.

Each request in flight has its own connection, which is reused afterwards. Callers that send
requests for clients must limit how many are in flight. The client does not follow redirects,
decompress responses or store cookies. Every failure is an ``OSError``: a refused or lost
connection, a timeout (``TimeoutError``), or an invalid response (``HttpClientError``).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from types import MappingProxyType
from typing import Final, NamedTuple, TypeVar

from kvorum._common.log import get_logger
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.http_connection import HttpConnection, encode_request_headers
from kvorum._member.peer.http_errors import ResponseTooLargeError
from kvorum._wire.net.async_lookup import wait_for_any_host
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.lookup import is_resolving
from kvorum._wire.net.urls import URL, parse_url

IDLE_TIMEOUT_SECONDS: Final = 4.5
"""Seconds to keep an idle connection. etcd's peer port closes idle connections after 5 s. This
client must close them earlier, because a request on a closing connection is lost, and only some
requests can be retried. The time is longer than `TransportTiming.probe`, so that each probe can
reuse the previous one's connection."""

_RETRYABLE_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS"))
"""Methods that do not change anything, so that a lost request can be sent again."""
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})

RequestBody = bytes | AsyncIterable[bytes]
T = TypeVar("T")

lg = get_logger()


class HttpClientResponse(NamedTuple):
    """A complete response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes


class HttpClient:
    """Sends requests to any number of servers. A member shares one client.

    ``idle_timeout`` is in seconds.
    """

    def __init__(
        self, dialer: Dialer | None = None, *, idle_timeout: float = IDLE_TIMEOUT_SECONDS
    ) -> None:
        self.dialer = dialer or Dialer()
        """Opens the client's connections. It can also be used directly to connect to members
        without this client's pools."""
        self._idle_timeout = idle_timeout
        self._pools: dict[URL, _ConnectionPool] = {}
        self._closed = False

    async def request(
        self,
        method: str,
        url: str,
        path: str,
        *,
        headers: Mapping[str, str] = _NO_HEADERS,
        body: RequestBody = b"",
        timeout: float | None,  # noqa: ASYNC109 - for the whole request, including retries
        max_body: int = 1 << 20,
    ) -> HttpClientResponse:
        """Send a request to the server at ``url`` (without a path), and return the complete
        response.

        ``path`` includes the query. A ``body`` that is an iterator is sent chunked. If a reused
        connection turns out to be closed, a GET, HEAD or OPTIONS request is sent again over a new
        one. If ``timeout`` is None, the caller has to limit the time.

        Raises ValueError if the URL, path or a header is malformed, and OSError if there is no
        valid response: TimeoutError after ``timeout`` seconds, or ResponseTooLargeError if the body
        exceeds ``max_body`` bytes.
        """
        if self._closed:
            raise ConnectionAbortedError("the HTTP client is closed")
        parsed_url = _parse_url_cached(url)
        length = len(body) if isinstance(body, bytes) else None
        raw_headers = encode_request_headers(method, parsed_url, path, headers.items(), length)
        # An iterator can be read only once.
        retryable = method in _RETRYABLE_METHODS and isinstance(body, bytes)
        async with asyncio.timeout(timeout):
            return await self._get_pool(parsed_url).send_request(
                raw_headers, body, max_body, retryable=retryable
            )

    async def wait_for_dns(self, urls: Iterable[str]) -> None:
        """Call this before requests that are not retried. See `wait_for_any_host`."""
        hosts = []
        for url in urls:
            with suppress(ValueError):  # the request reports it
                if not (parsed_url := _parse_url_cached(url)).is_unix:
                    hosts.append(parsed_url.host)
        await wait_for_any_host(hosts)

    def count_idle_connections(self, url: str) -> int:
        """Return how many requests could start now without opening a connection."""
        pool = self._pools.get(_parse_url_cached(url))
        return 0 if pool is None else pool.count_idle_connections()

    def count_dials(self, url: str) -> int:
        """Return how many connections are being opened, including their TLS handshakes."""
        pool = self._pools.get(_parse_url_cached(url))
        return 0 if pool is None else pool.count_dials()

    def estimate_queued_dials(self, url: str) -> float:
        """Return how many of `count_dials` seem to wait in a queue, such as that of a busy CPU.

        As in TCP Vegas (Brakmo and Peterson, 1995), the fastest dial is taken as the network's
        share of the time, and the rest of the latest one as time in a queue. Only the current burst
        of dials counts, because the network path may have changed since the previous one.
        """
        pool = self._pools.get(_parse_url_cached(url))
        return 0.0 if pool is None else pool.estimate_queued_dials()

    async def close(self) -> None:
        """Close all connections. Requests that wait for a response fail."""
        self._closed = True
        for pool in list(self._pools.values()):
            pool.close()
        self._pools.clear()

    def _get_pool(self, url: URL) -> _ConnectionPool:
        pool = self._pools.get(url)
        if pool is None:
            self._remove_unused_pools()
            pool = self._pools[url] = _ConnectionPool(url, self.dialer, self._idle_timeout)
        return pool

    def _remove_unused_pools(self) -> None:
        """Remove pools without connections. Members can change their URLs, and the pools of old
        URLs would otherwise accumulate."""
        for url in [url for url, pool in self._pools.items() if pool.is_unused]:
            del self._pools[url]


# Requests use the same few URLs.
@lru_cache(maxsize=256)
def _parse_url_cached(url: str) -> URL:
    return parse_url(url)


class _ConnectionPool:
    """The connections to one server."""

    def __init__(self, url: URL, dialer: Dialer, idle_timeout: float) -> None:
        self._url = url
        self._dialer = dialer
        self._idle_timeout = idle_timeout
        self._active_requests = 0
        """Number of requests that have a connection or are opening one."""
        self._idle: dict[HttpConnection, asyncio.TimerHandle] = {}
        """Idle connections, each with the timer that closes it. The most recently used one is
        last."""
        self._busy: set[HttpConnection] = set()
        """Connections with a request in progress."""
        self._dials: dict[asyncio.Timeout, None] = {}
        """The means to interrupt each request that is opening a connection. The newest is last."""
        self._fastest_dial_seconds = math.inf
        self._latest_dial_seconds = 0.0
        self._loop = asyncio.get_running_loop()
        self._closed = False

    @property
    def is_unused(self) -> bool:
        return not self._active_requests and not self._idle

    async def send_request(
        self, raw_headers: bytes, body: RequestBody, max_body: int, *, retryable: bool
    ) -> HttpClientResponse:
        """Send a request over an idle connection, or else over a new one."""
        # Incremented before connecting, so that `_remove_unused_pools` does not remove this pool.
        self._active_requests += 1
        try:
            conn, is_reused = await self._acquire_connection()
            if is_reused:
                try:
                    return await self._round_trip(conn, raw_headers, body, max_body)
                # The server may have closed the connection at the same moment. Other idle
                # connections may be closed, too, so use a new one.
                except ConnectionError:
                    if not retryable:
                        raise
                conn = await self._connect()
            return await self._round_trip(conn, raw_headers, body, max_body)
        finally:
            self._active_requests -= 1

    def count_idle_connections(self) -> int:
        """Drop closed connections until the newest is open, and count the rest."""
        while self._idle and next(reversed(self._idle)).closed:
            _, timer = self._idle.popitem()
            timer.cancel()
        return len(self._idle)

    def count_dials(self) -> int:
        return len(self._dials)

    def estimate_queued_dials(self) -> float:
        if not self._latest_dial_seconds:
            return 0.0
        return len(self._dials) * (1 - self._fastest_dial_seconds / self._latest_dial_seconds)

    def _pop_idle_connection(self) -> HttpConnection | None:
        if not self.count_idle_connections():
            return None
        # Use the most recently used connection, so that the others can time out.
        conn, timer = self._idle.popitem()
        timer.cancel()
        return conn

    async def _acquire_connection(self) -> tuple[HttpConnection, bool]:
        """Return a connection, and whether it has been used before."""
        while (conn := self._pop_idle_connection()) is None:
            if not self._dials:  # a new burst
                self._fastest_dial_seconds, self._latest_dial_seconds = math.inf, 0.0
            interrupt = asyncio.timeout(None)
            try:
                async with interrupt:
                    self._dials[interrupt] = None
                    return await self._connect(), False
            except TimeoutError:
                if not interrupt.expired():
                    raise
            finally:
                self._dials.pop(interrupt, None)
        return conn, True

    async def _connect(self) -> HttpConnection:
        started_at = self._loop.time()
        conn = await self._dialer.connect(self._url, lambda: HttpConnection(self._loop))
        self._latest_dial_seconds = self._loop.time() - started_at
        self._fastest_dial_seconds = min(self._fastest_dial_seconds, self._latest_dial_seconds)
        # The client was closed while connecting.
        if self._closed:
            conn.abort()
            raise ConnectionAbortedError("the HTTP client is closed")
        return conn

    async def _round_trip(
        self, conn: HttpConnection, raw_headers: bytes, body: RequestBody, max_body: int
    ) -> HttpClientResponse:
        """Send a request over a connection, which is kept afterwards if it can be reused."""
        collector = _HttpResponseCollector(max_body)
        self._busy.add(conn)
        sender: asyncio.Task[None] | None = None
        try:
            if isinstance(body, bytes):
                conn.start_request(collector, raw_headers + body)
            else:
                conn.start_request(collector, raw_headers)
                # Sent while waiting for the response, because a server may reject a large body
                # before it has read everything.
                sender = asyncio.ensure_future(_send_body(collector, conn, body))
            return await collector.response
        except BaseException:
            conn.abort()
            raise
        finally:
            # Before the connection is returned to the pool, because this may show that it cannot be
            # reused.
            if sender is not None:
                await _stop_body_sender(sender, conn)
            self._release_connection(conn)

    def _release_connection(self, conn: HttpConnection) -> None:
        """Keep a connection for later requests, or close it if its response is incomplete."""
        self._busy.discard(conn)
        if conn.closed or conn.is_busy or self._closed:
            conn.abort()
            return
        self._idle[conn] = self._loop.call_later(
            self._idle_timeout, self._close_idle_connection, conn
        )
        # A lease could expire while its renewal waits for DNS, so offer this connection instead.
        if self._dials and is_resolving(self._url.host):
            interrupt, _ = self._dials.popitem()
            interrupt.reschedule(self._loop.time())

    def _close_idle_connection(self, conn: HttpConnection) -> None:
        del self._idle[conn]
        conn.abort()

    def close(self) -> None:
        self._closed = True
        for conn, timer in self._idle.items():
            timer.cancel()
            conn.abort()
        for conn in list(self._busy):
            conn.abort()
        self._idle.clear()


async def _send_body(
    collector: _HttpResponseCollector, conn: HttpConnection, body: AsyncIterable[bytes]
) -> None:
    try:
        async for chunk in body:
            # A chunk with length 0 would end the body (RFC 9112, section 7.1).
            if chunk:
                await conn.write(b"%x\r\n" % len(chunk), chunk, b"\r\n")
        await conn.write(b"0\r\n\r\n")
    # The caller's iterator may raise anything, which is passed to the caller.
    except Exception as error:
        collector.on_error(error)
        conn.abort()


async def _stop_body_sender(sender: asyncio.Task[None], conn: HttpConnection) -> None:
    """Stop the task that sends the request's body. If the response arrived before everything was
    sent, the connection cannot be reused, and counts as closed."""
    if not sender.done():
        conn.closed = True
        sender.cancel()
    # The caller closes the source of the body, such as a view of the database, as soon as the
    # request is complete. Nothing may read it after that.
    await asyncio.wait((sender,))


class _HttpResponseCollector:
    """The `HttpResponseCallbacks` of one request. ``response`` receives the response, or the error
    if there is none."""

    def __init__(self, max_body: int) -> None:
        self.response: asyncio.Future[HttpClientResponse] = (
            asyncio.get_running_loop().create_future()
        )
        self._max_body = max_body
        self._status = 0
        self._headers: dict[str, str] = {}
        self._body = bytearray()

    def on_headers(self, status: int, headers: dict[str, str]) -> None:
        self._status = status
        self._headers = headers

    def on_data(self, chunk: bytes) -> None:
        self._body += chunk
        if len(self._body) > self._max_body:
            self._body.clear()
            self.on_error(
                ResponseTooLargeError(f"the response is larger than {self._max_body} bytes")
            )

    def on_complete(self) -> None:
        if not self.response.done():
            self.response.set_result(
                HttpClientResponse(self._status, self._headers, bytes(self._body))
            )

    def on_error(self, error: Exception) -> None:
        if not self.response.done():
            self.response.set_exception(error)


async def fetch_from_member(
    http: HttpClient,
    member: ClusterMember,
    path: str,
    parse: Callable[[HttpClientResponse], T],
    *,
    timeout: float,  # noqa: ASYNC109 - for each URL
    failure_message: str,
) -> T | None:
    """Send a request to each URL of a member until ``parse`` accepts a response. Return the result
    of ``parse``, or None if no response is accepted. ``failure_message`` is logged for each URL
    that fails."""
    for url in member.peer_urls:
        try:
            return parse(await http.request("GET", url, path, timeout=timeout))
        except (OSError, ValueError, KeyError, TypeError) as error:
            # KeyError and TypeError: the response is JSON, but not from a member. Another program
            # may be listening at the URL.
            lg.warn(
                failure_message,
                address=url + path,
                remote_member_id=f"{member.id:x}",
                error=str(error) or type(error).__name__,
            )
    return None
