"""The gRPC service v3electionpb.Election."""

from __future__ import annotations

from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._member.api.rpc.lock_queue import (
    KeyChangeWaiter,
    LockQueueManager,
    build_oldest_key_request,
    run_concurrency_handler,
)
from kvorum._member.api.rpc.unary import expect_single_request, wait_until_writable
from kvorum._member.server.authn.revocation import CallAccess
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum._wire.pb import v3electionpb as electionpb

NO_LEADER_MESSAGE: Final = "election: no leader"
NOT_LEADER_MESSAGE: Final = "election: not leader"
SESSION_EXPIRED_MESSAGE: Final = "election: session is expired"
"""The error for a candidate whose key was deleted because its lease expired. etcd reports such a
candidate as the leader."""
MISSING_LEADER_KEY_MESSAGE: Final = '"leader" field must be provided'


class ElectionService:
    """Campaign, Proclaim, Leader, Observe and Resign. The leader is the owner of the oldest key
    below the election's name. The value of this key is the proclaimed value."""

    def __init__(self, server: Server, queues: LockQueueManager) -> None:
        self._server = server
        self._queues = queues

    def campaign(self, call: ServerCall, request: electionpb.CampaignRequest) -> None:
        # This call waits for other clients, and must not prevent its own client from resigning.
        call.memory.wait(for_client=True)
        run_concurrency_handler(self._server, call, lambda: self._campaign(call, request))

    async def _campaign(self, call: ServerCall, request: electionpb.CampaignRequest) -> None:
        acquired = await self._queues.acquire(call, request.name, request.lease, request.value)
        if acquired is None:
            call.fail(Code.UNKNOWN, SESSION_EXPIRED_MESSAGE)
            return
        entry, _ = acquired
        # As in etcd, the response has the header of the transaction that added the candidate to the
        # queue, even if that was long ago.
        leader = electionpb.LeaderKey(
            name=request.name, key=entry.key, rev=entry.revision, lease=entry.lease
        )
        response = electionpb.CampaignResponse(header=entry.header, leader=leader)
        call.reply(response.SerializeToString())

    def proclaim(self, call: ServerCall, request: electionpb.ProclaimRequest) -> None:
        run_concurrency_handler(self._server, call, lambda: self._proclaim(call, request))

    async def _proclaim(self, call: ServerCall, request: electionpb.ProclaimRequest) -> None:
        leader = request.leader
        if not request.HasField("leader"):
            call.fail(Code.UNKNOWN, MISSING_LEADER_KEY_MESSAGE)
            return
        put = pb.PutRequest(key=leader.key, value=request.value, lease=leader.lease)
        op = pb.RequestOp(request_put=put)
        response = await self._queues.apply_if_created_at(call, leader.key, leader.rev, op)
        if response.succeeded:
            call.reply(electionpb.ProclaimResponse(header=response.header).SerializeToString())
        else:
            call.fail(Code.UNKNOWN, NOT_LEADER_MESSAGE)

    def resign(self, call: ServerCall, request: electionpb.ResignRequest) -> None:
        run_concurrency_handler(self._server, call, lambda: self._resign(call, request))

    async def _resign(self, call: ServerCall, request: electionpb.ResignRequest) -> None:
        leader = request.leader
        if not request.HasField("leader"):
            call.fail(Code.UNKNOWN, MISSING_LEADER_KEY_MESSAGE)
            return
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=leader.key))
        # As in etcd, this succeeds even if the key was deleted, or now belongs to another
        # candidate.
        response = await self._queues.apply_if_created_at(call, leader.key, leader.rev, delete)
        call.reply(electionpb.ResignResponse(header=response.header).SerializeToString())

    # Observers

    def leader(self, call: ServerCall, request: electionpb.LeaderRequest) -> None:
        run_concurrency_handler(self._server, call, lambda: self._reply_with_leader(call, request))

    async def _reply_with_leader(self, call: ServerCall, request: electionpb.LeaderRequest) -> None:
        access = CallAccess(self._server.authn.authenticator, call)
        response = await self._queues.read_range(
            call, build_oldest_key_request(request.name + b"/"), access
        )
        if response.kvs:
            call.reply(_encode_leader_response(response.header, response.kvs[0]))
        else:
            call.fail(Code.UNKNOWN, NO_LEADER_MESSAGE)

    def observe(self, call: ServerCall) -> None:
        def on_request(request: electionpb.LeaderRequest) -> None:
            run_concurrency_handler(
                self._server, call, lambda: self._observe(call, request.name + b"/")
            )

        expect_single_request(call, electionpb.LeaderRequest, on_request)

    async def _observe(self, call: ServerCall, prefix: bytes) -> None:
        """Send the value of each leader, and each change of it. As in etcd, an observer without
        read permission gets the end of the stream instead of an error, also if it loses the
        permission later."""
        access = CallAccess(self._server.authn.authenticator, call)
        try:
            while not call.done:
                key, revision = await self._send_leader(call, prefix, access)
                with KeyChangeWaiter(self._server, call, access, prefix) as watcher:
                    if not key:
                        watcher.watch(prefix, revision + 1, end=get_prefix_range_end(prefix))
                        await watcher.next_response()
                        continue
                    watcher.watch(key, revision + 1)
                    while await self._forward_leader_updates(call, watcher):
                        pass
        except errors.MemoryBudgetExhausted as error:
            call.fail(error.code, error.message)
        except EtcdError:
            call.finish()

    async def _send_leader(
        self, call: ServerCall, prefix: bytes, access: CallAccess
    ) -> tuple[bytes, int]:
        """Send the current leader once the call is writable. Return the leader's key (empty if
        there is no leader) and the revision of the read."""
        while True:
            response = await self._queues.read_range(call, build_oldest_key_request(prefix), access)
            if not response.kvs:
                return b"", response.header.revision
            size = response.ByteSize()
            if call.can_write(size):
                call.send(_encode_leader_response(response.header, response.kvs[0]))
                return response.kvs[0].key, response.header.revision
            del response
            await wait_until_writable(call, size)

    async def _forward_leader_updates(self, call: ServerCall, watcher: KeyChangeWaiter) -> bool:
        """Send the leader's next value. Return False if it is no longer the leader."""
        response = await watcher.next_response()
        for event in response.events:
            if event.type == mvccpb.Event.DELETE:
                return False
            call.send(_encode_leader_response(response.header, event.kv))
        return not response.canceled


def _encode_leader_response(header: pb.ResponseHeader, kv: mvccpb.KeyValue) -> bytes:
    return electionpb.LeaderResponse(header=header, kv=kv).SerializeToString()
