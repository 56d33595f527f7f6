"""Queues of keys, which implement locks and elections in the same way as etcd's clients.

To join the queue ``<name>``, a client creates the key ``<name>/<lease in hex>``, which is deleted
when the lease expires. The owner of the oldest key below ``<name>/`` has its turn. Each of the
others waits until the key before its own is deleted. So clients of this member, clients of other
members, and clients that write such keys themselves share one queue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple, Self

from kvorum.common.errors import Code, EtcdError, OutOfTime
from kvorum.common.h2.server import Call
from kvorum.common.h2.server.budget import SMALL
from kvorum.common.keyranges import end_of
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Principal
from kvorum.member.api.rpc.kv import KVService
from kvorum.member.api.rpc.unary import answer_while_wanted
from kvorum.member.server.consensus.awaited import Awaited
from kvorum.member.server.consensus.proposer import Ignored, fail
from kvorum.member.server.kv.operations import take_apart
from kvorum.member.server.kv.quota import txn_cost
from kvorum.member.server.server import Server

LEASE_SECONDS: Final = 60
"""The TTL, in seconds, of the lease that is granted if a client does not specify one. As in etcd,
the member does not renew it: unless the client does, its key is deleted after this time."""

_POSITIVE: Final = (1 << 63) - 1


class Place(NamedTuple):
    """A key in a queue. ``revision`` is its creation revision. ``is_outdated`` means that the key
    already existed, with another value."""

    prefix: bytes
    key: bytes
    lease: int
    revision: int
    header: pb.ResponseHeader
    is_outdated: bool = False
    is_first: bool = False


class Queues:
    """Operations on keys that locks and elections perform for a call."""

    def __init__(self, server: Server, kv: KVService) -> None:
        self._server = server
        self._kv = kv

    async def enter(self, call: Call, name: bytes, lease: int, value: bytes = b"") -> Place:
        """Join the end of the queue. If the lease already has a place, that one is returned.

        If the call ends in the meantime, the new place is given up again.
        """
        lease = lease or await self._grant(call)
        prefix = name + b"/"
        key = prefix + b"%x" % lease
        first = pb.RequestOp(request_range=oldest(prefix, keys_only=True))
        request = pb.TxnRequest(
            compare=[made_at(key, 0)],
            success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))],
            failure=[pb.RequestOp(request_range=pb.RangeRequest(key=key))],
        )
        # As in etcd's client, so that acquiring a free lock takes only one request.
        request.success.append(first)
        request.failure.append(first)
        try:
            self._kv.check_lease(lease, key)
        except EtcdError:
            # Only a caller with permission may learn that the lease is full.
            self._server.users.callers.check_permission("txn", take_apart(request), call)
            raise

        def undo(message: bytes) -> None:
            if pb.TxnResponse.FromString(message).succeeded:
                self.leave(call, key)

        answer = await self.commit(call, request, undo=undo)
        mine, others = answer.responses
        revision, is_outdated = answer.header.revision, False
        if not answer.succeeded:
            (found,) = mine.response_range.kvs
            revision, is_outdated = found.create_revision, found.value != value
        kvs = others.response_range.kvs
        is_first = not kvs or kvs[0].create_revision == revision
        # A copy, because a part of a message keeps all of it in memory.
        header = pb.ResponseHeader.FromString(answer.header.SerializeToString())
        return Place(prefix, key, lease, revision, header, is_outdated, is_first)

    async def until_first(self, call: Call, place: Place) -> pb.ResponseHeader | None:
        """Wait until the place is the first. Return None if its key was deleted, for example
        because its lease expired. If the call ends in the meantime, the place is given up."""
        try:
            header = place.header if place.is_first else await self._until_first(call, place)
            if call.is_disconnected:
                raise asyncio.CancelledError  # as it would be in a later turn
            return header
        except BaseException:
            self.leave(call, place.key)
            raise

    async def _until_first(self, call: Call, place: Place) -> pb.ResponseHeader | None:
        while True:
            # The order matters. A deleted key before this one never comes back, but this key itself
            # may be deleted between the two reads.
            before = await self.read(call, _newest_before(place))
            own = await self.read(call, pb.RangeRequest(key=place.key, keys_only=True))
            if not own.kvs or own.kvs[0].create_revision != place.revision:
                return None
            if not before.kvs:
                return own.header
            with AwaitedChanges(self._server, call) as changes:
                for key in (place.key, before.kvs[0].key):
                    # Start at the first revision after the read, so that no deletion is missed in
                    # between.
                    changes.watch(key, before.header.revision + 1, only_deletes=True)
                await changes.next()

    def leave(self, call: Call, key: bytes) -> None:
        """Delete a key, even if the call has ended."""
        request = pb.DeleteRangeRequest(key=key)
        # If this fails, the key is deleted when its lease expires.
        caller = Ignored(self._principal(call))
        self._server.consensus.proposer.propose("delete_range", request, caller)

    # Requests

    async def commit(
        self, call: Call, request: pb.TxnRequest, *, undo: Callable[[bytes], None] | None = None
    ) -> pb.TxnResponse:
        """Run a transaction with the caller's permissions. ``undo`` is called with the response if
        nothing waits for it any more."""
        steps = take_apart(request)
        answer = _Answer(self._principal(call), undo, peer=call.peer)
        if self._server.upkeep.no_space.lets_in(answer, txn_cost(steps)):
            self._server.consensus.proposer.propose("txn", steps, answer)
        try:
            message = await answer
        except asyncio.CancelledError:
            answer.take_back()
            raise
        return pb.TxnResponse.FromString(message)

    async def read(self, call: Call, request: pb.RangeRequest) -> pb.RangeResponse:
        """Read a range with a linearizable read and the caller's permissions."""
        answer = _Answer(call.principal, peer=call.peer)
        # It runs among the other reads, which have a limited time in each turn of the event loop.
        self._server.consensus.reads.read(partial(self._read_now, call), request, answer)
        return pb.RangeResponse.FromString(await answer)

    def _read_now(self, call: Call, request: pb.RangeRequest, answer: _Answer) -> None:
        if answer.done:
            return
        try:
            if self._server.state.auth.enabled:
                self._server.users.callers.check_read("range", request, call)
        except EtcdError as error:
            fail(answer, error)
        else:
            # The waiting time is not part of this method's metrics, so it is 0.0 here.
            self._kv.answer_range(request, answer, 0.0)

    def _principal(self, call: Call) -> Principal:
        """Return the caller's current identity, because users may have changed since the call
        started."""
        server = self._server
        return server.users.callers.find(call) if server.state.auth.enabled else call.principal

    async def _grant(self, call: Call) -> int:
        proposer = self._server.consensus.proposer
        request = pb.LeaseGrantRequest(ID=(proposer.ids.next() & _POSITIVE) or 1, TTL=LEASE_SECONDS)
        answer = _Answer(self._principal(call))
        proposer.propose("lease_grant", request, answer)
        await answer
        return request.ID


