"""Locks and elections.

The keys are the same as etcdctl's. Each participant writes a key below the queue's name, named
after its lease. The participant with the oldest key has the lock, or leads.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import defaultdict
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from kvorum.client.aio.lease_resource import LeaseBackedResource
from kvorum.client.aio.resource_lifecycle import (
    current_task_or_thread,
)
from kvorum.client.aio.retry_tasks import (
    log,
    retry_while_unavailable,
)
from kvorum.client.aio.transport import Transport
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.backoff import OutageBackoff
from kvorum.client.errors import (
    Compacted,
    Error,
    LeaseLost,
    Unavailable,
    WaitTimeout,
)
from kvorum.client.lease import Lock
from kvorum.client.lock_keys import check_has_lease, is_contender, warn_about_foreign_key
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import PROGRESS_MARKER
from kvorum.client.plan import DeadlineExceeded
from kvorum.client.results import Entry, StrOrBytes
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, RANGE
from kvorum.client.txn_ops import Key
from kvorum.client.validation import check_seconds
from kvorum.pb import etcdserverpb as pb

_DEADLOCK_WARNING_SECONDS: Final = 1.0
"""How long a caller waits for a lock that it seems to hold itself, before that is logged."""
_WATCH_DELAY_SECONDS: Final = 0.05
"""How long a lock is held before its key is watched. The watch then catches up."""
_HELD_LOCKS: Final[dict[tuple[object, bytes], LockResource]] = {}
"""The locks that have yet to be released, by the task or thread that acquired them, and their
queue."""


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
    Unavailable at the timeout, or if the client has never reached a server. Raises InvalidRequest
    if a key without a lease is in the way.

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
        """Return a request for the two newest keys in the queue, up to a revision. It is not
        keys-only, because their leases are needed."""
        return pb.RangeRequest(
            key=self._queue_range[0],
            range_end=self._queue_range[1],
            max_create_revision=last_revision,
            sort_order=pb.RangeRequest.DESCEND,
            sort_target=pb.RangeRequest.CREATE,
            limit=2,
        )

    async def _join_queue(self) -> tuple[Lock, Entry | None]:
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
        return lock, self._view.to_entry(read.kvs[1]) if len(read.kvs) > 1 else None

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
                    self._check_before_waiting(predecessor, deadline)
                    # Each client watches only the key before its own, as in etcd's client. If all
                    # of them watched the holder's key, its deletion would wake them all for a
                    # single lock.
                    raw_key = self._view.namespace.to_server_key(predecessor.key)
                    await self._wait_for_deletion(raw_key, deadline)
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

    def _check_before_waiting(self, predecessor: Entry, deadline: float | None) -> None:
        """Raise InvalidRequest if the wait would never end, and WaitTimeout if the time is up."""
        check_has_lease(predecessor, self._name)
        is_late = deadline is not None and monotonic() >= deadline
        if is_contender(predecessor, self._name):
            if is_late:
                raise WaitTimeout(f"another client holds {self._name!r}")
        elif is_late:
            raise WaitTimeout(f"the key {predecessor.key!r} blocks {self._name!r}")
        else:
            warn_about_foreign_key(predecessor, self._name)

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

    async def _find_predecessor(self, lock: Lock) -> Entry | None:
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
        return self._view.to_entry(response.kvs[1]) if len(response.kvs) > 1 else None

    async def _wait_for_deletion(self, key: bytes, deadline: float | None) -> None:
        """Wait until the key may have been deleted or detached from its lease since the last check,
        or until the time is up."""
        stream = WatchStream(
            self._transport, self._view, (key, b""), after=self._revision, timeline=self._timeline
        )
        try:
            while True:
                for change, _ in await stream.read(deadline):
                    if change is not PROGRESS_MARKER and not (change.entry and change.entry.lease):
                        return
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


def get_host_and_pid() -> str:
    """Return the name of this host and process, to show who holds a lock."""
    return f"{socket.gethostname()} {os.getpid()}"
