"""Leases that are renewed automatically."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from kvorum.client.aio.resource_lifecycle import (
    RELEASE_TIMEOUT_SECONDS,
    Resource,
)
from kvorum.client.aio.retry_tasks import (
    cancel_and_wait,
    log,
    start_background_task,
)
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import (
    Error,
    InvalidRequest,
    LeaseLost,
    OutcomeUnknown,
    Unavailable,
)
from kvorum.client.lease import Lease
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan, SleepStep
from kvorum.client.rpc_methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE
from kvorum.client.validation import check_int
from kvorum.common.futures import shield
from kvorum.pb import etcdserverpb as pb

T = TypeVar("T")

_RENEWALS_PER_TTL: Final = 3
"""A lease is renewed after a third of its lifetime, as in etcd's client."""
RETRY_INTERVAL_SECONDS: Final = 0.5
"""Seconds before a failed request is retried."""


class LeaseBackedResource(Resource[T]):
    """A resource that depends on a lease. The lease is renewed until it is released or lost."""

    def __init__(self, transport: Transport, view: SessionWithOptions, ttl: int) -> None:
        self.lease = Lease(0, check_int("ttl", ttl, 1), 0.0)
        self._transport = transport
        self._view = view
        self._ttl = ttl
        self._expires_at = 0.0
        self._tasks: list[asyncio.Task[None]] = []
        self._timers: list[asyncio.TimerHandle] = []
        """Empty unless the lease is being renewed."""

    def __str__(self) -> str:
        return f"lease {self.lease.id:x}"

    def _start_later(self, delay: float, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task after a delay. A short hold then only pays for a timer."""

        def start() -> None:
            self._tasks.append(start_background_task(work()))

        self._timers.append(asyncio.get_running_loop().call_later(delay, start))

    def _cancel_timers(self) -> None:
        self._view.session.on_fatal.discard(self._on_fatal)
        while self._timers:
            self._timers.pop().cancel()

    def _on_fatal(self, reason: str) -> None:
        """Runs in another thread, and the event loop may be busy."""
        if self.lease._pid == os.getpid():
            self.lease.mark_ended()
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._lose_unless_released, reason)

    def _lose_unless_released(self, reason: str) -> None:
        if self._timers:
            self.mark_lost(reason)

    async def grant_lease(self) -> Lease:
        """Create a new lease. The client chooses the lease's ID, so that it can revoke the lease
        even if the response is lost."""
        view = self._view
        self.lease = await self._transport.run(
            view.session.new_lease(self._ttl, view.timeout, view.deadline)
        )
        self._expires_at = self.lease._clock() + self._ttl
        # The server starts counting when the request arrives. The client counts from here, so the
        # lease expires on this side first, and no client believes that it holds a lock which
        # another one can get.
        sent_at = self.lease._clock()
        request = pb.LeaseGrantRequest(ID=self.lease.id, TTL=self._ttl)
        try:
            response = await self._transport.run(self._view.call(LEASE_GRANT, request))
        except Unavailable:
            self._expires_at = 0.0  # no server can be reached to revoke it, either
            raise
        except InvalidRequest as error:
            if error.message != "etcdserver: lease already exists":
                raise
            # An earlier attempt created it, with at least this lifetime.
        else:
            self.lease.ttl = response.TTL
        self._expires_at = sent_at + self.lease.ttl
        self.lease.set_expiry(self._expires_at)
        self.is_lost = False
        self._tasks = []
        self._start_later(self._get_renewal_delay(), self._keep_alive_loop)
        self._loop = asyncio.get_running_loop()
        view.session.on_fatal.add(self._on_fatal)
        if view.session.fatal_reason:
            self._on_fatal(view.session.fatal_reason)
        return self.lease

    async def close(self) -> None:
        """Revoke the lease, which deletes the keys attached to it."""
        # An application that was frozen may get here before `_keep_alive_loop` notices that the
        # time is up.
        if self._view.session.fatal_reason:
            self._lose_unless_released(self._view.session.fatal_reason)
        elif self._timers and self._has_expired():
            self.mark_lost("it could not be renewed in time")
        # Stop the tasks first. They would mistake what follows for a loss.
        self._cancel_timers()
        await cancel_and_wait(self._tasks)
        self.lease.mark_ended()
        if self.lease._clock() >= self._expires_at or self._view.session.fatal_reason:
            return  # it has expired, or was never requested
        # In a task of its own, which keeps trying after the application has stopped waiting.
        await shield(self._transport.detach(self._revoke()))

    def _has_expired(self) -> bool:
        """Whether the time is up, or the application has seen ``held`` become false. It may then
        have stopped its work halfway, so a renewal that arrives later does not count."""
        return self.lease._has_ended or self.lease._clock() >= self._expires_at

    def _revoke(self) -> Plan[None]:
        request = pb.LeaseRevokeRequest(ID=self.lease.id)
        while self.lease._clock() < self._expires_at:
            try:
                yield from self._view.session.call(LEASE_REVOKE, request, RELEASE_TIMEOUT_SECONDS)
            except (Unavailable, OutcomeUnknown):
                yield SleepStep(RETRY_INTERVAL_SECONDS)
                continue
            except LeaseLost:
                pass
            except Error as error:
                log.warning("%s could not be released, and is left to expire: %s", self, error)
            self._expires_at = 0.0

    def leave_to_expire(self) -> None:
        """Keep `close` from revoking the lease."""
        self._expires_at = 0.0

    def mark_lost(self, reason: str) -> None:
        """Record that the lease or its key was lost, and report it once."""
        if self.is_lost:
            return
        log.warning("%s was lost: %s", self, reason)
        self.is_lost = True
        self.lease.mark_ended()
        self._cancel_timers()
        for task in self._tasks:
            # A task that notices the loss calls this method itself, and ends afterwards.
            if task is not asyncio.current_task():
                task.cancel()
        if self.on_lost is not None:
            self.on_lost()

    async def _keep_alive_loop(self) -> None:
        request = pb.LeaseKeepAliveRequest(ID=self.lease.id)
        delay = self._get_renewal_delay()
        while True:
            await asyncio.sleep(min(delay, max(self._expires_at - self.lease._clock(), 0)))
            sent_at = self.lease._clock()
            remaining = self._expires_at - sent_at
            if self._has_expired():
                self.mark_lost("it could not be renewed in time")
                return
            if sent_at > self.lease._heartbeat_deadline:
                self.mark_lost("the program has missed a heartbeat")
                return
            if len(self._view.session.endpoints) == 1:
                remaining /= 2  # leave time for a new connection, as `call` does for other servers
            plan = self._view.session.call(KEEP_ALIVE, request, min(remaining, self._view.timeout))
            try:
                response = await self._transport.run(plan, is_renewal=True)
            except (Unavailable, OutcomeUnknown):
                delay = sent_at + RETRY_INTERVAL_SECONDS - self.lease._clock()
                continue
            except Exception as error:
                self.mark_lost(str(error))
                return
            # This is etcd's response for a lease that does not exist: no error, but no lifetime
            # either.
            if response.TTL <= 0:
                self._expires_at = 0.0
                self.mark_lost("it expired or was revoked")
                return
            self._expires_at = sent_at + response.TTL
            self.lease.set_expiry(self._expires_at)
            if self._has_expired():
                self.mark_lost("it could not be renewed in time")
                return
            delay = self._get_renewal_delay()

    def _get_renewal_delay(self) -> float:
        """Count from the last request, because a slow response has used up part of the time."""
        sent_at = self._expires_at - self.lease.ttl
        return sent_at + self.lease.ttl / _RENEWALS_PER_TTL - self.lease._clock()


class LeaseResource(LeaseBackedResource[Lease]):
    """A lease without a lock."""

    async def acquire(self) -> Lease:
        return await self.grant_lease()
