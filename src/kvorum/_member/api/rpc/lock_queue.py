"""Queues of keys, which implement locks and elections in the same way as etcd's clients.

To join the queue ``<name>``, a client creates the key ``<name>/<lease in hex>``, which is deleted
when the lease expires. The owner of the oldest key below ``<name>/`` holds the lock. Each of the
others waits until the key before its own is deleted. So clients of this member, clients of other
members, and clients that write such keys themselves share one queue.

All calls with the same name and lease share a key, even at different members. So a call that has
ended cannot know whether its key is still in use, and must never delete the head of the queue. The
exception is a call without a lease, because nobody else knows the one that is granted for it.

A call with a lease therefore deletes its key in a transaction, and only while an older key is still
queued. A retry that loses its key in this way joins the queue again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple, Self

from kvorum._common.errors import Code, ContextDeadlineExceeded, EmptyKey, EtcdError, LeaseNotFound
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._common.types import Principal
from kvorum._member.api.rpc.kv import KVService
from kvorum._member.api.rpc.unary import spawn_cancelable_handler
from kvorum._member.server.authn.revocation import CallAccess
from kvorum._member.server.consensus.awaitable_requests import AwaitableCaller
from kvorum._member.server.consensus.proposer import NullCaller, send_error
from kvorum._member.server.kv.quota import compute_quota_cost
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.http2.server.memory_budget import GUARANTEED_BYTES
from kvorum._wire.pb import etcdserverpb as pb

DEFAULT_LEASE_TTL_SECONDS: Final = 60
"""The TTL, in seconds, of the lease that is granted if a client does not specify one. As in etcd,
the member does not renew it: unless the client does, its key is deleted after this time."""

_POSITIVE_ID_MASK: Final = (1 << 63) - 1


class LockQueueEntry(NamedTuple):
    """A key in a queue. ``revision`` is its creation revision. ``is_new`` means that this call
    created the key, and ``has_stale_value`` that it already existed with a different value.
    ``is_private`` means that the lease was granted for this call, so no other call knows it."""

    prefix: bytes
    key: bytes
    lease: int
    revision: int
    header: pb.ResponseHeader
    is_new: bool
    has_stale_value: bool
    is_first: bool
    is_private: bool


class LockQueueManager:
    """Operations on keys that locks and elections perform for a call."""

    def __init__(self, server: Server, kv: KVService) -> None:
        self._server = server
        self._kv = kv

    async def acquire(
        self, call: ServerCall, name: bytes, lease: int, value: bytes | None = None
    ) -> tuple[LockQueueEntry, pb.ResponseHeader] | None:
        """Join the queue, and wait until the entry is first. Return it, and the header of the
        response that showed this. ``value`` also replaces the value of an existing entry.

        Returns None if the entry was deleted, for example because its lease expired. If the call
        ends first, it leaves the queue. Raises EtcdError.
        """
        entry = await self._enqueue(call, name, lease, value or b"")
        while (header := await self._wait_until_first(call, entry, value)) is None:
            if entry.is_new:
                return None
            # This call is a retry, and the earlier attempt may have deleted the key as it left.
            try:
                entry = await self._enqueue(call, name, lease, value or b"")
            except LeaseNotFound:
                return None
        return entry, header

    async def _enqueue(
        self, call: ServerCall, name: bytes, requested_lease: int, value: bytes
    ) -> LockQueueEntry:
        """Join the end of the queue. If the lease already has an entry, return that entry."""
        lease = requested_lease or await self._grant_lease(call)
        prefix = name + b"/"
        key = prefix + b"%x" % lease
        get_owner = pb.RequestOp(request_range=build_oldest_key_request(prefix, keys_only=True))
        request = pb.TxnRequest(
            compare=[_compare_create_revision(key, 0)],
            success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))],
            failure=[pb.RequestOp(request_range=pb.RangeRequest(key=key))],
        )
        # As in etcd's client, so that acquiring a free lock takes only one request.
        request.success.append(get_owner)
        request.failure.append(get_owner)

        def make_entry(response: pb.TxnResponse) -> LockQueueEntry:
            own_result, owner_result = response.responses
            revision, has_stale_value = response.header.revision, False
            if not response.succeeded:
                (existing,) = own_result.response_range.kvs
                revision, has_stale_value = existing.create_revision, existing.value != value
            kvs = owner_result.response_range.kvs
            # A copy, because a part of a message keeps all of it in memory.
            header = pb.ResponseHeader.FromString(response.header.SerializeToString())
            return LockQueueEntry(
                prefix,
                key,
                lease,
                revision,
                header,
                is_new=response.succeeded,
                has_stale_value=has_stale_value,
                is_first=not kvs or kvs[0].create_revision == revision,
                is_private=not requested_lease,
            )

        def undo_enqueue(message: bytes) -> None:
            response = pb.TxnResponse.FromString(message)
            if response.succeeded:
                self._leave_queue(call, make_entry(response))

        return make_entry(await self.commit_txn(call, request, undo=undo_enqueue))

    async def _wait_until_first(
        self, call: ServerCall, entry: LockQueueEntry, value: bytes | None
    ) -> pb.ResponseHeader | None:
        try:
            if value is not None and entry.has_stale_value:
                put = pb.PutRequest(key=entry.key, value=value, lease=entry.lease)
                op = pb.RequestOp(request_put=put)
                response = await self.apply_if_created_at(call, entry.key, entry.revision, op)
                if not response.succeeded:
                    return None
            header = (
                entry.header if entry.is_first else await self._wait_for_predecessors(call, entry)
            )
            if call.is_disconnected:
                raise asyncio.CancelledError  # it would be raised in a later loop iteration anyway
            return header
        except BaseException:
            self._leave_queue(call, entry)
            raise

    async def _wait_for_predecessors(
        self, call: ServerCall, entry: LockQueueEntry
    ) -> pb.ResponseHeader | None:
        access = CallAccess(self._server.authn.authenticator, call)
        while True:
            # The order matters. A deleted key before this one never comes back, but this key itself
            # may be deleted between the two reads.
            predecessor = await self.read_range(call, _build_predecessor_request(entry), access)
            own = await self.read_range(
                call, pb.RangeRequest(key=entry.key, keys_only=True), access
            )
            if not own.kvs or own.kvs[0].create_revision != entry.revision:
                return None
            if not predecessor.kvs:
                return own.header
            with KeyChangeWaiter(self._server, call, access, entry.prefix) as watcher:
                for key in (entry.key, predecessor.kvs[0].key):
                    # Start at the first revision after the read, so that no deletion is missed in
                    # between.
                    watcher.watch(key, predecessor.header.revision + 1, only_deletes=True)
                await watcher.next_response()

    def _leave_queue(self, call: ServerCall, entry: LockQueueEntry) -> None:
        """Delete the entry of a call that has failed, unless another call may have got the lock."""
        # If this fails, the key is deleted when its lease expires.
        caller = NullCaller(self._get_principal(call))
        self._server.consensus.proposer.propose("txn", _build_leave_request(entry), caller)

    # Requests

    async def apply_if_created_at(
        self, call: ServerCall, key: bytes, revision: int, op: pb.RequestOp
    ) -> pb.TxnResponse:
        """Apply a change if the key still has this creation revision. A key that was deleted and
        recreated belongs to another call."""
        if not key:
            raise EmptyKey
        request = pb.TxnRequest(compare=[_compare_create_revision(key, revision)], success=[op])
        return await self.commit_txn(call, request)

    async def commit_txn(
        self,
        call: ServerCall,
        request: pb.TxnRequest,
        *,
        undo: Callable[[bytes], None] | None = None,
    ) -> pb.TxnResponse:
        """Run a transaction with the caller's permissions. ``undo`` is called with the response if
        nothing waits for it any more."""
        txn = from_message(request)
        pending = _UndoablePendingResponse(self._get_principal(call), undo, peer=call.peer)
        if self._server.maintenance.no_space.admit_if_within_quota(
            pending, compute_quota_cost(txn)
        ):
            self._server.consensus.proposer.propose("txn", txn, pending)
        try:
            message = await pending
        except asyncio.CancelledError:
            pending.undo_if_completed()
            raise
        return pb.TxnResponse.FromString(message)

    async def read_range(
        self, call: ServerCall, request: pb.RangeRequest, access: CallAccess
    ) -> pb.RangeResponse:
        """Read a range with a linearizable read, if ``access`` allows it."""
        pending = _UndoablePendingResponse(call.principal, peer=call.peer)
        # This shares the time budget for reads in each event loop iteration.
        self._server.consensus.reads.read(
            lambda *_: self._authorize_and_read(access, request, pending), None, pending
        )
        return pb.RangeResponse.FromString(await pending)

    def _authorize_and_read(
        self, access: CallAccess, request: pb.RangeRequest, pending: _UndoablePendingResponse
    ) -> None:
        if pending.done:
            return
        try:
            access.check_read(request.key, request.range_end)
        except EtcdError as error:
            send_error(pending, error)
        else:
            # The waiting time is not part of this method's metrics, so it is 0.0 here.
            self._kv.serve_range(request, pending, 0.0)

    def _get_principal(self, call: ServerCall) -> Principal:
        """Return the caller's current identity, because users may have changed since the call
        started."""
        server = self._server
        return (
            server.authn.authenticator.identify_caller(call)
            if server.state.auth.enabled
            else call.principal
        )

    async def _grant_lease(self, call: ServerCall) -> int:
        proposer = self._server.consensus.proposer
        request = pb.LeaseGrantRequest(
            ID=(proposer.ids.next() & _POSITIVE_ID_MASK) or 1, TTL=DEFAULT_LEASE_TTL_SECONDS
        )
        pending = _UndoablePendingResponse(self._get_principal(call))
        proposer.propose("lease_grant", request, pending)
        await pending
        return request.ID


class WatchAbortedError(Exception):
    """Raised when a watch has failed, and with it the call that waits for its changes."""


class KeyChangeWaiter:
    """Watches keys for a call, and lets a coroutine wait for changes. Changes are delivered only
    while the call is writable. Otherwise, they are read from the history later. The watches are
    canceled if ``access`` no longer allows reading the whole queue below ``prefix``."""

    def __init__(self, server: Server, call: ServerCall, access: CallAccess, prefix: bytes) -> None:
        self._call = call
        self._message_event = asyncio.Event()
        self._messages: deque[bytes] = deque()
        self._buffered_bytes = 0
        self._retained_bytes = 0
        self._aborted = False
        authorize = partial(_explain_loss_of_queue, access, prefix)
        self._stream = server.state.hub.open_stream(self, authorize)
        self._stream.on_auth_changed = lambda stream: stream.cancel_denied(authorize)
        call.on_writable = self._stream.on_writable

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stream.close()
        del self._stream  # it refers to this object, and a cycle would keep the call in memory
        self._messages.clear()
        self._adjust_buffered_bytes(-self._buffered_bytes)
        self._call.on_writable = None
        self._call.memory.release(self._retained_bytes)

    def watch(
        self, key: bytes, start_revision: int, *, end: bytes = b"", only_deletes: bool = False
    ) -> None:
        """Start watching, including the changes of revision ``start_revision``. Raises
        errors.MemoryBudgetExhausted."""
        filters = [pb.WatchCreateRequest.NOPUT] if only_deletes else []
        self._stream.create(
            pb.WatchCreateRequest(
                key=key, range_end=end, start_revision=start_revision, filters=filters
            )
        )

    async def next_response(self) -> pb.WatchResponse:
        """Return the next changes, or a response with ``canceled`` if the history was compacted or
        the permission was lost."""
        while True:
            while not self._messages:
                if self._aborted:
                    raise WatchAbortedError
                self._message_event.clear()
                await self._message_event.wait()
            response = pb.WatchResponse.FromString(self._messages.popleft())
            # The hub pauses when too many messages wait here. Let it continue.
            if not self._messages:
                self._adjust_buffered_bytes(-self._buffered_bytes)
                self._stream.on_writable()
            # Other responses only confirm that a watch was created.
            if response.events or response.canceled:
                return response

    def _adjust_buffered_bytes(self, delta: int) -> None:
        """Charge queued messages to the connection. The hub serves many calls before any of them
        runs, and they would otherwise all count on the same free memory."""
        self._buffered_bytes += delta
        self._call.account.add_buffered(delta)

    # The methods of a sink, called by the hub

    def send(self, message: bytes) -> None:
        self._messages.append(message)
        self._adjust_buffered_bytes(len(message))
        self._message_event.set()

    def writable(self, size: int) -> bool:
        return self._buffered_bytes < GUARANTEED_BYTES and self._call.can_write(size)

    def retain(self, size: int) -> str | None:
        self._call.memory.add(size)
        self._retained_bytes += size
        return None

    def release(self, size: int) -> None:
        """Do nothing, because `__exit__` releases the memory of all watches."""

    def abort(self) -> None:
        self._aborted = True
        self._message_event.set()


def _explain_loss_of_queue(access: CallAccess, prefix: bytes, *_watched: bytes) -> str | None:
    return access.explain_loss(prefix, get_prefix_range_end(prefix))


class _UndoablePendingResponse(AwaitableCaller):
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
        """Whether nothing needs the response any more, so that it need not be read."""
        return self.abandoned and self._undo is None

    def reply(self, message: bytes) -> None:
        if self.abandoned and self._undo is not None:
            self._undo(message)
        self._message = message
        super().reply(message)

    def undo_if_completed(self) -> None:
        """Called when the waiting coroutine was cancelled. Undo the request if it had just
        completed."""
        if self._message is not None and not self.abandoned and self._undo is not None:
            self._undo(self._message)


def run_concurrency_handler(
    server: Server, call: ServerCall, handler: Callable[[], Awaitable[None]]
) -> None:
    """Respond to a call with a coroutine, which is cancelled when the call ends. etcd's Lock and
    Election services are clients of its other services, and pass on only the message of most
    errors. So these errors get the code UNKNOWN."""

    async def run_and_map_errors() -> None:
        try:
            await handler()
        except EtcdError as error:
            keeps_code = isinstance(error, ContextDeadlineExceeded)
            call.fail(error.code if keeps_code else Code.UNKNOWN, error.message)

    spawn_cancelable_handler(server.tasks, call, run_and_map_errors())


def _compare_create_revision(key: bytes, revision: int) -> pb.Compare:
    """Return a condition for a transaction: the key exists and has this creation revision. With 0,
    the key does not exist."""
    return pb.Compare(
        result=pb.Compare.EQUAL, target=pb.Compare.CREATE, key=key, create_revision=revision
    )


def build_oldest_key_request(prefix: bytes, *, keys_only: bool = False) -> pb.RangeRequest:
    """Return a request for the oldest key under a prefix, which is the head of the queue."""
    return pb.RangeRequest(
        key=prefix,
        range_end=get_prefix_range_end(prefix),
        limit=1,
        keys_only=keys_only,
        sort_order=pb.RangeRequest.ASCEND,
        sort_target=pb.RangeRequest.CREATE,
    )


def _build_predecessor_request(entry: LockQueueEntry) -> pb.RangeRequest:
    """Return a request for an entry's predecessor: the newest key created before it."""
    request = build_oldest_key_request(entry.prefix, keys_only=True)
    request.sort_order = pb.RangeRequest.DESCEND
    request.max_create_revision = entry.revision - 1
    return request


def _build_leave_request(entry: LockQueueEntry) -> pb.TxnRequest:
    """Return a transaction that deletes an entry, but only if nobody can hold the lock with it.

    That is certain while an older key is queued, because deleted keys never come back. The delete
    must not be in a nested transaction: older releases of etcd check no permissions there, so the
    members of a mixed cluster could diverge.
    """
    delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=entry.key))
    if entry.is_private:
        return pb.TxnRequest(success=[delete])
    has_no_older_key = pb.Compare(
        result=pb.Compare.GREATER,
        target=pb.Compare.CREATE,
        key=entry.prefix,
        range_end=get_prefix_range_end(entry.prefix),
        create_revision=entry.revision - 1,
    )
    return pb.TxnRequest(compare=[has_no_older_key], failure=[delete])
