"""The gRPC service v3lockpb.Lock."""

from __future__ import annotations

from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._member.api.rpc.lock_queue import LockQueueManager, run_concurrency_handler
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import v3lockpb as lockpb

SESSION_EXPIRED_MESSAGE: Final = "mutex: session is expired"


class LockService:
    """Lock and Unlock. The holder of a lock is the owner of the oldest key below the lock's
    name."""

    def __init__(self, server: Server, queues: LockQueueManager) -> None:
        self._server = server
        self._queues = queues

    def lock(self, call: ServerCall, request: lockpb.LockRequest) -> None:
        # This call waits for other clients, and must not prevent its own client from unlocking.
        call.memory.wait(for_client=True)
        run_concurrency_handler(self._server, call, lambda: self._lock(call, request))

    async def _lock(self, call: ServerCall, request: lockpb.LockRequest) -> None:
        acquired = await self._queues.acquire(call, request.name, request.lease)
        if acquired is None:
            call.fail(Code.UNKNOWN, SESSION_EXPIRED_MESSAGE)
        else:
            entry, header = acquired
            call.reply(lockpb.LockResponse(header=header, key=entry.key).SerializeToString())

    def unlock(self, call: ServerCall, request: lockpb.UnlockRequest) -> None:
        run_concurrency_handler(self._server, call, lambda: self._unlock(call, request.key))

    async def _unlock(self, call: ServerCall, key: bytes) -> None:
        if not key:
            raise errors.EmptyKey
        # As in etcd, the key is not checked: it does not have to belong to a lock.
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
        response = await self._queues.commit_txn(call, pb.TxnRequest(success=[delete]))
        call.reply(lockpb.UnlockResponse(header=response.header).SerializeToString())
