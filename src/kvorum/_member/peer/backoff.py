"""Limit the rate of attempts to connect to a peer that is not responding."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from kvorum._common.backoff import Backoff

MAX_BACKOFF_FACTOR: Final = 10.0
"""Maximum delay between two attempts, as a multiple of the initial delay. A peer may stay
unreachable forever, and each attempt can cost a handshake."""


class ReconnectBackoff:
    """Schedules attempts to connect to a peer.

    Streams and posts share one delay, which doubles with each failure. So a peer that is down
    receives about one connection per second, however many messages there are for it. The delay is
    reset when an attempt succeeds, or when the peer connects to this member. ``min_delay`` is the
    initial delay in seconds.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, min_delay: float) -> None:
        self._loop = loop
        self._backoff = Backoff(min_delay, MAX_BACKOFF_FACTOR * min_delay)
        self._delay = 0.0
        self._last_attempt_at = 0.0
        self._next_attempt_at = 0.0
        """The loop time of the next attempt."""
        self._peer_responded = asyncio.Event()
        self.is_listening = False
        """Whether the last attempt failed because the peer rejected a stream. A peer rejects
        streams until it learns about this member, and only a post can deliver the entries that add
        this member."""

    def try_start_attempt(self) -> bool:
        """Return whether an attempt may start now. If so, the next attempt is delayed."""
        now = self._loop.time()
        if now < self._next_attempt_at:
            return False
        self._last_attempt_at = now
        self._next_attempt_at = now + self._delay
        return True

    async def wait_for_attempt(self) -> None:
        """Wait until `try_start_attempt` returns True."""
        while not self.try_start_attempt():
            self._peer_responded.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._next_attempt_at):
                    await self._peer_responded.wait()

    def record_failure(self, *, is_listening: bool = False) -> None:
        self.is_listening = is_listening
        self._delay = self._backoff.next_delay()
        # Measured from the start of the last attempt, because it may have taken a long time to
        # fail.
        self._next_attempt_at = self._last_attempt_at + self._delay

    def reset(self) -> None:
        """Call this when the peer has responded, or has connected to this member."""
        self._backoff.reset()
        self._delay = self._next_attempt_at = 0.0
        self._peer_responded.set()
