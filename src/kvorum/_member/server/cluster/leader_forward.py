"""Sends requests to the leader that only the leader can serve, and that do not go through the log.

They are sent over HTTP to the leader's peer URLs, and retried until there is a response or the time
is up.

Each request needs its own connection. A follower opens up to 500 per second. With TLS, it starts at
most one handshake per iteration of the event loop, because a burst would delay heartbeats. The
limit on handshakes in progress allows an estimated 40 per second at a round trip of 400 ms, and
falls if handshakes get slower during a burst, because a member is then probably busy.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from kvorum._common import errors
from kvorum._common.fair_queue import FairQueue
from kvorum._common.types import MemberID
from kvorum._member.lease.lessor import NotPrimaryError
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.leadership.tracker import LeaderTracker
from kvorum._wire.net.urls import parse_url

RETRY_INTERVAL_SECONDS: Final = 0.05
"""Seconds to wait after all of the leader's URLs have failed, as in etcd."""

MAX_CONNECTIONS: Final = 4096
"""Number of connections to a URL of the leader that clients' requests can use, if this is at most a
quarter of the file descriptors. Further requests wait."""
CONNECT_INTERVAL_SECONDS: Final = 0.002
"""Average seconds between two new connections. Thousands at once would delay the heartbeats."""
CONNECT_BURST: Final = 32
"""Number of connections without TLS that can be opened without waiting for that interval, and of
TLS handshakes that can be in progress."""
MAX_QUEUED_HANDSHAKES: Final = 4
"""Number of these that can wait for the CPU of either member. More would not finish sooner, and
would slow down the requests on the open connections."""

T = TypeVar("T")


class RetryableForwardError(Exception):
    """Raised when an attempt has failed, but the next one may succeed."""


class LocalMemberIsLeaderError(Exception):
    """Raised when this member is the leader, and must serve the request itself."""


ForwardAttempt = Callable[[str], Awaitable[T]]
"""Sends one request to a URL of the leader. It does not have to implement a timeout. It is retried
if it raises OSError or `RetryableForwardError`. Any other exception is the leader's response, and
is passed to the caller."""


