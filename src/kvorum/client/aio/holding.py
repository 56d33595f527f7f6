"""Leases that are renewed automatically, and the locks and elections that depend on them.

The keys are the same as etcdctl's. Each participant writes a key below the queue's name, named
after its lease. The participant with the oldest key has the lock, or leads.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from contextlib import suppress
from time import monotonic
from typing import Final, TypeVar

from kvorum.client.aio.changes import Changes
from kvorum.client.aio.keeping import FAREWELL, Thing, current_task_or_thread
from kvorum.client.aio.lasting import ended, lasting, log, outlast
from kvorum.client.aio.transport import Transport
from kvorum.client.arguments import seconds, whole
from kvorum.client.data import Data
from kvorum.client.errors import Busy, Compacted, Error, Lost, OutcomeUnknown, Refused, Unavailable
from kvorum.client.lease import Lease, Lock, now
from kvorum.client.methods import GRANT, KEEP_ALIVE, RANGE, REVOKE, SAFE_TXN
from kvorum.client.outages import Outage
from kvorum.client.plans.changes import PROGRESS
from kvorum.client.plans.keys import View
from kvorum.client.plans.transactions import commit
from kvorum.client.session import Late
from kvorum.client.steps import Get, Key, Put
from kvorum.common.pb import etcdserverpb as pb

T = TypeVar("T")

_PARTS: Final = 3
"""A lease is renewed after a third of its lifetime, as in etcd's client."""
_RETRY: Final = 0.5
"""Seconds before a failed request is retried."""
_LOCKS: Final[dict[tuple[object, bytes], Lock]] = {}
"""The locks held in this process, by owner (a task or thread) and queue."""


class Leased(Thing[T]):
    """Something that depends on a lease. The lease is renewed until it is released or lost."""

    def __init__(self, transport: Transport, view: View, ttl: int) -> None:
        self.lease = Lease(0, whole("ttl", ttl, 1), 0.0)
        self._transport = transport
        self._view = view
        self._ttl = ttl
        self._until = 0.0
        self._tasks: list[asyncio.Task[None]] = []

    def __str__(self) -> str:
        return f"lease {self.lease.id:x}"

    async def grant(self) -> Lease:
        """Create a new lease. The client chooses the lease's ID, so that it can revoke the lease
        even if the response is lost."""
        # Never 0, because etcd would then choose the ID itself.
        self.lease = Lease(1 + secrets.randbits(62), self._ttl, 0.0)
        self._until = now() + self._ttl
        # The server starts counting when the request arrives. The client counts from here, so the
        # lease expires on this side first, and no client believes that it holds a lock which
        # another one can get.
        begun = now()
        request = pb.LeaseGrantRequest(ID=self.lease.id, TTL=self._ttl)
        try:
            answer = await self._transport.run(self._view.ask(GRANT, request))
        except Unavailable:
            self._until = 0.0  # no server can be reached to revoke it, either
            raise
        except Refused as error:
            if error.message != "etcdserver: lease already exists":
                raise
            # An earlier attempt created it, with at least this lifetime.
        else:
            self.lease.ttl = answer.TTL
        self._until = begun + self.lease.ttl
        self.lease.renewed(self._until)
        self.is_lost = False
        self._tasks = [lasting(self._renew())]
        return self.lease

    async def close(self) -> None:
        """Revoke the lease, which deletes the keys attached to it."""
        # A program that was frozen may get here before `_renew` notices that the time is up.
        if now() >= self._until and not all(task.done() for task in self._tasks):
            self.lose("it could not be renewed in time")
        # Stop the tasks first. They would mistake what follows for a loss.
        await ended(self._tasks)
        self.lease.end()
        if now() >= self._until:
            return  # it has expired, or was never requested
        request = pb.LeaseRevokeRequest(ID=self.lease.id)
        with suppress(Lost):
            await self._transport.run(self._view.session.ask(REVOKE, request, FAREWELL))
        self._until = 0.0

    def lose(self, why: str) -> None:
        """Note that the lease or its key was lost, and report it once."""
        if self.is_lost:
            return
        log.warning("%s was lost: %s", self, why)
        self.is_lost = True
        self.lease.end()
        for task in self._tasks:
            # A task that notices the loss calls this method itself, and ends afterwards.
            if task is not asyncio.current_task():
                task.cancel()
        if self.on_lost is not None:
            self.on_lost()

    async def _renew(self) -> None:
        request = pb.LeaseKeepAliveRequest(ID=self.lease.id)
        wait = self.lease.ttl / _PARTS
        while True:
            await asyncio.sleep(min(wait, max(self._until - now(), 0)))
            begun = now()
            left = self._until - begun
            if left <= 0:
                self.lose("it could not be renewed in time")
                return
            if begun > self.lease._next_heartbeat:
                self.lose("the program has missed a heartbeat")
                return
            try:
                answer = await self._transport.run(
                    self._view.session.ask(KEEP_ALIVE, request, min(left, self._view.timeout))
                )
            except (Unavailable, OutcomeUnknown):
                wait = _RETRY
                continue
            except Exception as error:
                self.lose(str(error))
                return
            # This is etcd's response for a lease that does not exist: no error, but no lifetime
            # either.
            if answer.TTL <= 0:
                self._until = 0.0
                self.lose("it expired or was revoked")
                return
            self._until = begun + answer.TTL
            self.lease.renewed(self._until)
            wait = answer.TTL / _PARTS


