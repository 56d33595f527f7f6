"""Leases that are renewed automatically."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from kvorum.client.aio.resource_lifecycle import (
    RELEASE_TIMEOUT_SECONDS,
    DirectResource,
)
from kvorum.client.aio.retry_tasks import (
    cancel_and_wait,
    log,
    start_background_task,
)
from kvorum.client.aio.spare_leases import SpareLeases, is_fresh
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
from kvorum.client.plan import PipelinedCall, Plan, SleepStep
from kvorum.client.rpc_methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE
from kvorum.client.validation import check_int
from kvorum.common.futures import shield
from kvorum.pb import etcdserverpb as pb

T = TypeVar("T")

_RENEWALS_PER_TTL: Final = 3
"""A lease is renewed after a third of its lifetime, as in etcd's client."""
RETRY_INTERVAL_SECONDS: Final = 0.5
"""Seconds before a failed request is retried."""
_SPARE_RELEASE_SECONDS: Final = 0.5


class LeaseBackedResource(DirectResource[T]):
    """A resource that depends on a lease. The lease is renewed until it is released or lost."""

    def __init__(self, transport: Transport, view: SessionWithOptions, ttl: int) -> None:
        self.lease = Lease(0, check_int("ttl", ttl, 1), 0.0)
        self._transport = transport
        self._view = view
        self.requested_ttl = ttl
        self._expires_at = 0.0
        self._is_active = False
        """Whether the lease is granted, and neither lost nor being released."""
        self._expects_successor = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._timers: list[asyncio.TimerHandle] = []

    def __str__(self) -> str:
        return f"lease {self.lease.id:x}"

    @property
    def age(self) -> float:
        """The seconds since the lease was last requested or renewed."""
        return self.lease._clock() - (self._expires_at - self.lease.ttl)

    def _start_later(self, delay: float, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task after a delay. A short hold then only pays for a timer."""

        def start() -> None:
            self._tasks.append(start_background_task(work()))

        self._timers.append(asyncio.get_running_loop().call_later(delay, start))

    def _deactivate(self) -> None:
        self._is_active = False
        self._view.session.on_fatal.discard(self._on_fatal)
        while self._timers:
            self._timers.pop().cancel()

    def _on_fatal(self, reason: str) -> None:
        """Runs in another thread, and the event loop may be busy."""
        if self.lease._pid == os.getpid():
            self.lease.mark_ended()
            with suppress(RuntimeError):  # the loop is closed
                if self._loop is not None:
                    self._loop.call_soon_threadsafe(self._lose_unless_released, reason)

    def _lose_unless_released(self, reason: str) -> None:
        if self._is_active:
            self.mark_lost(reason)

    async def grant_lease(self) -> Lease:
        """Create a new lease, and renew it from now on."""
        await self._transport.run(self._grant())
        self._start_renewing()
        return self.lease

    def _prepare_grant(self) -> Plan[pb.LeaseGrantRequest]:
        """The client chooses the ID, so that it can revoke the lease even if the response is
        lost."""
        view, ttl = self._view, self.requested_ttl
        self.lease = yield from view.session.new_lease(ttl, view.timeout, view.deadline)
        # The server starts counting when the request arrives. The client counts from here, so the
        # lease expires on this side first, and no client believes that it holds a lock which
        # another one can get.
        self._expires_at = self.lease._clock() + ttl
        return pb.LeaseGrantRequest(ID=self.lease.id, TTL=ttl)

    def _set_granted_ttl(self, ttl: int) -> None:
        self._expires_at += ttl - self.lease.ttl
        self.lease.ttl = ttl

    def _grant(self) -> Plan[None]:
        request = yield from self._prepare_grant()
        try:
            self._set_granted_ttl((yield from self._view.call(LEASE_GRANT, request)).TTL)
        except Unavailable:
            self._expires_at = 0.0  # no server can be reached to revoke it, either
            raise
        except InvalidRequest as error:
            if error.message != "etcdserver: lease already exists":
                raise
            # An earlier attempt created it, with at least this lifetime.
        self._activate()

    def _take_spare_or_grant(self, spares: SpareLeases) -> Plan[None]:
        self._expects_successor = spares.record_demand(self.requested_ttl)
        if self._view.session.fatal_reason or not (spare := spares.take(self.requested_ttl)):
            yield from self._grant()
        else:
            self.lease, self._expires_at = spare.lease, spare._expires_at
            self._activate()

    def _activate(self) -> None:
        session = self._view.session
        self.lease.set_expiry(self._expires_at)
        self.is_lost, self._is_active = False, True
        session.on_fatal.add(self._on_fatal)
        if session.fatal_reason:
            self.lease.mark_ended()

    def _start_renewing(self) -> None:
        self._tasks = []
        self._start_later(self._get_renewal_delay(), self._keep_alive_loop)
        self._loop = asyncio.get_running_loop()
        if reason := self._view.session.fatal_reason:
            self._on_fatal(reason)

    def maintain(self) -> None:
        self._start_renewing()

    def try_release(self, spares: SpareLeases) -> Plan[bool]:
        if self._has_expired():
            return False  # `close` reports the loss
        self._deactivate()
        self.lease.mark_ended()
        spare = SpareLease(self._transport, self._view, self.requested_ttl)
        if is_fresh(self.age) and spares.has_room and (lease_id := self.lease._give_up_id()):
            spare.lease = Lease(lease_id, self.lease.ttl, 0.0, self.lease._clock)
            spare._expires_at, self._expires_at = self._expires_at, 0.0
            spare.is_granted = True
            spares.add(spare)
        elif self._expects_successor and spares.has_room and not self._view.session.get_wait_reason:
            request = yield from spare._prepare_grant()
            grant = PipelinedCall(LEASE_GRANT.path, request.SerializeToString())
            spares.add(spare)  # first, so that it is revoked even if this is interrupted
            yield from self._revoke_once(grant)
            if grant.response is not None:
                spare._set_granted_ttl(pb.LeaseGrantResponse.FromString(grant.response).TTL)
                spare.is_granted = True
        else:
            yield from self._revoke_once()
        return True

    async def close(self) -> None:
        """Revoke the lease, which deletes the keys attached to it."""
        # An application that was frozen may get here before `_keep_alive_loop` notices that the
        # time is up.
        if self._view.session.fatal_reason:
            self._lose_unless_released(self._view.session.fatal_reason)
        elif self._is_active and self._has_expired():
            self.mark_lost("it could not be renewed in time")
        # Stop the tasks first. They would mistake what follows for a loss.
        self._deactivate()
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

    def _revoke_once(self, companion: PipelinedCall | None = None) -> Plan[None]:
        request = pb.LeaseRevokeRequest(ID=self.lease.id)
        with suppress(LeaseLost):
            yield from self._view.session.call(
                LEASE_REVOKE, request, RELEASE_TIMEOUT_SECONDS, companion=companion
            )
        self._expires_at = 0.0

    def _revoke(self) -> Plan[None]:
        while self.lease._clock() < self._expires_at:
            try:
                yield from self._revoke_once()
            except (Unavailable, OutcomeUnknown):
                yield SleepStep(RETRY_INTERVAL_SECONDS)
            except Error as error:
                log.warning("%s could not be released, and is left to expire: %s", self, error)
                self.leave_to_expire()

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
        self._deactivate()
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
        return self.lease.ttl / _RENEWALS_PER_TTL - self.age


class LeaseResource(LeaseBackedResource[Lease]):
    """A lease without a lock."""

    async def acquire(self) -> Lease:
        return await self.grant_lease()

    def try_acquire(self, spares: SpareLeases) -> Plan[Lease | None]:
        yield from self._take_spare_or_grant(spares)
        return self.lease


class SpareLease(LeaseResource):
    """A lease that waits for a holder. Nothing depends on its end."""

    is_granted = False

    async def close(self) -> None:
        """Try once, without a warning, and without delaying the application's exit for long."""

        def revoke() -> Plan[None]:
            with suppress(Error):
                yield from self._revoke_once()

        await asyncio.wait([self._transport.detach(revoke())], timeout=_SPARE_RELEASE_SECONDS)
