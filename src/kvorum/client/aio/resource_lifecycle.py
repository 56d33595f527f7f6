"""Manages the lifecycle of a client's resources: leases, locks, announcements and mirrors.

Each resource has its own task, from before it is acquired until it is released. The application has
a `ResourceHandle` for it. An exception, a cancellation or an interrupt can stop the application's
code at any point. If that code releases the handle, or the handle is garbage collected, the task
releases the resource. It also does so when the client is closed, and when the event loop cancels
the remaining tasks at exit.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic, TypeVar

from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.transport import Transport, wait_deferring_cancellation
from kvorum.client.errors import LeaseLost

T = TypeVar("T")
R = TypeVar("R")

OWNER_POLL_SECONDS: Final = 1.0
"""How often to check whether the application still has a reference to a resource."""
RELEASE_TIMEOUT_SECONDS: Final = 2.0
"""Seconds that the application waits for a release. The client then keeps trying."""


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


class ResourceHandle(Generic[T]):
    """The application's reference to an acquired `Resource`."""

    def __init__(self, transport: Transport, resource: Resource[T]) -> None:
        self._transport = transport
        self._resource = resource
        self._task: asyncio.Task[None] | None = None

    async def acquire(self, on_lost: Callable[[], object]) -> T:
        """Acquire the resource, and call ``on_lost`` if it is lost later. If this fails or is
        cancelled, everything is released first."""
        acquired: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._task = self._transport.start_task(
            _run_lifecycle(weakref.ref(self), self._resource, acquired)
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

    async def release(self) -> None:
        """Release the resource, and wait until that is done. If the task is cancelled meanwhile,
        raise CancelledError afterwards."""
        self.release_nowait()
        if self._task is not None:
            await wait_deferring_cancellation([self._task])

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


def current_task_or_thread() -> object:
    """Return the current task, or the current thread if it has no event loop."""
    with suppress(RuntimeError):
        if task := asyncio.current_task():
            return task
    return threading.current_thread()


async def _run_lifecycle(
    owner: weakref.ref[ResourceHandle[T]], resource: Resource[T], acquired: asyncio.Future[T]
) -> None:
    pid = os.getpid()
    try:
        with suppress(asyncio.CancelledError):
            acquired.set_result(await resource.acquire())
            while owner() is not None:  # noqa: ASYNC110 - garbage collection sets no event
                await asyncio.sleep(OWNER_POLL_SECONDS)
    except Exception as error:
        acquired.set_exception(error)
        acquired.exception()  # marks the error as seen, in case nothing is waiting for it any more
    finally:
        if os.getpid() == pid:  # in a fork, the copied loop may end, which cancels all tasks
            await release_with_timeout(resource)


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
