"""Leases that are renewed automatically, and the locks and elections that depend on them.

The keys are the same as etcdctl's. Each participant writes a key below the queue's name, named
after its lease. The participant with the oldest key has the lock, or leads.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple, TypeVar

from kvorum.client.aio.resource_lifecycle import (
    RELEASE_TIMEOUT_SECONDS,
    Resource,
    current_task_or_thread,
)
from kvorum.client.aio.retry_tasks import (
    cancel_and_wait,
    log,
    retry_while_unavailable,
    start_background_task,
)
from kvorum.client.aio.transport import Transport
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.backoff import OutageBackoff
from kvorum.client.errors import (
    Compacted,
    Error,
    InvalidRequest,
    LeaseLost,
    OutcomeUnknown,
    Unavailable,
    WaitTimeout,
)
from kvorum.client.lease import Lease, Lock
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import PROGRESS_MARKER
from kvorum.client.plan import DeadlineExceeded, Plan, SleepStep
from kvorum.client.results import Entry, StrOrBytes
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, RANGE
from kvorum.client.txn_ops import Key
from kvorum.client.validation import check_int, check_seconds
from kvorum.common.futures import shield
from kvorum.pb import etcdserverpb as pb

T = TypeVar("T")

_RENEWALS_PER_TTL: Final = 3
"""A lease is renewed after a third of its lifetime, as in etcd's client."""
_RETRY_INTERVAL_SECONDS: Final = 0.5
"""Seconds before a failed request is retried."""
_DEADLOCK_WARNING_SECONDS: Final = 1.0
"""How long a caller waits for a lock that it seems to hold itself, before that is logged."""
_WATCH_DELAY_SECONDS: Final = 0.05
"""How long a lock is held before its key is watched. The watch then catches up."""
_HELD_LOCKS: Final[dict[tuple[object, bytes], LockResource]] = {}
"""The locks that have yet to be released, by the task or thread that acquired them, and their
queue."""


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
        elif self.lease._clock() >= self._expires_at and self._timers:
            self.mark_lost("it could not be renewed in time")
        # Stop the tasks first. They would mistake what follows for a loss.
        self._cancel_timers()
        await cancel_and_wait(self._tasks)
        self.lease.mark_ended()
        if self.lease._clock() >= self._expires_at or self._view.session.fatal_reason:
            return  # it has expired, or was never requested
        # In a task of its own, which keeps trying after the application has stopped waiting.
        await shield(self._transport.detach(self._revoke()))

    def _revoke(self) -> Plan[None]:
        request = pb.LeaseRevokeRequest(ID=self.lease.id)
        while self.lease._clock() < self._expires_at:
            try:
                yield from self._view.session.call(LEASE_REVOKE, request, RELEASE_TIMEOUT_SECONDS)
            except (Unavailable, OutcomeUnknown):
                yield SleepStep(_RETRY_INTERVAL_SECONDS)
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
            if remaining <= 0:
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
                delay = sent_at + _RETRY_INTERVAL_SECONDS - self.lease._clock()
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
            # An application that has seen `held` become false may have stopped its work halfway.
            if self.lease._has_reported_loss and not self.lease.held:
                self.mark_lost("it could not be renewed in time")
                return
            self.lease.set_expiry(self._expires_at)
            delay = self._get_renewal_delay()

    def _get_renewal_delay(self) -> float:
        """Count from the last request, because a slow response has used up part of the time."""
        sent_at = self._expires_at - self.lease.ttl
        return sent_at + self.lease.ttl / _RENEWALS_PER_TTL - self.lease._clock()


class LeaseResource(LeaseBackedResource[Lease]):
    """A lease without a lock."""

    async def acquire(self) -> Lease:
        return await self.grant_lease()


class LockSpec(NamedTuple):
    """A lock or an election, and how to take part in it."""

    view: SessionWithOptions
    name: StrOrBytes
    value: StrOrBytes
    ttl: int
    timeout: float | None = None