class Holding(Leased[Lease]):
    """A lease without a lock."""

    async def take(self) -> Lease:
        return await self.grant()


class Place(Leased[Lock]):
    """A place in the queue for a lock or an election, and then the lock itself. Raises Busy if it
    is not first in the queue within ``timeout`` seconds; 0 checks once. Raises Unavailable if no
    server responds to the first request, or when that time is up."""

    def __init__(
        self,
        transport: Transport,
        view: View,
        name: Data,
        value: Data,
        *,
        ttl: int,
        timeout: float | None = None,
    ) -> None:
        # The value tells others who holds the lock. It is text, even if the client is typed.
        super().__init__(transport, view.changed(model=bytes), ttl)
        self._name = name
        self._queue = view.space.queue(name)
        self._value = self._view.raw(value)
        self._timeout = None if timeout is None else seconds("timeout", timeout)
        self._claim = current_task_or_thread(), self._queue[0]

    async def take(self) -> Lock:
        until = None if self._timeout is None else monotonic() + self._timeout
        unhurried, self._view = self._view, self._view.changed(until=until)
        await self.grant()
        while (lock := await self._wait(until)) is None:
            # The lease was lost while waiting: start again at the end of the queue.
            await outlast(self.grant, self._outage())
        self._view = unhurried
        self._tasks.append(lasting(self._guard(lock)))
        _LOCKS[self._claim] = lock
        return lock

    def _outage(self) -> Outage:
        return Outage(f"the lock {self._name!r}", self._view.until)

    async def close(self) -> None:
        if _LOCKS.get(self._claim) is self.lease:
            del _LOCKS[self._claim]
        await super().close()

    async def _join(self) -> Lock:
        """Write the key, unless an earlier attempt has already done so. No other client creates a
        key with this name."""
        raw = self._queue[0] + b"%x" % self.lease.id
        key = Key(self._view.space.name(raw))
        put = Put(key, self._value, lease=self.lease.id)
        joining = commit(self._view, (put,), key.missing, Get(key), method=SAFE_TXN)
        made = await self._transport.run(joining)
        token = made.revision if made else made.found[key].create_revision
        lock = self.lease = Lock(self.lease, key=key, raw_key=raw, token=token)
        return lock

    async def _wait(self, until: float | None) -> Lock | None:
        """Join the queue, and wait until there is no older key. Return None if the lease is lost
        before that."""
        lock = None
        try:
            # This has no time limit until the lease is lost. The limit is then set to now, which
            # interrupts whatever the code below is waiting for.
            async with asyncio.timeout(None) as lost:
                self.on_lost = lambda: lost.reschedule(0)
                lock = await outlast(self._join, self._outage())
                while (before := await self._before(lock)) is not None:
                    if until is not None and monotonic() >= until:
                        raise Busy(f"another client holds {self._name!r}")
                    await outlast(self._refuse_itself, self._outage())
                    # Each client watches only the key before its own, as in etcd's client. If all
                    # of them watched the holder's key, its deletion would wake them all for a
                    # single lock.
                    await self._gone(before, until)
        except TimeoutError:
            if not self.is_lost:
                raise
        except Lost as error:
            self.on_lost = None
            self.lose(str(error))
        finally:
            self.on_lost = None
        return None if self.is_lost else lock

    async def _refuse_itself(self) -> None:
        """Raise RuntimeError if the caller already holds this lock and would wait for itself
        forever. The lock with this name may belong to another cluster, so this checks whether its
        key exists here."""
        own = _LOCKS.get(self._claim)
        if self._timeout is None and own is not None and own.held:
            request = pb.RangeRequest(key=own.raw_key, count_only=True)
            if (await self._transport.run(self._view.ask(RANGE, request))).count:
                raise RuntimeError(
                    f"{self._name!r} is already held here, so this would wait for itself forever"
                )

    async def _before(self, lock: Lock) -> bytes | None:
        """Return the key just before this one in the queue. If this one was deleted, the lock is
        lost."""

        async def look() -> pb.RangeResponse:
            newest = pb.RangeRequest(
                key=self._queue[0],
                range_end=self._queue[1],
                max_create_revision=lock.token,
                sort_order=pb.RangeRequest.DESCEND,
                sort_target=pb.RangeRequest.CREATE,
                limit=2,
                keys_only=True,
            )
            return await self._transport.run(self._view.ask(RANGE, newest))

        answer = await outlast(look, self._outage())
        self._revision = answer.header.revision
        if not answer.kvs or answer.kvs[0].create_revision != lock.token:
            self.lose("its key was deleted")
            return None
        return answer.kvs[1].key if len(answer.kvs) > 1 else None

    async def _gone(self, key: bytes, until: float | None) -> None:
        """Wait until the key may have been deleted since the last check, or until the time is
        up."""
        changes = Changes(self._transport, self._view, (key, b""), after=self._revision)
        is_there = True
        try:
            while is_there:
                batch = await changes.read(until)
                is_there = all(change is PROGRESS or change.entry for change, _ in batch)
        except (Compacted, Late):
            pass
        finally:
            changes.stop()

    async def _guard(self, lock: Lock) -> None:
        """Notice if somebody deletes the key to break the lock."""
        try:
            while not self.is_lost:
                await self._gone(lock.raw_key, None)
                await self._before(lock)
        except Error as error:
            log.warning("lease %x: its key is no longer watched: %s", lock.id, error)


