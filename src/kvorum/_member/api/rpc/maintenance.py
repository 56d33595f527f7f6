"""The gRPC service etcdserverpb.Maintenance. Its method Snapshot is in a separate module."""

from __future__ import annotations

from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._common.fair_queue import identify_client
from kvorum._common.types import MemberID
from kvorum._member.alarm import get_alarm_name
from kvorum._member.server.job_limiter import make_budgeted_limiter
from kvorum._member.server.maintenance.defragment import defragment
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_int64_field
from kvorum.version import ETCD_VERSION

MAX_CONCURRENT_HASHES: Final = 2
"""Number of hashes to compute at the same time. Each reads the whole database, in one of the
threads that snapshots also need."""
_PENDING_STEP_BYTES: Final = 64 << 10
_ALARM_ACTIONS = frozenset(pb.AlarmRequest.AlarmAction.values())


class MaintenanceService:
    """Alarm, Status, Defragment, Hash, HashKV, MoveLeader, Downgrade."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._hash_limiter = make_budgeted_limiter(
            MAX_CONCURRENT_HASHES, server.config.memory_budget
        )

    def alarm(self, call: ServerCall, request: pb.AlarmRequest) -> None:
        # etcd members crash if they find an unknown action in the log, so it must not get there.
        if request.action not in _ALARM_ACTIONS:
            call.fail(Code.INVALID_ARGUMENT, f"unknown alarm action {request.action}")
            return
        # Every user may read the alarms.
        if request.action != pb.AlarmRequest.GET and self._server.state.auth.enabled:
            self._server.state.auth.check_root(call.principal)
        self._server.consensus.proposer.propose("alarm", request, call)

    def status(self, call: ServerCall, request: pb.StatusRequest) -> None:
        server = self._server
        backend = server.state.backend
        # The quota counts these, so a client that wants to stay below it must see them, however
        # long the commit takes. Rounding keeps the sizes of a quiet member equal to its file's.
        pending = backend.uncommitted_bytes - backend.uncommitted_bytes % _PENDING_STEP_BYTES
        in_use = backend.size_in_use() + pending
        response = pb.StatusResponse(
            version=ETCD_VERSION,
            dbSize=max(backend.size(), in_use),
            dbSizeInUse=in_use,
            leader=server.consensus.raft.leader,
            raftIndex=server.consensus.raft.committed,
            raftAppliedIndex=server.consensus.applier.index,
            raftTerm=server.consensus.raft.term,
            isLearner=server.state.cluster.is_learner(),
            storageVersion=server.versions.storage_version(),
            dbSizeQuota=server.state.quota.limit,
        )
        target = server.state.cluster.downgrade_target
        response.downgradeInfo.enabled = bool(target)
        response.downgradeInfo.targetVersion = target
        if not server.consensus.raft.leader:
            response.errors.append(errors.NoLeader.message)
        for alarm in server.state.alarms.get():
            kind = get_alarm_name(alarm.alarm)
            # The trailing space is etcd's: this is how its messages are printed up to 3.6.
            response.errors.append(f"memberID:{alarm.memberID} alarm:{kind} ")
        server.state.reply(call, response)

    async def defragment(self, call: ServerCall, request: pb.DefragmentRequest) -> None:
        state = self._server.state
        await defragment(state.backend, state.quota)
        # As in etcd, this response has no header.
        call.reply(b"")

    async def hash(self, call: ServerCall, request: pb.HashRequest) -> None:
        state = self._server.state
        call.memory.wait()
        async with self._hash_limiter.acquire_slot(identify_client(call)):
            digest = await state.backend.hash()
        state.reply(call, pb.HashResponse(hash=digest))

    async def hash_kv(self, call: ServerCall, request: pb.HashKVRequest) -> None:
        call.memory.wait()
        async with self._hash_limiter.acquire_slot(identify_client(call)):
            result, current_rev = await self._server.state.store.hash_kv(request.revision)
        body = b"%b%b%b" % (
            encode_int64_field(2, result.hash),
            encode_int64_field(3, result.compact_rev),
            encode_int64_field(4, result.rev),
        )
        call.reply(self._server.state.header.encode(current_rev) + body)

    async def move_leader(self, call: ServerCall, request: pb.MoveLeaderRequest) -> None:
        await self._server.members.move_leader(MemberID(request.targetID))
        # As in etcd, this response has no header.
        call.reply(b"")

    async def downgrade(self, call: ServerCall, request: pb.DowngradeRequest) -> None:
        downgrades = self._server.versions.downgrades
        if request.action == pb.DowngradeRequest.VALIDATE:
            version = await downgrades.validate(request.version)
        elif request.action == pb.DowngradeRequest.ENABLE:
            version = await downgrades.enable(request.version)
        elif request.action == pb.DowngradeRequest.CANCEL:
            version = await downgrades.cancel()
        else:
            call.fail(Code.UNKNOWN, "etcdserver: unknown method")
            return
        # etcd returns only the major and minor version.
        response = pb.DowngradeResponse(version=version.rpartition(".")[0])
        self._server.state.reply(call, response)
