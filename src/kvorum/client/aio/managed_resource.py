"""Context managers for locks, leases and mirrors, which also offer `acquire` and `release`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from types import TracebackType
from typing import Any, Literal, NamedTuple, TypeVar, overload

from kvorum.client.aio.background_runner import BackgroundRunner, LeaseLossScope
from kvorum.client.aio.forms import Form
from kvorum.client.aio.keeper import Resource
from kvorum.client.aio.lock_resource import LocalQueues, LockResource, LockSpec, list_contenders
from kvorum.client.aio.resource_lifecycle import ResourceHandle, current_task_or_thread
from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable, WaitTimeout
from kvorum.client.lease import Lock
from kvorum.client.validation import check_callback, check_has_run, check_seconds

R = TypeVar("R")
T = TypeVar("T")


class _Acquisition(NamedTuple):
    owner: object
    handle: ResourceHandle[Any]
    background: BackgroundRunner
    scope: LeaseLossScope


class AsyncManagedResource(Form, AbstractAsyncContextManager[R]):
    """A lock, lease, announcement or mirror that you can hold: in an ``async with`` block, or from
    `acquire` to `release`.

    If it is lost in the meantime, ``on_lost`` is called, and the end of the block raises LeaseLost,
    unless the block has raised another error.

    Losing it also cancels the block.

    You can keep this object, share it and hold it repeatedly. Any thread or task may release it.
    If a lease or mirror is held several times, a release ends the caller's newest acquisition, or
    else the oldest one. Blocks that overlap without being nested, such as FastAPI's dependencies,
    therefore each need their own object.
    """

    def __init__(
        self,
        transport: Transport,
        factory: Callable[[Any], Resource[T]],
        wrap: Callable[[T, BackgroundRunner], R],
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        self._transport = transport
        self._factory = factory
        self._wrap: Callable[[Any, BackgroundRunner], R] = wrap
        self._on_lost = None if on_lost is None else partial(_call_on_lost, on_lost)
        check_callback("on_lost", on_lost)
        self._acquisitions: list[_Acquisition] = []

    async def acquire(self) -> R:
        """Acquire the resource, and hold it until you call `release` or close the client. If it is
        lost, the running code is not cancelled."""
        return await self._acquire(self._factory)

    async def _acquire(self, factory: Callable[[Any], Resource[Any]]) -> R:
        value = await self._acquire_in_scope(LeaseLossScope(self._on_lost), factory)
        self._transport.acquired.append(self)
        return value

    async def release(self) -> None:
        """Release the resource. Raises LeaseLost if it was lost before, and RuntimeError if it is
        not held."""
        if self in self._transport.acquired:
            self._transport.acquired.remove(self)
        await self._release(None, None, None)

    async def __aenter__(self) -> R:
        scope = LeaseLossScope(self._on_lost)
        await scope.enter()
        return await self._acquire_in_scope(scope, self._factory)

    async def _acquire_in_scope(
        self, scope: LeaseLossScope, factory: Callable[[Any], Resource[Any]]
    ) -> R:
        background = self._transport.background
        handle = ResourceHandle(background.transport, factory(background.transport))
        acquisition = _Acquisition(current_task_or_thread(), handle, background, scope)
        try:
            attempt = handle.try_acquire(scope.notify_lost, background.call_soon)
            try:
                value = await self._transport.run(attempt)
            except (Error, asyncio.CancelledError):
                await background.run(handle.release)
                raise
            if value is None:
                value = await background.run(lambda: handle.acquire(scope.notify_lost))
            result = self._wrap(value, background)
            self._acquisitions.append(acquisition)
            return result
        except BaseException:
            background.call_soon(handle.release_nowait)
            with suppress(ValueError):  # an interrupt may have come before it was added
                self._acquisitions.remove(acquisition)
            raise

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._release(exc_type, error, traceback)

    def _pop_acquisition(self) -> _Acquisition:
        """Take the caller's newest acquisition, or else the oldest. A lock has only one, besides
        those that a fork has inherited."""
        caller = current_task_or_thread()
        while acquisitions := self._acquisitions.copy():
            live = [one for one in acquisitions if one.background.is_in_original_process]
            own = [one for one in live or acquisitions if one.owner is caller]
            found = own[-1] if own else (live or acquisitions)[0]
            with suppress(ValueError):  # another thread took it first
                self._acquisitions.remove(found)
                return found
        raise RuntimeError("nothing is held: call acquire() first, or use a with block")

    async def _release(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        _, handle, background, scope = self._pop_acquisition()
        if not background.is_in_original_process:
            return  # in a fork it belongs to the parent; otherwise it was released with the client
        try:
            # The block has ended, so nothing is left to cancel. `raise_if_lost` reports a loss.
            handle.set_on_lost(None)
            if await scope.exit(exc_type, error, traceback):
                exc_type = None
            await self._release_handle(handle, background)
        except BaseException:
            background.call_soon(handle.release_nowait)
            raise
        if exc_type is None:
            handle.raise_if_lost()

    async def _release_handle(
        self, handle: ResourceHandle[Any], background: BackgroundRunner
    ) -> None:
        is_released = False
        try:
            is_released = await self._transport.run(handle.try_release())
        except (Unavailable, OutcomeUnknown):  # the caller has waited long enough
            background.call_soon(handle.release_nowait)
            return
        except (Error, RuntimeError):  # the client may be closing
            pass
        except asyncio.CancelledError:
            await background.run(handle.release)
            raise
        if not is_released:
            await background.run(handle.release)


class AsyncMutex(AsyncManagedResource[Lock]):
    """A lock or an election, with the additional methods of redis-py's and kazoo's locks.

    This object has one holder until its release, even after a loss. Others who use it wait.
    Another object for the same name does not wait for the release of a lost lock. The lock is not
    reentrant: a thread or task that acquires it twice waits, and the client logs a warning.
    """

    def __init__(
        self, transport: Transport, spec: LockSpec, on_lost: Callable[[], object] | None
    ) -> None:
        self._spec = spec
        self._local_queues: LocalQueues = {}
        super().__init__(transport, self._make_factory(spec), identity, on_lost)

    def _make_factory(self, spec: LockSpec) -> Callable[[Any], LockResource]:
        return partial(LockResource, spec=spec, local_queues=self._local_queues)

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
        raising WaitTimeout. Raises Unavailable if no server can tell whether the lock is free.
        """
        if blocking and blocking_timeout is None:
            return await self._acquire(self._factory)
        timeout = check_seconds("blocking_timeout", blocking_timeout or 0) if blocking else 0
        try:
            return await self._acquire(self._make_factory(self._spec._replace(timeout=timeout)))
        except WaitTimeout:
            return False

    async def locked(self) -> bool:
        """Whether anybody holds the lock at the moment."""
        return bool(await self.contenders())

    async def contenders(self) -> list[str]:
        """Return the holder, and then the waiters, in order. Each is ``"host pid"`` for a lock,
        or the candidate's value for an election. Of those who share a lock object, only the first
        is listed. Raises InvalidRequest if data without a lease is below the name."""
        return await self._transport.run(list_contenders(self._spec))


def _call_on_lost(on_lost: Callable[[], object]) -> None:
    try:
        check_has_run("on_lost", on_lost())
    except Exception:
        log.exception("on_lost has failed: %r", on_lost)


def identity(value: T, _: object) -> T:
    """Return the lease or lock itself, because applications use these directly."""
    return value