class BrokenOff(Exception):
    """Raised when a watch has failed, and with it the call that waits for its changes."""


class AwaitedChanges:
    """Watches keys for a call, and lets a coroutine wait for their changes. These arrive only while
    the call could send them on. Otherwise, they are read from the history later."""

    def __init__(self, server: Server, call: Call) -> None:
        self._call = call
        self._arrived = asyncio.Event()
        self._messages: deque[bytes] = deque()
        self._size = 0
        self._retained = 0
        self._broken_off = False
        self._stream = server.state.hub.stream(self)
        call.on_writable = self._stream.on_writable

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stream.close()
        self._messages.clear()
        self._call.on_writable = None
        self._call.release(self._retained)

    def watch(
        self, key: bytes, start: int, *, end: bytes = b"", only_deletes: bool = False
    ) -> None:
        """Start watching, including the changes of revision ``start``. Raises
        errors.MemoryBudgetExhausted."""
        filters = [pb.WatchCreateRequest.NOPUT] if only_deletes else []
        self._stream.create(
            pb.WatchCreateRequest(key=key, range_end=end, start_revision=start, filters=filters)
        )

    async def next(self) -> pb.WatchResponse:
        """Return the next changes, or a response with ``canceled`` if the history was compacted."""
        while True:
            while not self._messages:
                if self._broken_off:
                    raise BrokenOff
                self._arrived.clear()
                await self._arrived.wait()
            response = pb.WatchResponse.FromString(self._messages.popleft())
            # The hub pauses when too many messages wait here. Let it continue.
            if not self._messages:
                self._size = 0
                self._stream.on_writable()
            # Other responses only confirm that a watch was created.
            if response.events or response.canceled:
                return response

    # The methods of a sink, called by the hub

    def send(self, message: bytes) -> None:
        self._messages.append(message)
        self._size += len(message)
        self._arrived.set()

    def writable(self, size: int) -> bool:
        return self._size < SMALL and self._call.writable(size)

    def retain(self, size: int) -> str | None:
        self._call.retain(size)
        self._retained += size
        return None

    def release(self, size: int) -> None:
        """Do nothing, because watches are never canceled one by one."""

    def break_off(self) -> None:
        self._broken_off = True
        self._arrived.set()


