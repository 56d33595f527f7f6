"""The gRPC service v3electionpb.Election."""

from __future__ import annotations

from typing import Final

from kvorum.common import errors
from kvorum.common.errors import Code, EtcdError
from kvorum.common.h2.server import Call
from kvorum.common.keyranges import end_of
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb
from kvorum.common.pb import v3electionpb as electionpb
from kvorum.member.api.rpc.queues import AwaitedChanges, Place, Queues, carry_out, made_at, oldest
from kvorum.member.api.rpc.unary import one_request, until_writable
from kvorum.member.server.server import Server

NO_LEADER: Final = "election: no leader"
NOT_LEADER: Final = "election: not leader"
EXPIRED: Final = "election: session is expired"
"""The error for a candidate whose key was deleted because its lease expired. etcd reports such a
candidate as the leader."""
NO_KEY: Final = '"leader" field must be provided'


class ElectionService:
    """Campaign, Proclaim, Leader, Observe and Resign. The leader is the owner of the oldest key
    below the election's name. The value of this key is the proclaimed value."""

    def __init__(self, server: Server, queues: Queues) -> None:
        self._server = server
        self._queues = queues

    def campaign(self, call: Call, request: electionpb.CampaignRequest) -> None:
        # This call waits for other clients, and must not prevent its own client from resigning.
        call.settle()
        carry_out(self._server, call, lambda: self._campaign(call, request))

    async def _campaign(self, call: Call, request: electionpb.CampaignRequest) -> None:
        queues = self._queues
        place = await queues.enter(call, request.name, request.lease, request.value)
        if place.is_outdated and not await self._put(call, place, request.value):
            call.fail(Code.UNKNOWN, EXPIRED)
            return
        if await queues.until_first(call, place) is None:
            call.fail(Code.UNKNOWN, EXPIRED)
            return
        # As in etcd, the response has the header of the transaction that added the candidate to the
        # queue, even if that was long ago.
        leader = electionpb.LeaderKey(
            name=request.name, key=place.key, rev=place.revision, lease=place.lease
        )
        response = electionpb.CampaignResponse(header=place.header, leader=leader)
        call.reply(response.SerializeToString())

    async def _put(self, call: Call, place: Place, value: bytes) -> bool:
        """Change the value of a candidate that is already in the queue. Return whether its key
        still existed."""
        put = pb.PutRequest(key=place.key, value=value, lease=place.lease)
        change = pb.RequestOp(request_put=put)
        return (await self._if_made(call, place.key, place.revision, change)).succeeded

    async def _if_made(
        self, call: Call, key: bytes, revision: int, change: pb.RequestOp
    ) -> pb.TxnResponse:
        """Apply a change if the key still has this creation revision. A key that was deleted and
        recreated belongs to another candidate."""
        if not key:
            raise errors.EmptyKey
        request = pb.TxnRequest(compare=[made_at(key, revision)], success=[change])
        return await self._queues.commit(call, request)

    def proclaim(self, call: Call, request: electionpb.ProclaimRequest) -> None:
        carry_out(self._server, call, lambda: self._proclaim(call, request))

    async def _proclaim(self, call: Call, request: electionpb.ProclaimRequest) -> None:
        leader = request.leader
        if not request.HasField("leader"):
            call.fail(Code.UNKNOWN, NO_KEY)
            return
        put = pb.PutRequest(key=leader.key, value=request.value, lease=leader.lease)
        change = pb.RequestOp(request_put=put)
        answer = await self._if_made(call, leader.key, leader.rev, change)
        if answer.succeeded:
            call.reply(electionpb.ProclaimResponse(header=answer.header).SerializeToString())
        else:
            call.fail(Code.UNKNOWN, NOT_LEADER)

    def resign(self, call: Call, request: electionpb.ResignRequest) -> None:
        carry_out(self._server, call, lambda: self._resign(call, request))

    async def _resign(self, call: Call, request: electionpb.ResignRequest) -> None:
        leader = request.leader
        if not request.HasField("leader"):
            call.fail(Code.UNKNOWN, NO_KEY)
            return
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=leader.key))
        # As in etcd, this succeeds even if the key was deleted, or now belongs to another
        # candidate.
        answer = await self._if_made(call, leader.key, leader.rev, delete)
        call.reply(electionpb.ResignResponse(header=answer.header).SerializeToString())

    # Observers

    def leader(self, call: Call, request: electionpb.LeaderRequest) -> None:
        carry_out(self._server, call, lambda: self._leader(call, request))

    async def _leader(self, call: Call, request: electionpb.LeaderRequest) -> None:
        found = await self._queues.read(call, oldest(request.name + b"/"))
        if found.kvs:
            call.reply(_told(found.header, found.kvs[0]))
        else:
            call.fail(Code.UNKNOWN, NO_LEADER)

    def observe(self, call: Call) -> None:
        def run(request: electionpb.LeaderRequest) -> None:
            carry_out(self._server, call, lambda: self._observe(call, request.name + b"/"))

        one_request(call, electionpb.LeaderRequest, run)

    async def _observe(self, call: Call, prefix: bytes) -> None:
        """Send the value of each leader, and each change of it. As in etcd, an observer without
        read permission gets the end of the stream instead of an error."""
        try:
            while not call.done:
                key, revision = await self._send_leader(call, prefix)
                with AwaitedChanges(self._server, call) as changes:
                    if not key:
                        changes.watch(prefix, revision + 1, end=end_of(prefix))
                        await changes.next()
                        continue
                    changes.watch(key, revision + 1)
                    while await self._pass_on(call, changes):
                        pass
        except errors.MemoryBudgetExhausted as error:
            call.fail(error.code, error.message)
        except EtcdError:
            call.finish()

    async def _send_leader(self, call: Call, prefix: bytes) -> tuple[bytes, int]:
        """Send the current leader once there is room for it. Return its key, which is empty if
        there is no leader, and the revision of the read."""
        while True:
            found = await self._queues.read(call, oldest(prefix))
            if not found.kvs:
                return b"", found.header.revision
            size = found.ByteSize()
            if call.writable(size):
                call.send(_told(found.header, found.kvs[0]))
                return found.kvs[0].key, found.header.revision
            del found
            await until_writable(call, size)

    async def _pass_on(self, call: Call, changes: AwaitedChanges) -> bool:
        """Send the leader's next value. Return False if it is no longer the leader."""
        response = await changes.next()
        for event in response.events:
            if event.type == mvccpb.Event.DELETE:
                return False
            call.send(_told(response.header, event.kv))
        return not response.canceled


def _told(header: pb.ResponseHeader, kv: mvccpb.KeyValue) -> bytes:
    return electionpb.LeaderResponse(header=header, kv=kv).SerializeToString()
