"""Keeps track of a client's resources: leases, locks, announcements and mirrors.

An exception, a cancellation or an interrupt can stop the application's code at any point. So the
`Keeper` knows each resource from before it is acquired until it is released. It releases a resource
on request, once its handle is garbage collected, when the client is closed, and when the event loop
cancels the remaining tasks at exit.

Most locks are free, and are released within milliseconds. A task or a switch of threads would cost
them more than their requests. So the caller sends those itself if it can, and the keeper only
starts the background work for a resource that is still held a moment later.
"""

from __future__ import annotations

import asyncio
import logging
import os
import weakref
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from contextvars import Context, copy_context
from math import inf
from time import monotonic
from typing import Any, Final, Generic, TypeVar

from kvorum.client.aio.stream_primitives import wait_for_flag
from kvorum.client.plan import Plan

log: Final = logging.getLogger("kvorum.client")

T = TypeVar("T")

OWNER_POLL_SECONDS: Final = 1.0
"""How often to check whether the application still has a reference to a resource."""
RELEASE_TIMEOUT_SECONDS: Final = 2.0
"""Seconds that the application waits for a release. The client then keeps trying."""
_SHORT_HOLD_SECONDS: Final = 0.05
"""A resource that is held for longer gets its background work, after at most twice this time."""


class Resource(Generic[T]):
    """The base class of everything that a client can acquire and release."""

    is_lost = False
    """Whether the resource was lost while it was held."""
    on_lost: Callable[[], object] | None = None
    """Called once in the event loop when the resource is lost."""

    async def acquire(self) -> T:
        """Acquire the resource, and return the object that the application receives."""
        raise NotImplementedError

    async def close(self) -> None:
        """Release everything that was acquired, even if `acquire` was interrupted. Can be called
        more than once."""
        raise NotImplementedError


class DirectResource(Resource[T]):
    """A resource that the caller's thread can often acquire and release. Its plans do not touch the
    event loop. Wherever one of them stops, `close` releases what is left."""

    def try_acquire(self) -> Plan[T | None]:
        """Like `acquire`, without waiting for other clients or through an outage. After None,
        `acquire` continues from there."""
        raise NotImplementedError

    def maintain(self) -> None:
        """Start the background work for what `try_acquire` has returned, in the event loop."""
        raise NotImplementedError

    def try_release(self) -> Plan[bool]:
        """Release what `try_acquire` has returned. After False or an error, call `close`."""
        raise NotImplementedError

    def try_abandon(self) -> bool:
        """End the hold without a request, if nobody can tell when `close` follows."""
        raise NotImplementedError


class Hold:
    """The keeper's record of one resource."""

    def __init__(self, resource: Resource[Any], handle: object) -> None:
        self.resource = resource
        self.handle = weakref.ref(handle)
        self.pid = os.getpid()
        self.context = copy_context()
        """The caller's context, in which ``on_lost`` must run."""
        self.acquiring: asyncio.Task[Any] | None = None
        self.releasing: asyncio.Task[None] | None = None
        self.is_abandoned = False


