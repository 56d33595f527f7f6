"""Leases that are renewed automatically."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum._common.futures import shield
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.keeper import RELEASE_TIMEOUT_SECONDS, DirectResource
from kvorum.client.aio.retry_tasks import (
    cancel_and_wait,
    log,
    retry_while_unavailable,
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
from kvorum.client.plan import Companion, PipelinedCall, Plan, SleepStep
from kvorum.client.rpc_methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, RpcMethod
from kvorum.client.validation import check_int

if TYPE_CHECKING:
    from google.protobuf.message import Message

M = TypeVar("M")
T = TypeVar("T")

_RENEWALS_PER_TTL: Final = 3
"""A lease is renewed after a third of its lifetime, as in etcd's client."""
RETRY_INTERVAL_SECONDS: Final = 0.5
"""Seconds before a failed request is retried."""
_MAX_DEFERRED_TTL: Final = 10
"""The longest lifetime, in seconds, of a lease whose grant is sent with another request. If both
arrive after the release, their key belongs to nobody until the lease expires."""


class LeaseBackedResource(DirectResource[T]):
    """A resource that depends on a lease. The lease is renewed until it is released or lost."""

    def __init__(self, transport: Transport, view: SessionWithOptions, ttl: int) -> None:
        self.lease = Lease(0, check_int("ttl", ttl, 1), 0.0)
        self._transport = transport
        self._view = view
        self._requested_ttl = ttl
        self._requested_at = 0.0
        self._may_exist = False
        """Whether a server may have the lease, so that it must be revoked."""
        self._is_deferred = False
        """Whether the grant is waiting for `_call_with_grant`."""
        self._is_active = False
        """Whether the lease is granted, and neither lost nor being released."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._timers: list[asyncio.TimerHandle] = []

    def __str__(self) -> str:
        return f"lease {self.lease.id:x}"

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
        await self._transport.run(self._create_lease())
        self._start_renewing()
        return self.lease

    async def _wait_for_lease(self, description: str, *, expects_server: bool = False) -> None:
        """Like `grant_lease`, but wait through an outage until the view's deadline. A client that
        has never reached a server tries once, because its address may be wrong."""
        if expects_server or self._view.session.expects_server:
            await retry_while_unavailable(self.grant_lease, description, self._view.deadline)
        else:
            await self.grant_lease()

    def _is_late(self) -> bool:
        return self._view.deadline is not None and monotonic() >= self._view.deadline

    def _create_lease(self, *, may_defer: bool = False) -> Plan[None]:
        """The client chooses the ID, so that it can revoke the lease even if the response is
        lost."""
        view, ttl = self._view, self._requested_ttl
        self.lease = yield from view.session.new_lease(ttl, view.timeout, view.deadline)
        # The server starts counting when the request arrives. The client counts from here, so the
        # lease expires on this side first, and no client believes that it holds a lock which
        # another one can get.
        self._requested_at = self.lease._clock()
        self.lease.set_expiry(self._requested_at + ttl)
        self._is_deferred, self._may_exist = may_defer and ttl <= _MAX_DEFERRED_TTL, False
        if not self._is_deferred:
            yield from self._grant()
        self._activate()

    def _grant(self) -> Plan[None]:
        request = pb.LeaseGrantRequest(ID=self.lease.id, TTL=self._requested_ttl)
        self._is_deferred, self._may_exist = False, True
        try:
            self._set_granted_ttl((yield from self._view.call(LEASE_GRANT, request)).TTL)
        except Unavailable:
            self._may_exist = False  # it has no keys, and no server can be reached to revoke it
            raise
        except InvalidRequest as error:
            if error.message != "etcdserver: lease already exists":
                raise
            # An earlier attempt created it, with at least this lifetime.

    def _call_with_grant(self, call: Callable[[Companion], Plan[M]]) -> Plan[M]:
        """Send a deferred grant together with a request, so that both share a round trip and a
        sync. No later call repeats the grant, because that could bring back a revoked lease without
        its keys. If it has failed unnoticed, the next write with the lease raises LeaseLost."""
        if not self._is_deferred:
            return (yield from call(None))
        request = pb.LeaseGrantRequest(ID=self.lease.id, TTL=self._requested_ttl)
        grant = PipelinedCall(LEASE_GRANT.path, request.SerializeToString())
        self._is_deferred, self._may_exist = False, True
        try:
            return (yield from call(grant))
        except Unavailable:  # nothing was written
            if grant.response is None:
                self._is_deferred, self._may_exist = True, False
            raise
        except LeaseLost:  # the grant has failed, or was applied second, as etcd often does
            if grant.response is None:
                yield from self._grant()
            return (yield from call(None))
        finally:
            if grant.response is not None:
                self._set_granted_ttl(pb.LeaseGrantResponse.FromString(grant.response).TTL)

    def _set_granted_ttl(self, ttl: int) -> None:
        self.lease.ttl = ttl
        self.lease.set_expiry(max(self.lease._expires_at, self._requested_at + ttl))

    def _activate(self) -> None:
        session = self._view.session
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

    def try_release(self) -> Plan[bool]:
        if self._has_expired():
            return False  # `close` reports the loss
        self._deactivate()
        self.lease.mark_ended()
        if self._may_exist:
            yield from self._revoke_once()
        return True

    def try_abandon(self) -> bool:
        if not self.lease._is_empty or self._has_expired():
            return False
        self._deactivate()
        self.lease.mark_ended()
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
        if not self._must_revoke() or self._view.session.fatal_reason:
            return  # it has expired, or was never requested
        # In a task of its own, which keeps trying after the application has stopped waiting.
        await shield(self._transport.detach(self._revoke()))

    def _has_expired(self) -> bool:
        """Whether the time is up, or the application has seen ``held`` become false. It may then
        have stopped its work halfway, so a renewal that arrives later does not count."""
        return self.lease._has_ended or self.lease._clock() >= self.lease._expires_at

    def _must_revoke(self) -> bool:
        return self._may_exist and self.lease._clock() < self.lease._expires_at

    def _revoke_once(self) -> Plan[None]:
        request = pb.LeaseRevokeRequest(ID=self.lease.id)
        with suppress(LeaseLost):
            yield from self._view.session.call(LEASE_REVOKE, request, RELEASE_TIMEOUT_SECONDS)
        self._may_exist = False

    def _revoke(self) -> Plan[None]:
        while self._must_revoke():
            try:
                yield from self._revoke_once()
            except (Unavailable, OutcomeUnknown):
                yield SleepStep(RETRY_INTERVAL_SECONDS)
            except Error as error:
                log.warning("%s could not be released, and is left to expire: %s", self, error)
                self.leave_to_expire()

    def leave_to_expire(self) -> None:
        """Keep `close` from revoking the lease."""
        self._may_exist = False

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
            await asyncio.sleep(min(delay, max(self.lease._expires_at - self.lease._clock(), 0)))
            sent_at = self.lease._clock()
            remaining = self.lease._expires_at - sent_at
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
                self.mark_lost("it expired or was revoked")
                return
            self.lease.set_expiry(sent_at + response.TTL)
            if self._has_expired():
                self.mark_lost("it could not be renewed in time")
                return
            delay = self._get_renewal_delay()

    def _get_renewal_delay(self) -> float:
        """Count from the last request, because a slow response has used up part of the time."""
        requested_at = self.lease._expires_at - self.lease.ttl
        return requested_at + self.lease.ttl / _RENEWALS_PER_TTL - self.lease._clock()


class LeaseResource(LeaseBackedResource[Lease]):
    """A lease without a lock."""

    async def acquire(self) -> Lease:
        return await self.grant_lease()

    def try_acquire(self) -> Plan[Lease | None]:
        yield from self._create_lease()
        return self.lease


class DeferredLease(LeaseBackedResource["DeferredLease"]):
    """A lease for a recipe, which waits through outages. With ``may_defer``, it may only be granted
    with the first request of `view`. ``description`` names the recipe in the log."""

    def __init__(
        self,
        transport: Transport,
        view: SessionWithOptions,
        ttl: int,
        *,
        description: str,
        may_defer: bool,
    ) -> None:
        super().__init__(transport, view, ttl)
        self._description, self._may_defer = description, may_defer

    async def acquire(self) -> DeferredLease:
        await self._wait_for_lease(self._description)
        return self

    def try_acquire(self) -> Plan[DeferredLease | None]:
        try:
            yield from self._create_lease(may_defer=self._may_defer)
        except Unavailable:
            if self._is_late():
                raise
            return None
        return self

    @property
    def view(self) -> SessionWithOptions:
        return _GrantingView(self._view, self)

    def ensure_granted(self, _: SessionWithOptions) -> Plan[None]:
        if self._is_deferred:
            yield from self._grant()


class _GrantingView(SessionWithOptions):
    def __init__(self, view: SessionWithOptions, resource: DeferredLease) -> None:
        self.__dict__.update(view.__dict__)
        self._resource = resource

    def replace(self, **settings: Any) -> SessionWithOptions:
        return _GrantingView(super().replace(**settings), self._resource)

    def call(self, method: RpcMethod[M], request: Message, companion: Companion = None) -> Plan[M]:
        call = partial(super().call, method, request)
        return call(companion) if companion else self._resource._call_with_grant(call)
