"""Sends requests to the leader that only the leader can serve, and that do not go through the log.

They are sent over HTTP to the leader's peer URLs, and retried until there is a response or the time
is up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from kvorum.common import errors
from kvorum.common.types import MemberID
from kvorum.member.lease.lessor import NotPrimaryError
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.cluster.leader_tracker import LeaderTracker
from kvorum.member.server.job_limiter import FairConcurrencyLimiter

RETRY_INTERVAL_SECONDS: Final = 0.05
"""Seconds to wait after all of the leader's URLs have failed, as in etcd."""

MAX_CONCURRENT_REQUESTS: Final = 32
"""Number of client requests that are sent to the leader at the same time. This member's own
requests also need some of the connections."""
MAX_QUEUED_REQUESTS: Final = 10_000
"""Number of requests that may wait to be sent. `FairConcurrencyLimiter` explains how clients share
them."""

T = TypeVar("T")


class RetryableForwardError(Exception):
    """Raised when an attempt has failed, but the next one may succeed."""


class LocalMemberIsLeaderError(Exception):
    """Raised when this member is the leader, and must serve the request itself."""


ForwardAttempt = Callable[[str], Awaitable[T]]
"""Sends one request to a URL of the leader. It does not have to implement a timeout. It is retried
if it raises OSError or `RetryableForwardError`. Any other exception is the leader's response, and
is passed to the caller."""


@dataclass(eq=False, repr=False)
class LeaderForwarder:
    """Finds the leader and sends it requests. ``timeout`` is in seconds, and covers all attempts of
    a request."""

    http: HttpClient
    leadership: LeaderTracker
    timeout: float
    loop: asyncio.AbstractEventLoop

    def __post_init__(self) -> None:
        self._limiter = FairConcurrencyLimiter(MAX_CONCURRENT_REQUESTS, MAX_QUEUED_REQUESTS)
        # Attempts that have no response yet, with the member to which they were sent.
        self._in_flight: dict[asyncio.Future[Any], MemberID] = {}

    def on_leader_changed(self) -> None:
        """Abandon the requests to the previous leader, and send them to the next one. The previous
        leader may be cut off and never respond."""
        # A copy, because a canceled attempt removes itself.
        for attempt, target in list(self._in_flight.items()):
            if self.leadership.raft.leader != target:
                attempt.cancel()

    def new_deadline(self) -> float:
        """Return the loop time at which a request that starts now times out."""
        return self.loop.time() + self.timeout

    async def serve_or_forward(
        self, serve: Callable[[], Awaitable[T]], forward: ForwardAttempt[T], client: object = None
    ) -> T:
        """Serve a request as the leader, or forward it to the leader. ``serve`` is tried first, and
        raises `NotPrimaryError` or errors.NotLeader if this member is not the leader. The result or
        exception of either function is passed on. ``client`` identifies who made the request.

        Raises:
            errors.NoLeader, errors.Timeout: the leader could not be reached in time.
            errors.RequestTooManyRequests: this client has too many queued requests.
        """
        deadline = self.new_deadline()
        while True:
            with suppress(NotPrimaryError, errors.NotLeader):
                return await serve()
            try:
                async with self._limiter.acquire_slot(client, deadline):
                    return await self._forward_with_retries(forward, deadline)
            except LocalMemberIsLeaderError:
                # This member has just been elected. It is ready once it has applied all entries of
                # earlier terms.
                if self.loop.time() >= deadline:
                    raise errors.Timeout from None
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
            except errors.Timeout:
                await self.leadership.wait_for_leader(
                    deadline
                )  # raises NoLeader if that is the cause
                raise

    async def _forward_with_retries(self, attempt: ForwardAttempt[T], deadline: float) -> T:
        while True:
            leader = await self.leadership.wait_for_leader(deadline)
            # The leader may have changed while the request waited for a slot.
            if leader.id == self.leadership.cluster.local:
                raise LocalMemberIsLeaderError
            for url in leader.peer_urls:
                if self.loop.time() >= deadline:
                    raise errors.Timeout
                # Each attempt may use all the remaining time, unless the leader changes.
                try:
                    async with asyncio.timeout_at(deadline):
                        return await self._run_cancelable_attempt(attempt(url), leader.id)
                except (OSError, RetryableForwardError):
                    # Another URL may reach the same member through a network that works.
                    continue
            await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    async def _run_cancelable_attempt(self, request: Awaitable[T], target: MemberID) -> T:
        """Run one attempt in a separate task, so that `on_leader_changed` can cancel it without
        canceling the caller."""
        attempt = asyncio.ensure_future(request)
        self._in_flight[attempt] = target
        try:
            # Unlike awaiting the task itself, this does not raise an exception if only the attempt
            # was canceled.
            await asyncio.wait((attempt,))
        finally:
            del self._in_flight[attempt]
            attempt.cancel()
        if attempt.cancelled():
            raise RetryableForwardError("the leader has changed")
        return attempt.result()