class LockResource(LeaseBackedResource[Lock]):
    """A position in the queue for a lock or an election, and then the lock itself. Raises
    WaitTimeout if it does not reach the front within ``timeout`` seconds; 0 checks once. Raises
    Unavailable at the timeout, or if the client has never reached a server.

    Resources with the same ``local_locks``, which has one for each process ID, take turns: each
    joins the queue only after the previous one is closed.
    """

    def __init__(
        self,
        transport: Transport,
        spec: LockSpec,
        local_locks: defaultdict[int, asyncio.Lock] | None = None,
    ) -> None:
        view, name, value, ttl, timeout = spec
        # The value tells others who holds the lock. It is text, even if the client is typed.
        super().__init__(transport, view.replace(model=bytes), ttl)
        self._name = name
        self._queue_range = view.namespace.lock_queue_range(name)
        self._value = self._view.encode_value(value)
        self._timeout = None if timeout is None else check_seconds("timeout", timeout)
        self._registry_key = current_task_or_thread(), self._queue_range[0]
        self._local_locks = local_locks
        self._held_local_lock: asyncio.Lock | None = None

    async def acquire(self, *, wait_for_first_server: bool = False) -> Lock:
        deadline = None if self._timeout is None else monotonic() + self._timeout
        warning = self._schedule_deadlock_warning()
        try:
            if self._local_locks is not None:
                await self._acquire_local_lock(self._local_locks[os.getpid()])
            lock = await self._acquire_on_server(deadline, wait_for_first_server)
        finally:
            if warning is not None:
                warning.cancel()
        self._start_later(_WATCH_DELAY_SECONDS, partial(self._watch_lock_key, lock))
        _HELD_LOCKS[self._registry_key] = self
        return lock

    async def _acquire_local_lock(self, local_lock: asyncio.Lock) -> None:
        try:
            async with asyncio.timeout(self._timeout):
                await local_lock.acquire()
        except TimeoutError:
            raise WaitTimeout(f"this lock object for {self._name!r} is still in use") from None
        self._held_local_lock = local_lock

    async def _acquire_on_server(self, deadline: float | None, wait_for_first_server: bool) -> Lock:
        original_view, self._view = self._view, self._view.replace(deadline=deadline)
        if wait_for_first_server or self._view.session.expects_server:
            await retry_while_unavailable(self.grant_lease, self._new_backoff())
        else:
            await self.grant_lease()
        while (lock := await self._wait_for_lock(deadline)) is None:
            if deadline is not None and monotonic() >= deadline:
                raise Unavailable(f"the lease for the lock {self._name!r} was lost while waiting")
            # The lease was lost while waiting: start again at the end of the queue.
            await retry_while_unavailable(self.grant_lease, self._new_backoff())
        self._view = original_view
        return lock

    def _new_backoff(self) -> OutageBackoff:
        return OutageBackoff(f"the lock {self._name!r}", self._view.deadline)

    async def close(self) -> None:
        if _HELD_LOCKS.get(self._registry_key) is self:
            del _HELD_LOCKS[self._registry_key]
        try:
            await super().close()
        finally:
            if self._held_local_lock is not None:
                self._held_local_lock.release()
                self._held_local_lock = None

    def _build_tail_request(self, last_revision: int = 0) -> pb.RangeRequest:
        """Return a request for the two newest keys in the queue, up to a revision."""
        return pb.RangeRequest(
            key=self._queue_range[0],
            range_end=self._queue_range[1],
            max_create_revision=last_revision,
            sort_order=pb.RangeRequest.DESCEND,
            sort_target=pb.RangeRequest.CREATE,
            limit=2,
            keys_only=True,
        )

    async def _join_queue(self) -> tuple[Lock, bytes | None]:
        """Write the key, unless an earlier attempt has already done so. No other client creates a
        key with this name. Return the lock, and the key before it in the queue."""
        raw_key = self._queue_range[0] + b"%x" % self.lease.id
        put = pb.PutRequest(key=raw_key, value=self._value, lease=self.lease.id)
        tail = self._build_tail_request()
        request = pb.TxnRequest(
            compare=[pb.Compare(key=raw_key, target=pb.Compare.CREATE, create_revision=0)],
            success=[pb.RequestOp(request_put=put), pb.RequestOp(request_range=tail)],
            failure=[pb.RequestOp(request_range=pb.RangeRequest(key=raw_key))],
        )
        self._timeline = self._view.session.timeline
        response = await self._transport.run(self._view.call(IDEMPOTENT_TXN, request))
        self._revision, read = response.header.revision, response.responses[-1].response_range
        token = self._revision if response.succeeded else read.kvs[0].create_revision
        key = Key(self._view.namespace.to_client_key(raw_key))
        lock = self.lease = Lock(self.lease, key=key, raw_key=raw_key, token=token)
        if not response.succeeded:
            return lock, await self._find_predecessor(lock)
        return lock, read.kvs[1].key if len(read.kvs) > 1 else None

    async def _wait_for_lock(self, deadline: float | None) -> Lock | None:
        """Join the queue, and wait until there is no older key. Return None if the lease is lost
        before that."""
        lock = None
        try:
            # This has no time limit until the lease is lost. The limit is then set to now, which
            # interrupts whatever the code below is waiting for.
            async with asyncio.timeout(None) as loss_timeout:
                self.on_lost = lambda: loss_timeout.reschedule(0)
                lock, predecessor = await retry_while_unavailable(
                    self._join_queue, self._new_backoff()
                )
                while predecessor:
                    if deadline is not None and monotonic() >= deadline:
                        raise WaitTimeout(f"another client holds {self._name!r}")
                    warn_about_foreign_key(
                        predecessor.removeprefix(self._queue_range[0]), self._name
                    )
                    # Each client watches only the key before its own, as in etcd's client. If all
                    # of them watched the holder's key, its deletion would wake them all for a
                    # single lock.
                    await self._wait_for_deletion(predecessor, deadline)
                    predecessor = await self._find_predecessor(lock)
        except TimeoutError:
            if not self.is_lost:
                raise
        except LeaseLost as error:
            self.on_lost = None
            self.mark_lost(str(error))
        finally:
            self.on_lost = None
        return None if self.is_lost else lock

    def _schedule_deadlock_warning(self) -> asyncio.TimerHandle | None:
        """Warn if the caller seems to wait for itself. That is never certain, because a pool may
        have reused its thread, and another thread or task may release the lock."""
        earlier = _HELD_LOCKS.get(self._registry_key)
        if earlier is None or self._timeout is not None:
            return None

        def warn() -> None:
            is_same_object = earlier._local_locks is self._local_locks
            if earlier.lease.held or (is_same_object and earlier._held_local_lock is not None):
                log.warning(
                    "waiting for the lock %r, which the same thread or task has acquired: unless"
                    " another one releases it, this waits forever, even if the lock was lost",
                    self._name,
                )

        return asyncio.get_running_loop().call_later(_DEADLOCK_WARNING_SECONDS, warn)

    async def _find_predecessor(self, lock: Lock) -> bytes | None:
        """Return the key that precedes the lock's key in the queue. Mark the lock as lost if its
        key was deleted."""

        async def fetch_queue_tail() -> pb.RangeResponse:
            request = self._build_tail_request(lock.token)
            return await self._transport.run(self._view.call(RANGE, request))

        self._timeline = self._view.session.timeline
        response = await retry_while_unavailable(fetch_queue_tail, self._new_backoff())
        self._revision = response.header.revision
        # After a restore, another key may have the same revision.
        own = response.kvs[0] if response.kvs else None
        if own is None or (own.key, own.create_revision) != (lock.raw_key, lock.token):
            self.mark_lost("its key was deleted")
            return None
        return response.kvs[1].key if len(response.kvs) > 1 else None

    async def _wait_for_deletion(self, key: bytes, deadline: float | None) -> None:
        """Wait until the key may have been deleted since the last check, or until the time is
        up."""
        stream = WatchStream(
            self._transport, self._view, (key, b""), after=self._revision, timeline=self._timeline
        )
        exists = True
        try:
            while exists:
                batch = await stream.read(deadline)
                exists = all(change is PROGRESS_MARKER or change.entry for change, _ in batch)
        except (Compacted, DeadlineExceeded):
            pass
        finally:
            stream.cancel_call()

    async def _watch_lock_key(self, lock: Lock) -> None:
        """Detect when another client deletes the key to break the lock."""
        try:
            while not self.is_lost:
                await self._wait_for_deletion(lock.raw_key, None)
                await self._find_predecessor(lock)
        except Error as error:
            log.warning("lease %x: its key is no longer watched: %s", lock.id, error)


