"""Locks and elections.

The keys are the same as etcdctl's. Each participant writes a key below the queue's name, named
after its lease. The participant with the oldest key has the lock, or leads.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final, NamedTuple, TypeAlias, TypeVar

from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.mvccpb import KeyValue
from kvorum.client.aio.lease_resource import LeaseBackedResource
from kvorum.client.aio.resource_lifecycle import (
    current_task_or_thread,
)
from kvorum.client.aio.retry_tasks import (
    log,
    run_plan_with_retries,
)
from kvorum.client.aio.transport import Transport
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import (
    Compacted,
    Error,
    LeaseLost,
    OutcomeUnknown,
    Unavailable,
    WaitTimeout,
    convert_error,
)
from kvorum.client.lease import Lock
from kvorum.client.lock_keys import (
    belongs_to_other_name,
    check_has_lease,
    is_contender,
    warn_about_foreign_key,
)
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import PROGRESS_MARKER
from kvorum.client.plan import DeadlineExceeded, Plan
from kvorum.client.results import Entry, StrOrBytes
from kvorum.client.rpc_methods import LEASE_REVOKE, RANGE, RETRYABLE_TXN
from kvorum.client.txn_ops import Key
from kvorum.client.validation import check_seconds

T = TypeVar("T")

_DEADLOCK_WARNING_SECONDS: Final = 1.0
"""How long a caller waits for a lock that it seems to hold itself, before that is logged."""
_WATCH_DELAY_SECONDS: Final = 0.05
"""How long a lock is held before its key is watched. The watch then catches up."""
_TAIL_KEYS: Final = 16
"""How many of the newest keys a lock reads when it joins the queue, and the factor by which it
reads more as long as all of them belong to other names."""
_HELD_LOCKS: Final[dict[tuple[object, bytes], LockResource]] = {}
"""The locks that have yet to be released, by the task or thread that acquired them, and their
queue."""

LocalQueues: TypeAlias = dict[int, "deque[LockResource]"]
"""By process ID, those who use the same lock object, in order."""


class LockSpec(NamedTuple):
    """A lock or an election, and how to take part in it."""

    view: SessionWithOptions
    name: StrOrBytes
    value: StrOrBytes
    ttl: int
    timeout: float | None = None


class _Position(NamedTuple):
    lock: Lock
    is_known: bool
    """False if the predecessor has yet to be found."""
    predecessor: Entry | None


def list_contenders(spec: LockSpec) -> Plan[list[str]]:
    """Return the values in the queue, starting with the oldest. Raises InvalidRequest if a key
    there has no lease."""
    view, name = spec.view, spec.name
    key, end = view.namespace.lock_queue_range(name)
    response = yield from view.read_range(pb.RangeRequest(key=key, range_end=end))
    queue = [one for one in view.to_entries(response.kvs) if not belongs_to_other_name(one, name)]
    queue.sort(key=lambda entry: entry.create_revision)
    for entry in queue:
        check_has_lease(entry, name)
    return [entry.raw.decode(errors="replace") for entry in queue]


class LockResource(LeaseBackedResource[Lock]):
    """A position in the queue for a lock or an election, and then the lock itself. Raises
    WaitTimeout if it does not reach the front within ``timeout`` seconds; 0 checks once. Raises
    Unavailable at the timeout, or if the client has never reached a server. Raises InvalidRequest
    if a key without a lease is in the way.

    Resources with the same ``local_queues`` take turns: each joins the server's queue only after
    the previous one is closed.
    """

    def __init__(
        self,
        transport: Transport,
        spec: LockSpec,
        local_queues: LocalQueues | None = None,
    ) -> None:
        view, name, value, ttl, timeout = spec
        # The value tells others who holds the lock. It is text, even if the client is typed.
        super().__init__(transport, view.replace(model=bytes), ttl)
        self._name = name
        self._description = f"the lock {name!r}"
        self._queue_range = view.namespace.lock_queue_range(name)
        self._value = self._view.encode_value(value)
        self._timeout = None if timeout is None else check_seconds("timeout", timeout)
        self._registry_key = current_task_or_thread(), self._queue_range[0]
        self._local_queues = local_queues
        self._local_queue: deque[LockResource] | None = None
        """The one in which this stands."""
        self._wake: Callable[[], object] | None = None
        # Until the lock is acquired.
        self._view.deadline = None if self._timeout is None else monotonic() + self._timeout
        self._has_tried = False
        self._position: _Position | None = None
        """What `_try_to_join` got from `_join_queue`."""
        self._tail_limit = 2

    def try_acquire(self) -> Plan[Lock | None]:
        if not self._is_local_turn():
            return None
        yield from self._try_to_join()
        if self._position is None:
            return None
        lock, is_known, predecessor = self._position
        # After a slow response, the lease cannot wait for `maintain`.
        if predecessor or not is_known or self._get_renewal_delay() <= 0:
            return None
        self._mark_acquired()
        return lock

    def _try_to_join(self) -> Plan[None]:
        """Make the first attempt, which takes one round trip if the lease's lifetime allows it."""
        if self._has_tried or not self._view.session.expects_server:
            return
        self._has_tried = True
        try:
            yield from self._create_lease(may_defer=True)
            self._position = yield from self._join_queue()
        except (Unavailable, OutcomeUnknown) as error:
            if self._is_late():
                raise convert_error(error, Unavailable) from None
        except LeaseLost:
            self._deactivate()

    def _mark_acquired(self) -> None:
        self._view.deadline = None
        _HELD_LOCKS[self._registry_key] = self

    def maintain(self) -> None:
        assert isinstance(self.lease, Lock)
        super().maintain()
        self._start_later(0, partial(self._watch_lock_key, self.lease))

    def try_release(self) -> Plan[bool]:
        if self._has_expired():
            return False
        try:
            return (yield from super().try_release())
        finally:
            self._leave_local_queue()

    async def acquire(self, *, wait_for_first_server: bool = False) -> Lock:
        warning = self._schedule_deadlock_warning()
        try:
            await self._wait_for_local_turn()
            await self._transport.run(self._try_to_join())
            lock = await self._acquire_on_server(wait_for_first_server)
        finally:
            if warning is not None:
                warning.cancel()
        self._start_later(_WATCH_DELAY_SECONDS, partial(self._watch_lock_key, lock))
        self._mark_acquired()
        return lock

    def _is_local_turn(self) -> bool:
        """Join the local queue if that has not happened, and return whether this is its first."""
        if self._local_queues is None:
            return True
        if self._local_queue is None:
            self._local_queue = self._local_queues.setdefault(os.getpid(), deque())
            self._local_queue.append(self)
        return self._local_queue[0] is self

    async def _wait_for_local_turn(self) -> None:
        changed = asyncio.Event()
        self._wake = partial(asyncio.get_running_loop().call_soon_threadsafe, changed.set)
        try:
            async with asyncio.timeout(self._timeout):
                while not self._is_local_turn():
                    await changed.wait()
                    changed.clear()
        except TimeoutError:
            raise WaitTimeout(f"this lock object for {self._name!r} is still in use") from None
        finally:
            self._wake = None

    def _leave_local_queue(self) -> None:
        """Can be repeated after an interrupt."""
        if _HELD_LOCKS.get(self._registry_key) is self:
            _HELD_LOCKS.pop(self._registry_key, None)
        if (queue := self._local_queue) is None:
            return
        with suppress(ValueError):
            queue.remove(self)
        with suppress(IndexError, RuntimeError):  # nobody waits, or the loop is closed
            if wake := queue[0]._wake:
                wake()
        self._local_queue = None

    async def _acquire_on_server(self, wait_for_first_server: bool) -> Lock:
        if self._is_active and self._may_exist and not self._has_expired():
            self._start_renewing()
        else:
            await self._replace_lease(expects_server=wait_for_first_server)
        while (lock := await self._wait_for_lock()) is None:
            if self._is_late():
                raise Unavailable(f"the lease for {self._description} was lost while waiting")
            await self._replace_lease(expects_server=True)
        return lock

    async def _replace_lease(self, *, expects_server: bool) -> None:
        """Start again at the end of the queue. After an outage or a restore, the store may still
        have the earlier key, which would keep everybody waiting."""
        earlier = pb.LeaseRevokeRequest(ID=self.lease.id) if self._may_exist else None
        self._position = None
        await self._wait_for_lease(self._description, expects_server=expects_server)
        if earlier is not None:
            with suppress(Error):  # it is gone, or is left to expire
                await self._transport.run(self._view.call(LEASE_REVOKE, earlier))

    async def _call_patiently(self, make_plan: Callable[[], Plan[T]]) -> T:
        deadline = self._view.deadline
        return await run_plan_with_retries(self._transport, make_plan, self._description, deadline)

    async def close(self) -> None:
        try:
            await super().close()
        finally:
            self._leave_local_queue()

    def _build_tail_request(self, limit: int, last_revision: int = 0) -> pb.RangeRequest:
        """Return a request for the newest keys in the queue, up to a revision. It is not
        keys-only, because their leases are needed."""
        return pb.RangeRequest(
            key=self._queue_range[0],
            range_end=self._queue_range[1],
            max_create_revision=last_revision,
            sort_order=pb.RangeRequest.DESCEND,
            sort_target=pb.RangeRequest.CREATE,
            limit=limit,
        )

    def _join_queue(self) -> Plan[_Position]:
        """Write the key, unless an earlier attempt has already done so. No other client creates a
        key with this name."""
        raw_key = self._queue_range[0] + b"%x" % self.lease.id
        request = pb.TxnRequest()
        request.compare.add(key=raw_key, target=pb.Compare.CREATE, create_revision=0)
        put = request.success.add().request_put
        put.key, put.value, put.lease = raw_key, self._value, self.lease.id
        request.success.add().request_range.CopyFrom(self._build_tail_request(_TAIL_KEYS))
        request.failure.add().request_range.key = raw_key
        self._timeline = self._view.session.timeline
        response = yield from self._call_with_grant(
            partial(self._view.call, RETRYABLE_TXN, request)
        )
        self._revision, read = response.header.revision, response.responses[-1].response_range
        token = self._revision if response.succeeded else read.kvs[0].create_revision
        key = Key(self._view.namespace.to_client_key(raw_key))
        self.lease = Lock(self.lease, key=key, raw_key=raw_key, token=token)
        predecessor = self._select_predecessor(read.kvs)
        is_known = response.succeeded and bool(predecessor or len(read.kvs) < _TAIL_KEYS)
        return _Position(self.lease, is_known, predecessor)

    def _select_predecessor(self, tail: Sequence[KeyValue]) -> Entry | None:
        """``tail`` starts with the lock's own key."""
        for pair in tail[1:]:
            if not belongs_to_other_name(entry := self._view.to_entry(pair), self._name):
                return entry
        return None

    async def _wait_for_lock(self) -> Lock | None:
        """Join the queue, and wait until there is no older key. Return None if the lease is lost
        before that."""
        lock = None
        try:
            # This has no time limit until the lease is lost. The limit is then set to now, which
            # interrupts whatever the code below is waiting for.
            async with asyncio.timeout(None) as loss_timeout:
                self.on_lost = lambda: loss_timeout.reschedule(0)
                position, self._position = self._position, None
                if position is None:
                    position = await self._call_patiently(self._join_queue)
                lock, is_known, predecessor = position
                if not is_known:
                    predecessor = await self._find_predecessor(lock)
                while predecessor:
                    self._check_before_waiting(predecessor)
                    # Each client watches only the key before its own, as in etcd's client. If all
                    # of them watched the holder's key, its deletion would wake them all for a
                    # single lock.
                    raw_key = self._view.namespace.to_server_key(predecessor.key)
                    await self._wait_for_deletion(raw_key)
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

    def _check_before_waiting(self, predecessor: Entry) -> None:
        """Raise InvalidRequest if the wait would never end, and WaitTimeout if the time is up."""
        check_has_lease(predecessor, self._name)
        is_late = self._is_late()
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
            is_same_object = earlier._local_queues is self._local_queues
            if earlier.lease.held or (is_same_object and earlier._local_queue is not None):
                log.warning(
                    "waiting for the lock %r, which the same thread or task has acquired: unless"
                    " another one releases it, this waits forever, even if the lock was lost",
                    self._name,
                )

        return asyncio.get_running_loop().call_later(_DEADLOCK_WARNING_SECONDS, warn)

    async def _find_predecessor(self, lock: Lock) -> Entry | None:
        """Return the key that precedes the lock's key in the queue. Mark the lock as lost if its
        key was deleted."""
        while True:
            request = self._build_tail_request(self._tail_limit, lock.token)
            self._timeline = self._view.session.timeline
            response = await self._call_patiently(partial(self._view.call, RANGE, request))
            self._revision, tail = response.header.revision, response.kvs
            # After a restore, another key may have the same revision.
            if not tail or (tail[0].key, tail[0].create_revision) != (lock.raw_key, lock.token):
                self.mark_lost("its key was deleted")
                return None
            if (predecessor := self._select_predecessor(tail)) or len(tail) < self._tail_limit:
                return predecessor
            self._tail_limit *= _TAIL_KEYS

    async def _wait_for_deletion(self, key: bytes) -> None:
        """Wait until the key may have been deleted or detached from its lease since the last check,
        or until the time is up."""
        stream = WatchStream(
            self._transport,
            self._view,
            (key, b""),
            after=self._revision,
            timeline=self._timeline,
            reports_reconnects=True,
        )
        try:
            while changes := await stream.read(self._view.deadline):
                for change, _ in changes:
                    if change is not PROGRESS_MARKER and not (change.entry and change.entry.lease):
                        return
        except (Compacted, DeadlineExceeded):
            pass
        finally:
            stream.cancel_call()

    async def _watch_lock_key(self, lock: Lock) -> None:
        """Detect when another client deletes the key to break the lock, or a restore brings back an
        earlier holder."""
        try:
            while not self.is_lost:
                await self._wait_for_deletion(lock.raw_key)
                earlier = await self._find_predecessor(lock)
                if earlier and is_contender(earlier, self._name):
                    self.mark_lost("the store was restored to a time when another client held it")
        except Error as error:
            log.warning("lease %x: its key is no longer watched: %s", lock.id, error)
