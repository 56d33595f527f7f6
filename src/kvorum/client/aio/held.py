"""Holds locks, leases and mirrors: for a ``with`` block, or from `acquire` to `release`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from kvorum.client.aio.background import Background, Body
from kvorum.client.aio.keeping import Kept, Thing, current_task_or_thread
from kvorum.client.aio.transport import Transport
from kvorum.client.arguments import function, seconds
from kvorum.client.errors import Busy
from kvorum.client.lease import Lock
from kvorum.client.plans.keys import contenders

if TYPE_CHECKING:
    from kvorum.client.aio.holding import Place

R = TypeVar("R")
T = TypeVar("T")


class AsyncHeld(AbstractAsyncContextManager[R]):
    """A lock, lease, announcement or mirror that you can hold: in an ``async with`` block, or from
    `acquire` to `release`.

    If it is lost in the meantime, ``on_lost`` is called, and the end of the block raises Lost,
    unless the block has raised another error.

    Losing it also cancels the block.

    You can keep this object, share it and hold it repeatedly. If a task or thread waits for a lock
    that it already holds, it gets a RuntimeError instead of waiting forever.
    """

    def __init__(
        self,
        transport: Transport,
        make: Callable[[Any], Thing[T]],
        give: Callable[[T, Background], R],
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        self._transport = transport
        self._make = make
        self._give: Callable[[Any, Background], R] = give
        self._on_lost = on_lost
        function("on_lost", on_lost)
        self._held: list[tuple[object, Kept[Any], Background, Body]] = []
        """What is held at the moment: the owner, and the objects that belong to it."""

    async def acquire(self) -> R:
        """Acquire it, and hold it until you call `release` or close the client. If it is lost, the
        running code is not cancelled."""
        return await self._acquire(self._make)

    async def _acquire(self, make: Callable[[Any], Thing[Any]]) -> R:
        taken = await self._take(Body(self._on_lost), make)
        self._transport.acquired.append(self)
        return taken

    async def release(self) -> None:
        """Release it. Raises Lost if it was lost before, and RuntimeError if it is not held."""
        if self in self._transport.acquired:
            self._transport.acquired.remove(self)
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> R:
        body = Body(self._on_lost)
        await body.begin()
        return await self._take(body, self._make)

    async def _take(self, body: Body, make: Callable[[Any], Thing[Any]]) -> R:
        background = self._transport.background
        kept = Kept(background.transport, make(background.transport))
        held = current_task_or_thread(), kept, background, body
        try:
            taken = await background.run(lambda: kept.enter(body.lose))
            result = self._give(taken, background)
            self._held.append(held)
            return result
        except BaseException:
            background.soon(kept.let_go)
            with suppress(ValueError):  # an interrupt may have come before it was added
                self._held.remove(held)
            raise

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._held:
            raise RuntimeError("nothing is held: call acquire() first, or use a with block")
        # Some frameworks leave a block in a different thread or task from the one that entered it.
        own = [held for held in self._held if held[0] is current_task_or_thread()] or self._held
        held = own[-1]
        self._held.remove(held)
        _, kept, background, body = held
        if not background.is_here:
            return  # in a fork it belongs to the parent; otherwise it was released with the client
        try:
            # The block has ended, so there is nothing left to cancel. `check` reports a loss.
            kept.tell(None)
            if await body.end(kind, error, trace):
                kind = None
            await background.run(kept.leave)
        except BaseException:
            background.soon(kept.let_go)
            raise
        if kind is None:
            kept.check()


class AsyncMutex(AsyncHeld[Lock]):
    """A lock or an election, with the additional methods of redis-py's and kazoo's locks."""

    def __init__(
        self, transport: Transport, place: partial[Place], on_lost: Callable[[], object] | None
    ) -> None:
        super().__init__(transport, place, as_it_is, on_lost)
        self._place = place

    @overload
    async def acquire(self) -> Lock: ...
    @overload
    async def acquire(
        self, blocking: bool = True, blocking_timeout: float | None = None
    ) -> Lock | Literal[False]: ...
    async def acquire(
        self, blocking: bool = True, blocking_timeout: float | None = None
    ) -> Lock | Literal[False]:
        """Acquire the lock, and hold it until you call `release` or close the client.

        With ``blocking=False``, or after `blocking_timeout` seconds, return False instead of
        raising Busy. Raises Unavailable if no server can tell whether the lock is free.
        """
        if blocking and blocking_timeout is None:
            return await super().acquire()
        timeout = seconds("blocking_timeout", blocking_timeout or 0) if blocking else 0
        try:
            return await self._acquire(partial(self._place, timeout=timeout))
        except Busy:
            return False

    async def locked(self) -> bool:
        """Whether anybody holds the lock at the moment."""
        return bool(await self.contenders())

    async def contenders(self) -> list[str]:
        """Return the holder, and then those that wait, in order. Each is ``"host pid"`` for a lock,
        or the candidate's value for an election."""
        given = self._place.keywords
        return await self._transport.run(contenders(given["view"], given["name"]))


def as_it_is(taken: T, _: object) -> T:
    """Return the lease or lock itself, because programs use these directly."""
    return taken