class ConnectionPacer:
    """Lets the number of connections to a URL grow gradually, to what the request rate and the
    round trip require. Clients that have to wait take turns.

    A request needs an idle connection, or a token for a new one. A token is added every
    `CONNECT_INTERVAL_SECONDS`. A TLS handshake costs both members milliseconds, so new ones also
    wait for earlier ones. Busy members then use fewer connections.
    """

    def __init__(self, http: HttpClient, url: str, loop: asyncio.AbstractEventLoop) -> None:
        fds = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._free_slots = min(fds // 4, MAX_CONNECTIONS) if fds > 0 else MAX_CONNECTIONS
        self._loop = loop
        self._url = url
        self._http = http
        # The turns that were given an idle connection, but have not taken it yet.
        self._reserved: set[asyncio.Future[None]] = set()
        self._is_tls = parse_url(url).is_tls
        # Handshakes make an iteration of the event loop longer. If tokens accumulated meanwhile,
        # the next iteration would start even more handshakes, until heartbeats time out.
        self._max_tokens = 1 if self._is_tls else CONNECT_BURST
        self._tokens = float(self._max_tokens)
        self._refilled_at = loop.time()
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: FairQueue[asyncio.Future[None]] = FairQueue()

    async def run(self, attempt: ForwardAttempt[T], client: object) -> T:
        """Wait for the client's turn, and then make the attempt."""
        turn = self._loop.create_future()
        self._waiting.put(client, turn)
        self._start_waiting_requests()
        try:
            await turn
            self._reserved.discard(turn)
            return await attempt(self._url)
        finally:
            if turn.cancelled():
                self._waiting.discard(client, turn)
            else:
                self._reserved.discard(turn)
                self._free_slots += 1
                self._start_waiting_requests()

    def _start_waiting_requests(self) -> None:
        now = self._loop.time()
        refill = (now - self._refilled_at) / CONNECT_INTERVAL_SECONDS
        self._tokens, self._refilled_at = min(self._tokens + refill, self._max_tokens), now
        while self._waiting and self._free_slots:
            reuse = self._http.count_idle_connections(self._url) > len(self._reserved)
            if not reuse and not self._can_dial():
                if self._timer is None:
                    self._timer = self._loop.call_later(CONNECT_INTERVAL_SECONDS, self._on_timer)
                return
            turn = self._waiting.pop()
            if not turn.cancelled():
                if reuse:
                    self._reserved.add(turn)
                else:
                    self._tokens -= 1
                self._free_slots -= 1
                turn.set_result(None)

    def _can_dial(self) -> bool:
        if self._is_tls and (
            self._http.count_dials(self._url) >= CONNECT_BURST
            or self._http.estimate_queued_dials(self._url) >= MAX_QUEUED_HANDSHAKES
        ):
            return False
        # Rounded, because the refill for one interval can be slightly less than 1.
        return round(self._tokens) >= 1

    def _on_timer(self) -> None:
        self._timer = None
        self._start_waiting_requests()


@dataclass(eq=False, repr=False)
class LeaderForwarder:
    """Finds the leader and sends it requests. ``timeout`` is in seconds, and covers all attempts of
    a request."""

    http: HttpClient
    leadership: LeaderTracker
    timeout: float
    loop: asyncio.AbstractEventLoop

    def __post_init__(self) -> None:
        self._pacers: dict[str, ConnectionPacer] = {}
        self._last_working_url = ""
        # The timeouts of the attempts that have no response yet, with the member that is asked.
        self._in_flight: dict[asyncio.Timeout, MemberID] = {}

    def on_leader_changed(self) -> None:
        """Abandon the requests to the previous leader, and send them to the next one. The previous
        leader may be cut off and never respond."""
        for timeout, target in self._in_flight.items():
            if self.leadership.raft.leader != target and not timeout.expired():
                timeout.reschedule(self.loop.time())

    def new_deadline(self) -> float:
        """Return the loop time at which a request that starts now times out."""
        return self.loop.time() + self.timeout

    async def serve_or_forward(
        self,
        serve: Callable[[], Awaitable[T]],
        forward: ForwardAttempt[T],
        client: object = None,
        *,
        paced: bool = True,
    ) -> T:
        """Serve a request as the leader, or forward it to the leader. ``serve`` is tried first, and
        raises `NotPrimaryError` or errors.NotLeader if this member is not the leader. The result or
        exception of either function is passed on. ``client`` identifies who made the request.
        If ``paced`` is false, the request never waits for others, so the caller must limit them.

        Raises:
            errors.NoLeader, errors.Timeout: the leader could not be reached in time.
        """
        deadline = self.new_deadline()
        attempt = partial(self._run_paced, forward, client) if paced else forward
        while True:
            with suppress(NotPrimaryError, errors.NotLeader):
                return await serve()
            try:
                return await self._forward_with_retries(attempt, deadline)
            except LocalMemberIsLeaderError:
                # This member has just been elected. It is ready once it has applied all entries of
                # earlier terms.
                if self.loop.time() >= deadline:
                    raise errors.Timeout from None
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
            except errors.Timeout:
                # This raises NoLeader if that is the cause.
                await self.leadership.wait_for_leader(deadline)
                raise

    async def _run_paced(self, attempt: ForwardAttempt[T], client: object, url: str) -> T:
        if url not in self._pacers:
            self._pacers[url] = ConnectionPacer(self.http, url, self.loop)
        return await self._pacers[url].run(attempt, client)

    async def _forward_with_retries(self, attempt: ForwardAttempt[T], deadline: float) -> T:
        while True:
            leader = await self.leadership.wait_for_leader(deadline)
            if leader.id == self.leadership.cluster.local:
                raise LocalMemberIsLeaderError
            # Another URL may reach the same member through a network that works. That one comes
            # first afterwards, or every request would wait for its turn to dial the broken one.
            for url in sorted(leader.peer_urls, key=lambda url: url != self._last_working_url):
                if self.loop.time() >= deadline:
                    raise errors.Timeout
                if leader.id == self.leadership.raft.leader:
                    with suppress(OSError, RetryableForwardError):
                        result = await self._run_attempt(attempt(url), leader.id, deadline)
                        self._last_working_url = url
                        return result
                    if url == self._last_working_url:
                        self._last_working_url = ""
            await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    async def _run_attempt(self, request: Awaitable[T], target: MemberID, deadline: float) -> T:
        """Raises TimeoutError at the deadline, or as soon as ``target`` stops being the leader."""
        async with asyncio.timeout_at(deadline) as timeout:
            self._in_flight[timeout] = target
            try:
                return await request
            finally:
                del self._in_flight[timeout]
