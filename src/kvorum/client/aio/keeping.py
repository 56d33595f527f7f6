"""Owns everything that a client holds: leases, locks, announcements and mirrors.

Each of them lives in its own task, from before it is acquired until it is released. The program has
a `Kept` object for it. An exception, a cancellation or an interrupt can stop the program's code at
any point. If that code lets go, or nothing refers to the `Kept` object any more, the task releases
what it held. It also does so when the client is closed, and when the event loop cancels the
remaining tasks at the end of the program.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic, TypeVar

from kvorum.client.aio.lasting import log
from kvorum.client.aio.transport import Transport, settled
from kvorum.client.errors import Lost, Unavailable

T = TypeVar("T")
R = TypeVar("R")

LOOK: Final = 1.0
"""Seconds between checks whether the program still refers to what is held."""
FAREWELL: Final = 2.0
"""Seconds that a release may take. After that, a lease is left to expire."""


class Thing(Generic[T]):
    """Something that can be held."""

    is_lost = False
    """Whether it was lost while it was held."""
    on_lost: Callable[[], object] | None = None
    """Called once in the event loop when it is lost."""

    async def take(self) -> T:
        """Acquire it, and return what the program receives."""
        raise NotImplementedError

    async def close(self) -> None:
        """Release everything that was acquired, even if `take` was interrupted. Can be called more
        than once."""
        raise NotImplementedError


class Kept(Generic[T]):
    """The program's reference to a `Thing` that is held."""

    def __init__(self, transport: Transport, thing: Thing[T]) -> None:
        self._transport = transport
        self._thing = thing
        self._living: asyncio.Task[None] | None = None

    async def enter(self, on_lost: Callable[[], object]) -> T:
        """Acquire it, and call ``on_lost`` if it is lost later. If this fails or is cancelled,
        everything is released first."""
        taken: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._living = self._transport.keep(_live(weakref.ref(self), self._thing, taken))
        try:
            await asyncio.wait((taken, self._living), return_when=asyncio.FIRST_COMPLETED)
            if not taken.done():
                raise RuntimeError("the client was closed in the meantime")
            result = taken.result()
            self.tell(on_lost)
            return result
        except BaseException:
            await self.leave()
            raise

    def let_go(self) -> None:
        """Release it without waiting."""
        if self._living is not None:
            self._living.cancel()

    async def leave(self) -> None:
        """Release what is held, and wait until that is done. If the task is cancelled meanwhile,
        raise CancelledError afterwards."""
        self.let_go()
        if self._living is not None:
            await settled([self._living])

    def tell(self, on_lost: Callable[[], object] | None) -> None:
        """Call this function if it is lost, or now if it is lost already."""
        self._thing.on_lost = on_lost
        if on_lost is not None and self._thing.is_lost:
            on_lost()

    def check(self) -> None:
        """Raise Lost if it was lost before it was released."""
        if self._thing.is_lost:
            raise Lost(f"{self._thing} was lost before it was released")


def current_task_or_thread() -> object:
    """Return the current task, or the current thread if it has no event loop."""
    with suppress(RuntimeError):
        if task := asyncio.current_task():
            return task
    return threading.current_thread()


async def _live(owner: weakref.ref[Kept[T]], thing: Thing[T], taken: asyncio.Future[T]) -> None:
    process = os.getpid()
    try:
        with suppress(asyncio.CancelledError):
            taken.set_result(await thing.take())
            while owner() is not None:  # noqa: ASYNC110 - garbage collection sets no event
                await asyncio.sleep(LOOK)
    except Exception as error:
        taken.set_exception(error)
        taken.exception()  # marks the error as seen, in case nothing is waiting for it any more
    finally:
        if os.getpid() == process:  # in a fork, the copied loop may end, which cancels all tasks
            await _given_back(thing)


async def _given_back(thing: Thing[T]) -> None:
    """Release it completely, even if this is cancelled repeatedly, but within a time limit."""
    loop = asyncio.get_running_loop()
    until = loop.time() + FAREWELL
    closing: asyncio.Task[None] | None = None
    while (left := until - loop.time()) > 0:
        if closing is None or closing.done():  # when a loop ends, it cancels every task once
            closing = loop.create_task(_closed(thing))
        with suppress(asyncio.CancelledError):
            await asyncio.wait((closing,), timeout=left)
        if closing.done() and not closing.cancelled() and closing.exception() is None:
            return
    if closing is not None:
        closing.cancel()
    log.warning("%s could not be released in time, and is left to expire", thing)


async def _closed(thing: Thing[T]) -> None:
    try:
        await thing.close()
    except Unavailable as error:
        log.warning("%s could not be released, and is left to expire: %s", thing, error)
    except Exception:
        log.exception("%s could not be released, and is left to expire", thing)
