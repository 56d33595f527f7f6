"""The iterator that watches return. A loop over it can stop and continue at any point."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from time import monotonic
from typing import Any, Generic, Protocol, Self, TypeVar

from kvorum.client.aio.forms import Form
from kvorum.client.operations.watch import PROGRESS_MARKER, WatchBatch
from kvorum.client.plan import DeadlineExceeded
from kvorum.client.validation import check_seconds

T_co = TypeVar("T_co", covariant=True)


class WatchSource(Protocol):
    """The source of a watch's items."""

    async def start(self) -> int:
        """Connect to a server within the client's timeout. Return the position at which the items
        start."""

    async def read(self, deadline: float | None) -> WatchBatch[Any]:
        """Return the items that have arrived, or nothing if this is closed. Raises
        DeadlineExceeded."""

    def resume_after(self, position: int) -> None:
        """Read the items after a position again, because an exception interrupted `read` and may
        have lost them."""

    def close(self) -> None:
        """Stop. Anyone waiting in `read` gets an empty result."""


class AsyncWatch(Form, AsyncIterator[T_co], Generic[T_co]):
    """An iterator over changes, or over the leaders of an election. It continues through outages
    until you close it, without missing or repeating anything.

    An ``async with`` block starts the watch immediately, so it includes every change after that
    line. Without the block, the watch starts when you request the first item.
    """

    def __init__(self, source: WatchSource) -> None:
        self._source = source
        self._ready: deque[tuple[Any, int]] = deque()
        self._last: tuple[Any, int] = (None, 0)
        """The last item returned, and the position reached with it. The item may still be first in
        ``_ready``: an exception can occur between any two statements, so only this attribute is
        authoritative."""
        self._reading = False
        self._started = False
        self._closed = False

    @property
    def revision(self) -> int:
        """You have received all changes up to this revision. To continue after a restart, save it
        and pass it to `watch` as ``after=``.

        While you wait for a change, it also advances every 5 seconds, so a quiet watch survives
        compactions. With etcd before 3.5.13, or before 3.6 behind a load balancer, it may advance
        only every 10 minutes.
        """
        return self._last[1]

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open"
        return f"<{type(self).__name__}, {state}, up to revision {self.revision}>"

    async def __anext__(self) -> T_co:
        return await self._next_item(None)

    async def wait(self, timeout: float) -> T_co:  # noqa: ASYNC109
        """Return the next item. Raises TimeoutError if there is none within `timeout` seconds. You
        can then try again without missing anything."""
        try:
            return await self._next_item(monotonic() + check_seconds("timeout", timeout))
        except DeadlineExceeded:
            raise TimeoutError(f"no change within {timeout} seconds") from None
        except StopAsyncIteration:
            raise RuntimeError("the watch is closed") from None

    async def _next_item(self, deadline: float | None) -> T_co:
        if not self._started:
            await self._start()
        while not self._closed:
            if not self._ready:
                await self._read_batch(deadline)
            elif self._ready[0] is self._last:
                self._ready.popleft()
            else:
                self._last = item = self._ready[0]
                if item[0] is not PROGRESS_MARKER:
                    return item[0]  # type: ignore[no-any-return]
        raise StopAsyncIteration

    async def _read_batch(self, deadline: float | None) -> None:
        # Still set: an exception interrupted the last `read`, and its items may be lost.
        if self._reading:
            self._source.resume_after(self._last[1])
        self._reading = True
        try:
            self._ready.extend(await self._source.read(deadline))
        except DeadlineExceeded:
            self._reading = False
            raise
        self._reading = False

    async def _start(self) -> None:
        if not (self._started or self._closed):
            self._last = (None, await self._source.start())
        self._started = True

    async def close(self) -> None:
        """Stop the watch. A loop that is waiting for the next item ends without an error."""
        self._closed = True
        self._source.close()

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()