class Keeper:
    """The holds of one transport. A task watches over them while there are any."""

    def __init__(self) -> None:
        self._holds: set[Hold] = set()
        self._short_holds: dict[Hold, float] = {}
        """Those without background work, and since when they are held. Only the thread that removes
        one from here may start that work, or release it directly."""
        self._task: asyncio.Task[None] | None = None
        self._is_alert = False
        """Whether the task will soon look at the short holds, so that nobody has to wake it."""
        self._woken = asyncio.Event()
        self._is_closed = False

    # --- in any thread --------------------------------------------------------------------------

    def add(self, hold: Hold, call_soon: Callable[[Callable[[], object]], None]) -> None:
        """``call_soon`` must run a callback in the event loop."""
        self._holds.add(hold)
        self._short_holds[hold] = inf
        if not self._is_alert:
            call_soon(self._wake)

    def mark_held(self, hold: Hold) -> None:
        self._short_holds[hold] = monotonic()
        if self._is_closed or hold.releasing is not None:
            self.claim(hold)
            raise RuntimeError("the client was closed in the meantime")

    def claim(self, hold: Hold) -> bool:
        return self._short_holds.pop(hold, None) is not None

    def discard(self, hold: Hold) -> None:
        self._holds.discard(hold)

    # --- in the event loop ----------------------------------------------------------------------

    def _wake(self) -> None:
        if self._is_closed:
            return
        if self._task is None:
            self._task = asyncio.create_task(self._run(), context=Context())
            self._task.add_done_callback(self._on_stopped)
        self._is_alert = True
        self._woken.set()

    def _on_stopped(self, task: asyncio.Task[None]) -> None:
        if task is self._task:  # it was cancelled before its first line, or interrupted
            self._task, self._is_alert = None, False
            if self._holds:
                self._wake()

    async def _run(self) -> None:
        try:
            while True:
                await asyncio.sleep(_SHORT_HOLD_SECONDS)
                self._check_holds()
                self._is_alert = False  # first, because `add` writes and reads in the other order
                if self._short_holds:
                    self._is_alert = True
                elif self._holds:
                    self._woken.clear()
                    await wait_for_flag(self._woken, OWNER_POLL_SECONDS)
                else:
                    self._task = None
                    return
        except asyncio.CancelledError:
            self._task, self._is_alert = None, False
            await self.release(self._holds.copy())

    def _check_holds(self) -> None:
        now = monotonic()
        for hold in self._holds.copy():
            if hold.is_abandoned or hold.handle() is None:
                self.start_release(hold)
            elif now - self._short_holds.get(hold, inf) > _SHORT_HOLD_SECONDS and self.claim(hold):
                assert isinstance(hold.resource, DirectResource)
                hold.context.run(hold.resource.maintain)

    def start_release(self, hold: Hold) -> asyncio.Task[None] | None:
        """Return the task that releases a resource, or None if it is released."""
        self.claim(hold)
        if hold not in self._holds or hold.pid != os.getpid():  # a fork's copied loop may end
            return None
        if hold.releasing is None or hold.releasing.done():  # cancelled before its first line
            hold.releasing = asyncio.create_task(self._release(hold))
        return hold.releasing

    async def _release(self, hold: Hold) -> None:
        if (acquiring := hold.acquiring) is not None:
            acquiring.cancel()
            with suppress(asyncio.CancelledError):
                await wait_deferring_cancellation(lambda: [acquiring])
                acquiring.exception()  # asyncio would log it if the caller has stopped waiting
        await release_with_timeout(hold.resource)
        self.discard(hold)

    async def release(self, holds: Collection[Hold]) -> None:
        """Release resources, and wait until that is done. If the caller is cancelled meanwhile,
        raise CancelledError afterwards."""
        await wait_deferring_cancellation(lambda: filter(None, map(self.start_release, holds)))

    async def close(self) -> None:
        """Release all resources, and accept no more."""
        self._is_closed = True
        task = self._task
        try:
            await self.release(self._holds.copy())
        finally:
            if task is not None and task.cancel():
                await wait_deferring_cancellation(lambda: [task])


async def wait_deferring_cancellation(
    list_tasks: Callable[[], Iterable[asyncio.Task[Any]]],
) -> None:
    """Wait until the listed tasks have ended, which must happen soon. If the caller is cancelled,
    raise CancelledError only afterwards."""
    cancelled: asyncio.CancelledError | None = None
    while running := [task for task in list_tasks() if not task.done()]:
        try:
            await asyncio.wait(running)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled


async def release_with_timeout(resource: Resource[T]) -> None:
    """Release the resource within a time limit, even if this task is cancelled repeatedly."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + RELEASE_TIMEOUT_SECONDS
    close_task: asyncio.Task[None] | None = None
    while (remaining := deadline - loop.time()) > 0 or close_task is None:
        if close_task is None or close_task.done():  # when a loop ends, it cancels every task once
            close_task = loop.create_task(_close_and_log_errors(resource))
        with suppress(asyncio.CancelledError):
            await asyncio.wait((close_task,), timeout=remaining)
        if close_task.done() and not close_task.cancelled() and close_task.exception() is None:
            return
    close_task.cancel()
    log.warning("%s is not released yet: the client keeps trying until it is closed", resource)


async def _close_and_log_errors(resource: Resource[T]) -> None:
    try:
        await resource.close()
    except Exception:
        log.exception("%s could not be released, and is left to expire", resource)