class EphemeralKeyResource(Resource["EphemeralKeyResource"]):
    """A key that exists as long as this is held, even if its lease expires or somebody else
    overwrites or deletes it. The exception is another client that announces the same key: its value
    is left alone."""

    def __init__(
        self,
        transport: Transport,
        view: SessionWithOptions,
        key: StrOrBytes,
        value: object,
        *,
        ttl: int,
    ) -> None:
        self._transport = transport
        self._view = view
        self._put_request = pb.PutRequest(
            key=view.namespace.to_server_key(key), value=view.encode_value(value)
        )
        self._lease_resource = LeaseResource(transport, view, ttl)
        self._revision = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._needs_rewrite = asyncio.Event()
        """Set when the key may be missing or have the wrong value."""

    def __str__(self) -> str:
        return f"the announcement of {self._view.namespace.to_client_key(self._put_request.key)!r}"

    async def update(self, value: object) -> None:
        self._put_request.value = self._view.encode_value(value)
        try:
            await self._write_key()
        except BaseException:
            self._needs_rewrite.set()
            raise

    async def acquire(self) -> EphemeralKeyResource:
        await self._lease_resource.acquire()
        await self._write_key()
        self._lease_resource.on_lost = self._needs_rewrite.set
        # Record each task as it starts, so that `close` finds it even after an interrupt.
        self._tasks.append(start_background_task(self._rewrite_loop()))
        self._tasks.append(start_background_task(self._watch_key()))
        self._view.session.announced_keys.add(self._put_request.key)
        return self

    async def close(self) -> None:
        self._view.session.announced_keys.discard(self._put_request.key)
        # Before the lease is revoked, because these tasks would write the key again.
        await cancel_and_wait(self._tasks)
        await self._lease_resource.close()

    async def _write_key(self) -> None:
        self._put_request.lease = self._lease_resource.lease.id
        request = pb.TxnRequest(success=[pb.RequestOp(request_put=self._put_request)])
        response = await self._transport.run(self._view.call(IDEMPOTENT_TXN, request))
        self._revision = response.header.revision

    async def _rewrite_loop(self) -> None:
        """Write the key again whenever necessary."""
        while not self._view.session.fatal_reason:
            await self._needs_rewrite.wait()
            self._needs_rewrite.clear()
            try:
                if self._lease_resource.is_lost:
                    await self._lease_resource.acquire()
                await self._write_key()
            except Error as error:
                log.warning("%s failed and will be retried: %s", self, error)
                if isinstance(error, LeaseLost):
                    self._lease_resource.mark_lost(str(error))
                self._needs_rewrite.set()
                await asyncio.sleep(_RETRY_INTERVAL_SECONDS)

    def _is_intact(self, entry: Entry[Any] | None) -> bool:
        if entry is None or not entry.lease:
            return False
        # One of this client's own writes may arrive late, with an earlier value.
        return entry.lease != self._put_request.lease or entry.raw == self._put_request.value

    async def _watch_key(self) -> None:
        """Detect when the key is deleted, or written without a lease, which would make it
        permanent."""
        while True:
            stream = WatchStream(
                self._transport, self._view, (self._put_request.key, b""), after=self._revision
            )
            try:
                while True:
                    for change, position in await stream.read():
                        # Changes before the client's latest write were already corrected by it.
                        is_new = change is not PROGRESS_MARKER and position > self._revision
                        if is_new and not self._is_intact(change.entry):
                            self._needs_rewrite.set()
            except Compacted:
                self._needs_rewrite.set()
                await asyncio.sleep(_RETRY_INTERVAL_SECONDS)
            except Error as error:
                log.warning("%s is no longer watched: %s", self, error)
                return
            finally:
                stream.cancel_call()


def warn_about_foreign_key(suffix: bytes, name: StrOrBytes) -> None:
    """Participants name their keys after their leases. Any other key may never go away."""
    if not re.fullmatch(rb"-?[0-9a-f]{10,16}", suffix):
        log.warning("%r waits for the key %r below its name, which is not its own", name, suffix)


def get_host_and_pid() -> str:
    """Return the name of this host and process, to show who holds a lock."""
    return f"{socket.gethostname()} {os.getpid()}"
