"""The application's side of a resource that the `Keeper` watches over."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

from kvorum.client.aio.keeper import DirectResource, Hold, Resource
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import LeaseLost
from kvorum.client.plan import Plan

T = TypeVar("T")


class ResourceHandle(Generic[T]):
    """The application's reference to a `Resource`. Without it, the resource is released."""

    def __init__(self, transport: Transport, resource: Resource[T]) -> None:
        self._transport = transport
        self._keeper = transport.keeper
        self._resource = resource
        self._hold = Hold(resource, self)

    def try_acquire(
        self, on_lost: Callable[[], object], call_soon: Callable[[Callable[[], object]], None]
    ) -> Plan[T | None]:
        """Acquire the resource in the caller's thread, or return None to leave that to `acquire`.
        ``call_soon`` must run a callback in the event loop."""
        resource = self._resource
        # Renewals must find a connection, even if no new one can be opened by then.
        if not (isinstance(resource, DirectResource) and self._transport.is_connected):
            return None
        self._keeper.add(self._hold, call_soon)
        value: T | None = yield from resource.try_acquire()
        if value is not None:
            resource.on_lost = on_lost
            self._keeper.mark_held(self._hold)
        return value

    def try_release(self) -> Plan[bool]:
        """Release the resource in the caller's thread, or return False to leave that to
        `release`. After an error, call `release_nowait`."""
        resource = self._resource
        if not (isinstance(resource, DirectResource) and self._keeper.claim(self._hold)):
            return False
        if resource.try_abandon():
            self._hold.is_abandoned = True
            return True
        if is_released := (yield from resource.try_release()):
            self._keeper.discard(self._hold)
        return is_released

    async def acquire(self, on_lost: Callable[[], object]) -> T:
        """Acquire the resource, and call ``on_lost`` if it is lost later. If this fails or is
        cancelled, everything is released first."""
        hold = self._hold
        try:
            if hold.releasing is None:
                self._keeper.add(hold, self._transport.background.call_soon)
                self._keeper.claim(hold)
                task = hold.acquiring = self._transport.start_task(self._resource.acquire())
                await asyncio.wait([task])
            if hold.releasing is not None or task.cancelled():
                raise RuntimeError("the client was closed in the meantime")
            result: T = task.result()
            self.set_on_lost(on_lost)
            return result
        except BaseException:
            await self.release()
            raise

    def release_nowait(self) -> None:
        """Release the resource without waiting."""
        self._keeper.start_release(self._hold)

    async def release(self) -> None:
        """Release the resource, and wait until that is done. If the task is cancelled meanwhile,
        raise CancelledError afterwards."""
        await self._keeper.release([self._hold])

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
    loop = asyncio._get_running_loop()  # the public function raises an error, which is slow
    return (loop and asyncio.current_task(loop)) or threading.current_thread()