class _Answer(Awaited):
    """The response to a request on behalf of a client, whose address is ``peer``. ``undo`` is
    called with it if nothing waits for it any more."""

    def __init__(
        self, principal: Principal, undo: Callable[[bytes], None] | None = None, *, peer: str = ""
    ) -> None:
        super().__init__(principal)
        self.peer = peer
        self._undo = undo
        self._message: bytes | None = None

    @property
    def done(self) -> bool:
        """Whether nothing waits for the response any more, so that a read can be skipped."""
        return self.abandoned

    def reply(self, message: bytes) -> None:
        if self.abandoned and self._undo is not None:
            self._undo(message)
        self._message = message
        super().reply(message)

    def take_back(self) -> None:
        """Called when the waiting coroutine was cancelled. Undo the request if it had just
        completed."""
        if self._message is not None and not self.abandoned and self._undo is not None:
            self._undo(self._message)


def carry_out(server: Server, call: Call, work: Callable[[], Awaitable[None]]) -> None:
    """Respond to a call with a coroutine, which is cancelled when the call ends. etcd's Lock and
    Election services are clients of its other services, and pass on only the message of most
    errors. So these errors get the code UNKNOWN."""

    async def run() -> None:
        try:
            await work()
        except EtcdError as error:
            is_known = isinstance(error, OutOfTime)
            call.fail(error.code if is_known else Code.UNKNOWN, error.message)

    answer_while_wanted(server.tasks, call, run())


def made_at(key: bytes, revision: int) -> pb.Compare:
    """Return a condition for a transaction: the key exists and has this creation revision. With 0,
    the key does not exist."""
    return pb.Compare(
        result=pb.Compare.EQUAL, target=pb.Compare.CREATE, key=key, create_revision=revision
    )


def oldest(prefix: bytes, *, keys_only: bool = False) -> pb.RangeRequest:
    """Return a request for the oldest key below a prefix, whose owner has its turn."""
    return pb.RangeRequest(
        key=prefix,
        range_end=end_of(prefix),
        limit=1,
        keys_only=keys_only,
        sort_order=pb.RangeRequest.ASCEND,
        sort_target=pb.RangeRequest.CREATE,
    )


def _newest_before(place: Place) -> pb.RangeRequest:
    """Return a request for the key that a place has to wait for: the newest one before it."""
    request = oldest(place.prefix, keys_only=True)
    request.sort_order = pb.RangeRequest.DESCEND
    request.max_create_revision = place.revision - 1
    return request
