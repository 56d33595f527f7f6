"""Manages the lifecycle of a client's resources: leases, locks, announcements and mirrors.

Each resource has its own task, from before it is acquired until it is released. The application has
a `ResourceHandle` for it. An exception, a cancellation or an interrupt can stop the application's
code at any point. If that code releases the handle, or the handle is garbage collected, the task
releases the resource. It also does so when the client is closed, and when the event loop cancels
the remaining tasks at exit.

Most locks are free, and are released within milliseconds. Tasks and a switch of threads would cost
them more than their requests. So the caller first tries to send those itself, and a single task,
that of `ShortHolds`, stands in for the tasks of all such resources.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from time import monotonic
from typing import Any, Final, Generic, TypeAlias, TypeVar

from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.spare_leases import SpareLeases
from kvorum.client.aio.transport import Transport, wait_deferring_cancellation
from kvorum.client.errors import LeaseLost
from kvorum.client.plan import Plan

T = TypeVar("T")
_Owner: TypeAlias = Callable[[], "ResourceHandle[Any] | None"]
"""A weak reference to a handle."""

OWNER_POLL_SECONDS: Final = 1.0
"""How often to check whether the application still has a reference to a resource."""
RELEASE_TIMEOUT_SECONDS: Final = 2.0
"""Seconds that the application waits for a release. The client then keeps trying."""
_SHORT_HOLD_SECONDS: Final = 0.05
"""A resource that is held for longer gets its own task, after at most twice this time."""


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

    def try_acquire(self, spares: SpareLeases) -> Plan[T | None]:
        """Like `acquire`, without waiting for other clients or through an outage. After None,
        `acquire` continues from there."""
        raise NotImplementedError

    def maintain(self) -> None:
        """Start the background work for what `try_acquire` has returned, in the event loop."""
        raise NotImplementedError

    def try_release(self, spares: SpareLeases) -> Plan[bool]:
        """Release what `try_acquire` has returned. After False or an error, call `close`."""
        raise NotImplementedError


class ResourceHandle(Generic[T]):
    """The application's reference to an acquired `Resource`."""

    def __init__(self, transport: Transport, resource: Resource[T]) -> None:
        self._transport = transport
        self._resource = resource
        self._task: asyncio.Task[None] | None = None
        self._release_task: asyncio.Task[None] | None = None
        """Only for a resource that never got its own task."""
        self._short_holds = transport.short_holds

    def try_acquire(
        self, on_lost: Callable[[], object], call_soon: Callable[[Callable[[], object]], None]
    ) -> Plan[T | None]:
        """Acquire the resource in the caller's thread, or return None to leave that to `acquire`.
        ``call_soon`` must run a callback in the event loop."""
        resource, holds = self._resource, self._short_holds
        # Renewals must find a connection, even if no new one can be opened by then.
        if not (isinstance(resource, DirectResource) and self._transport.is_connected):
            return None
        holds.add(resource, self, call_soon)
        value: T | None = yield from resource.try_acquire(holds.spares)
        if value is not None:
            resource.on_lost = on_lost
            holds.mark_held(resource)
            if self._transport.is_closing or resource not in holds:  # released in the meantime
                raise RuntimeError("the client was closed in the meantime")
        return value

    def try_release(self) -> Plan[bool]:
        """Release the resource in the caller's thread, or return False to leave that to
        `release`. After an error, call `release_nowait`."""
        resource, holds = self._resource, self._short_holds
        if not (isinstance(resource, DirectResource) and holds.claim(resource)):
            return False
        if is_released := (yield from resource.try_release(holds.spares)):
            holds.discard(resource)
        return is_released

    async def acquire(self, on_lost: Callable[[], object]) -> T:
        """Acquire the resource, and call ``on_lost`` if it is lost later. If this fails or is
        cancelled, everything is released first."""
        acquired: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._task = self._transport.start_task(
            self._short_holds.run_lifecycle(weakref.ref(self), self._resource, acquired)
        )
        try:
            await asyncio.wait((acquired, self._task), return_when=asyncio.FIRST_COMPLETED)
            if not acquired.done():
                raise RuntimeError("the client was closed in the meantime")
            result = acquired.result()
            self.set_on_lost(on_lost)
            return result
        except BaseException:
            await self.release()
            raise

    def release_nowait(self) -> None:
        """Release the resource without waiting."""
        if self._task is not None:
            self._task.cancel()
        if self._release_task is None:
            self._release_task = self._short_holds.start_release(self._resource)

    async def release(self) -> None:
        """Release the resource, and wait until that is done. If the task is cancelled meanwhile,
        raise CancelledError afterwards."""
        self.release_nowait()
        await wait_deferring_cancellation(list(filter(None, (self._task, self._release_task))))

    def set_on_lost(self, on_lost: Callable[[], object] | None) -> None:
        """Set the callback for the loss of the resource. Call it now if the resource is already
        lost."""
        self._resource.on_lost = on_lost
        if on_lost is not None and self._resource.is_lost:
            on_lost()

    def raise_if_lost(self) -> None:
        """Raise LeaseLost if the resource was lost before it was released."""
        if self._resource.is_lost:
            raise LeaseLost(f"{self._resource} was lost before it was released")


