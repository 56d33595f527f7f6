"""Limit the rate of attempts to connect to a peer that is not responding."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

PATIENCE: Final = 10.0
"""Maximum pause between two attempts, as a multiple of the first pause. A peer may stay unreachable
forever, and each attempt can cost a handshake."""


class Attempts:
    """Schedules attempts to connect to a peer.

    Streams and posts share one pause, which doubles with each failure. So a peer that is down
    receives about one connection per second, however many messages there are for it. The pause ends
    when an attempt succeeds, or when the peer connects to this member. ``shortest`` is the first
    pause in seconds.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, shortest: float) -> None:
        self._loop = loop
        self._shortest = shortest
        self._pause = 0.0
        self._begun = 0.0
        self._due = 0.0
        """The loop time of the next attempt."""
        self._answered = asyncio.Event()
        self.is_listening = False
        """Whether the last attempt was a stream that the peer refused. It does so until it knows
        this member, and only a post can bring it the entries that say so."""

    def begin(self) -> bool:
        """Whether an attempt may start now. If so, the next one has to wait for the pause."""
        now = self._loop.time()
        if now < self._due:
            return False
        self._begun = now
        self._due = now + self._pause
        return True

    async def turn(self) -> None:
        """Wait until `begin` returns True."""
        while not self.begin():
            self._answered.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._due):
                    await self._answered.wait()

    def failed(self, *, is_listening: bool = False) -> None:
        self.is_listening = is_listening
        self._pause = min(max(2 * self._pause, self._shortest), PATIENCE * self._shortest)
        # Measured from the start of the last attempt, because it may have taken a long time to
        # fail.
        self._due = self._begun + self._pause

    def worked(self) -> None:
        """Call this when the peer has responded, or has connected to this member."""
        self._pause = self._due = 0.0
        self._answered.set()
