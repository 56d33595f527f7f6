"""The loop behind ``run_as_leader``. Both clients run it in the event loop that renews leases.

It uses a `LockResource` without a `ResourceHandle`, because a handle would revoke the lease when
the event loop ends, even if the application's function is still running.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum._common.backoff import Backoff
from kvorum._common.clocks import boottime
from kvorum.client.aio.keeper import RELEASE_TIMEOUT_SECONDS, release_with_timeout
from kvorum.client.aio.lock_resource import LockResource, LockSpec
from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Error
from kvorum.client.lease import Lock
from kvorum.client.session import SUPPRESS_TRACING

_MIN_RETRY_SECONDS: Final = 0.5
_MAX_RETRY_SECONDS: Final = 30.0
"""The delay between two campaigns. It keeps a function that always fails from flooding the log."""


class FunctionCall(NamedTuple):
    """One call of the application's function."""

    result: asyncio.Future[bool]
    """Done once the function has ended. True if it has completed its work as the leader."""
    interrupt: Callable[[], object]
    """Cancels an async function. A thread cannot be interrupted."""
    signal_stop: Callable[[], object]
    has_failed_run: Callable[[], bool]
    """Whether it has ended in a periodic run. The schedule then has the delay, for all leaders."""


class Campaign:
    """Takes part in an election until it is stopped, and calls a function whenever it wins."""

    def __init__(
        self,
        transport: Transport,
        spec: LockSpec,
        start_call: Callable[[Lock], FunctionCall],
        *,
        description: str,
        stop_timeout: float,
    ) -> None:
        self._transport = transport
        self._spec = spec
        self._start_call = start_call
        self._description = description
        self._stop_timeout = stop_timeout
        self._backoff = Backoff(_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS, jitter=0.2)
        self._task: asyncio.Task[None] | None = None
        self._is_leading = False
        self._is_stopping = False
        self._changed = asyncio.Event()
        self._pid = os.getpid()

    def start(self, on_done: Callable[[], object]) -> None:
        """Start the task, and call ``on_done`` when it has ended or cannot start."""
        try:
            self._task = self._transport.start_task(self._run())
        except BaseException:
            on_done()
            raise
        self._task.add_done_callback(lambda _: on_done())

    def request_stop(self) -> None:
        self._is_stopping = True
        self._changed.set()
        if self._task is not None and not self._is_leading:
            self._task.cancel()

    async def _run(self) -> None:
        assert self._task is not None
        SUPPRESS_TRACING.set(True)
        delay = 0.0
        # A release suppresses CancelledError, so ask the task whether it was cancelled.
        while not (self._is_stopping or self._task.cancelling()):
            if reason := self._transport.session.fatal_reason:
                log.error("%s has stopped permanently: %s", self._description, reason)
                return
            await asyncio.sleep(delay)
            try:
                await self._campaign_once()
            except Error as error:
                log.warning("%s cannot campaign: %s", self._description, error)
            except Exception:
                log.exception("%s cannot start", self._description)
            delay = self._backoff.next_delay()

    async def _campaign_once(self) -> None:
        resource = LockResource(self._transport, self._spec)
        try:
            lock = await resource.acquire(wait_for_first_server=True)
            self._is_leading, elected_at = True, boottime()
            await self._lead(resource, call := self._start_call(lock))
            if boottime() - elected_at > _MAX_RETRY_SECONDS or call.has_failed_run():
                self._backoff.reset()
        finally:
            self._is_leading = False
            if not self._transport.session.has_reached_server:
                resource.leave_to_expire()  # trying to revoke it would only delay the exit
            if self._pid == os.getpid():  # in a fork, the copied loop may cancel its tasks
                await release_with_timeout(resource)

    async def _lead(self, resource: LockResource, call: FunctionCall) -> None:
        """Return when the resource can be released."""
        result = call.result

        def on_lost() -> None:
            call.signal_stop()
            call.interrupt()
            self._changed.set()

        resource.on_lost = on_lost
        result.add_done_callback(lambda _: self._changed.set())
        try:
            await self._wait_until(lambda: result.done() or resource.is_lost)
            if result.done() and not result.cancelled() and result.result():
                # Otherwise, every candidate would repeat the work in turn.
                log.info("%s has returned, and this process remains the leader", self._description)
                resource.lease._heartbeat_deadline = float("inf")
                await self._wait_until(lambda: resource.is_lost)
            call.signal_stop()
            await asyncio.wait([result], timeout=self._stop_timeout)
            if not (result.done() or self._is_stopping):
                log.warning("%s is still running, although it no longer leads", self._description)
                await self._wait_until(result.done)
        except asyncio.CancelledError:  # the event loop or the connections are being closed
            call.signal_stop()
            await asyncio.wait([result], timeout=RELEASE_TIMEOUT_SECONDS)
            raise
        finally:
            if not result.done():
                resource.mark_lost(f"{self._description} did not stop in time")
                resource.leave_to_expire()

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition is true, or a stop is requested."""
        while not (self._is_stopping or condition()):
            self._changed.clear()
            await self._changed.wait()
