"""The gRPC service etcdserverpb.Lease."""

from __future__ import annotations

from collections.abc import Iterator

from kvorum.common import errors, failpoint
from kvorum.common.h2.server import Call
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited, int64_field
from kvorum.common.rounds import client_of
from kvorum.common.types import LeaseID
from kvorum.member.api.rpc.unary import parse_stream_message
from kvorum.member.auth import check_known
from kvorum.member.lease.lessor import CheckpointFirst, LeaseExpired, NotPrimary
from kvorum.member.server.kv.quota import LEASE_COST
from kvorum.member.server.kv.ranges import MANY, Parts, Walk
from kvorum.member.server.server import Server

LEASES_PER_STEP = 250
"""How many leases are listed without a pause, which takes about a millisecond."""
_POSITIVE = (1 << 63) - 1  # a mask, because members generate only positive lease ids, like etcd


class LeaseService:
    """LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._lessor = server.state.lessor
        self._store = server.state.store
        self._header = server.state.header
        self._long_reads = server.state.long_reads
        self._no_space = server.upkeep.no_space
        self._proposer = server.consensus.proposer
        self._auth = server.state.auth
        self._permissions = server.state.permissions
        self._callers = server.users.callers
        self._failures = server.telemetry.client.stream_failures
        self._loop = server.loop
        self._leases = server.cluster_work.leases
        self._leadership = server.cluster_work.leadership
        self._catch_up = server.cluster_work.leases.catch_up
        self._fast = server.config.feature_gates.enabled("FastLeaseKeepAlive")

    def lease_grant(self, call: Call, request: pb.LeaseGrantRequest, message: bytes) -> None:
        if not self._no_space.lets_in(call, LEASE_COST):
            return
        while request.ID == 0:
            request.ID = self._proposer.ids.next() & _POSITIVE
        self._proposer.propose("lease_grant", request, call)

    def lease_revoke(self, call: Call, request: pb.LeaseRevokeRequest, message: bytes) -> None:
        self._proposer.propose("lease_revoke", request, call)

    def lease_keep_alive(self, call: Call) -> None:
        def renew(message: bytes) -> None:
            request = parse_stream_message(call, pb.LeaseKeepAliveRequest, message)
            if request is None:
                self._failures.with_labels("receive", "lease-keepalive").value += 1
            else:
                # The header is created before the renewal, so that it cannot have a revision at
                # which the lease may already be deleted.
                head = self._header.field(self._store.rev) + int64_field(2, request.ID)
                self._renew(call, LeaseID(request.ID), head)

        call.on_message = renew
        # As in etcd, the call ends when the client stops sending renewals. A watch would continue.
        call.on_end = call.finish

    def _renew(self, call: Call, lease: LeaseID, head: bytes) -> None:
        """Renew the lease immediately if possible. This requires that this member is certainly the
        leader."""
        now = self._loop.time()
        if self._leadership.is_sure(now) and (self._fast or self._catch_up.is_done()):
            # As in etcd, with FastLeaseKeepAlive the permissions are checked only for keys that are
            # already attached to the lease on this member.
            if self._auth.enabled:
                self._check_renewal(call, lease)
            try:
                call.send(head + int64_field(3, self._lessor.renew(lease, now)))
                return
            except errors.LeaseNotFound:
                # A lease that is unknown here may be in an entry that is not applied yet.
                if self._catch_up.is_done():
                    # As in etcd, this is not an error: a response without a TTL means that the
                    # lease does not exist.
                    call.send(head)
                    return
            except (LeaseExpired, CheckpointFirst, NotPrimary):
                pass
        # Responses must be in the order of the renewals, so the next one has to wait.
        call.pause_reading()
        self._server.tasks.answer(call, self._renew_slowly(call, lease, head))

    def _check_renewal(self, call: Call, lease: LeaseID) -> None:
        """Raise an `EtcdError` unless the caller has write permission for all keys of the lease."""
        principal = self._callers.find(call)
        check_known(principal)
        self._permissions.check_lease(lease, principal)

    async def _renew_slowly(self, call: Call, lease: LeaseID, head: bytes) -> None:
        if self._auth.enabled:
            # The caller needs permission for each key of the lease, and entries that are not
            # applied here yet may attach more keys.
            await self._catch_up.until_done()
            self._check_renewal(call, lease)
        ttl = await self._leases.renew(lease, client_of(call))
        call.send(head + int64_field(3, ttl))
        call.resume_reading()

    def lease_time_to_live(
        self, call: Call, request: pb.LeaseTimeToLiveRequest, message: bytes
    ) -> None:
        # A failpoint can delay the lookup, and must then not block the event loop.
        at_once = self._leadership.raft.is_leader and self._catch_up.is_done()
        if at_once and not request.keys and not failpoint.active:
            self._send_time(call, self._leases.look_up(LeaseID(request.ID)))
        else:
            self._server.tasks.answer(call, self._time_to_live(call, request))

    async def _time_to_live(self, call: Call, request: pb.LeaseTimeToLiveRequest) -> None:
        lease = LeaseID(request.ID)
        found = await self._leases.time_to_live(lease, client_of(call), keys=request.keys)
        self._send_time(call, found)

    def _send_time(self, call: Call, found: pb.LeaseTimeToLiveResponse) -> None:
        if self._auth.enabled:
            # etcd once showed the keys of a lease to users without read permission
            # (CVE-2023-32082).
            self._permissions.check_reading(found.keys, self._callers.find(call))
        call.reply(self._header.field(self._store.rev) + found.SerializeToString())

    def lease_leases(self, call: Call, request: pb.LeaseLeasesRequest, message: bytes) -> None:
        principal = call.principal
        guarded = self._auth.enabled and not self._auth.is_root(principal)
        self._long_reads.answer(call, lambda moment: self._list(call if guarded else None))

    def _list(self, reader: Call | None) -> Walk:
        """Iterate over all leases, in steps. If ``reader`` is set, raise an error unless it has
        read permission for the keys of every lease."""
        parts: Parts = []
        for ids in self._lessor.leases(LEASES_PER_STEP):
            if reader is not None:
                for lease in ids:
                    yield from self._check_keys(lease, reader)
            parts.append(b"".join(delimited(2, int64_field(1, lease)) for lease in ids))
            yield len(parts[-1])
        return parts

    def _check_keys(self, lease: LeaseID, reader: Call) -> Iterator[None]:
        for keys in self._lessor.keys(lease, MANY):
            self._permissions.check_reading(keys, self._callers.find(reader))
            yield