class Announcing(Thing["Announcing"]):
    """A key that exists as long as this is held, even if its lease expires or somebody else
    overwrites or deletes it. The exception is another client that announces the same key: its value
    is left alone."""

    def __init__(
        self, transport: Transport, view: View, key: Data, value: object, *, ttl: int
    ) -> None:
        self._transport = transport
        self._view = view
        self._put = pb.PutRequest(key=view.space.key(key), value=view.raw(value))
        self._holding = Holding(transport, view, ttl)
        self._revision = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._doubtful = asyncio.Event()
        """Set when the key may be missing or have the wrong value."""

    def __str__(self) -> str:
        return f"the announcement of {self._view.space.name(self._put.key)!r}"

    async def update(self, value: object) -> None:
        self._put.value = self._view.raw(value)
        try:
            await self._write()
        except BaseException:
            self._doubtful.set()
            raise

    async def take(self) -> Announcing:
        await self._holding.take()
        await self._write()
        self._holding.on_lost = self._doubtful.set
        self._tasks = [lasting(self._stay()), lasting(self._watch())]
        self._view.session.announced.add(self._put.key)
        return self

    async def close(self) -> None:
        self._view.session.announced.discard(self._put.key)
        # Before the lease is revoked, because these tasks would write the key again.
        await ended(self._tasks)
        await self._holding.close()

    async def _write(self) -> None:
        self._put.lease = self._holding.lease.id
        request = pb.TxnRequest(success=[pb.RequestOp(request_put=self._put)])
        answer = await self._transport.run(self._view.ask(SAFE_TXN, request))
        self._revision = answer.header.revision

    async def _stay(self) -> None:
        """Write the key again whenever necessary."""
        while True:
            await self._doubtful.wait()
            self._doubtful.clear()
            try:
                if self._holding.is_lost:
                    await self._holding.take()
                await self._write()
            except Error as error:
                log.warning("%s failed and will be retried: %s", self, error)
                if isinstance(error, Lost):
                    self._holding.lose(str(error))
                self._doubtful.set()
                await asyncio.sleep(_RETRY)

    async def _watch(self) -> None:
        """Notice if the key is deleted, or written without a lease, which would make it
        permanent."""
        while True:
            changes = Changes(
                self._transport, self._view, (self._put.key, b""), after=self._revision
            )
            try:
                while True:
                    for change, reached in await changes.read():
                        is_kept = change is PROGRESS or (change.entry and change.entry.lease)
                        # Changes before the client's latest write were already corrected by it.
                        if not is_kept and reached > self._revision:
                            self._doubtful.set()
            except Compacted:
                self._doubtful.set()
            except Error as error:
                log.warning("%s is no longer watched: %s", self, error)
                return
            finally:
                changes.stop()


def whoami() -> str:
    """Return the name of this host and process, to show who holds a lock."""
    return f"{socket.gethostname()} {os.getpid()}"