class ShortHolds:
    """The resources of a transport that have no task of their own, and its spare leases. A task
    watches over them while there are any."""

    def __init__(self, transport: Transport) -> None:
        self.spares = SpareLeases()
        self._transport = weakref.proxy(transport)
        self._owners: dict[Resource[Any], tuple[_Owner, Context]] = {}
        """The context is the caller's, in which ``on_lost`` must run."""
        self._held_since: dict[Resource[Any], float] = {}
        """Those that no thread is working on. Removing one from here is the right to do so."""
        self._is_running = False
        self._pid = os.getpid()

    # --- in any thread --------------------------------------------------------------------------

    def add(
        self,
        resource: Resource[T],
        handle: ResourceHandle[T],
        call_soon: Callable[[Callable[[], object]], None],
    ) -> None:
        self._owners[resource] = weakref.ref(handle), copy_context()
        if not self._is_running:
            call_soon(self._start)

    def __contains__(self, resource: Resource[Any]) -> bool:
        return resource in self._owners

    def mark_held(self, resource: Resource[Any]) -> None:
        self._held_since[resource] = monotonic()

    def claim(self, resource: Resource[Any]) -> bool:
        return self._held_since.pop(resource, None) is not None

    def discard(self, resource: Resource[Any]) -> bool:
        self.claim(resource)
        return self._owners.pop(resource, None) is not None

    # --- in the event loop ----------------------------------------------------------------------

    def _start(self) -> None:
        if not (self._is_running or self._transport.is_closing):
            self._transport.start_task(self._run()).add_done_callback(self._on_stopped)
            self._is_running = True

    def _on_stopped(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():  # before its first line
            self._is_running = False
            self._start()

    async def _run(self) -> None:
        try:
            while self._is_needed():
                await asyncio.sleep(_SHORT_HOLD_SECONDS)
                self._check_holds()
        except asyncio.CancelledError:
            self._is_running = False
            await self.release_all()

    def _is_needed(self) -> bool:
        self._is_running = False  # first, because `add` writes and reads in the opposite order
        self._is_running = bool(self._owners or self.spares)
        return self._is_running

    def _check_holds(self) -> None:
        now = monotonic()
        for spare in self.spares.remove_unusable(is_closing=False):
            self._owners[spare] = _get_no_owner, Context()
        for resource, (owner, context) in self._owners.copy().items():
            if owner() is None or now - self._held_since.get(resource, now) > _SHORT_HOLD_SECONDS:
                context.run(self._transport.start_task, self._adopt(resource, owner))

    async def _adopt(self, resource: Resource[Any], owner: _Owner) -> None:
        """Become the resource's task. That must not happen before this runs, because a task can be
        cancelled before its first line."""
        if (handle := owner()) is None:
            if self.discard(resource):
                await self._release(resource)
        elif self.claim(resource):
            handle._task, handle = asyncio.current_task(), None
            await self.run_lifecycle(owner, resource, None)

    async def run_lifecycle(
        self, owner: _Owner, resource: Resource[T], acquired: asyncio.Future[T] | None
    ) -> None:
        """The task of a resource. Without ``acquired``, the resource is already held."""
        try:
            self.discard(resource)
            with suppress(asyncio.CancelledError):
                if acquired is None:
                    assert isinstance(resource, DirectResource)
                    resource.maintain()
                else:
                    acquired.set_result(await resource.acquire())
                while owner() is not None:  # noqa: ASYNC110 - garbage collection sets no event
                    await asyncio.sleep(OWNER_POLL_SECONDS)
        except Exception as error:
            if acquired is None:
                raise
            acquired.set_exception(error)
            acquired.exception()  # marks the error as seen, in case nothing waits for it any more
        finally:
            await self._release(resource)

    async def _release(self, resource: Resource[Any]) -> None:
        if os.getpid() == self._pid:  # in a fork, the copied loop may end, which cancels all tasks
            await release_with_timeout(resource)

    def start_release(self, resource: Resource[Any]) -> asyncio.Task[None] | None:
        """Return the task that releases a resource, or None if that is not for this class to do."""
        if resource not in self._owners or self._transport.is_closing:
            return None
        self.claim(resource)
        # In case the task is cancelled before it starts.
        self._owners[resource] = _get_no_owner, Context()
        task: asyncio.Task[None] = self._transport.start_task(self._adopt(resource, _get_no_owner))
        return task

    async def release_all(self) -> None:
        held = filter(self.discard, self._owners.copy())
        resources = *held, *self.spares.remove_unusable(is_closing=True)
        with suppress(asyncio.CancelledError):
            await wait_deferring_cancellation(
                [asyncio.create_task(self._release(one)) for one in resources]
            )


def _get_no_owner() -> None:
    return None


def current_task_or_thread() -> object:
    """Return the current task, or the current thread if it has no event loop."""
    loop = asyncio._get_running_loop()  # the public function raises an error, which is slow
    return (loop and asyncio.current_task(loop)) or threading.current_thread()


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
