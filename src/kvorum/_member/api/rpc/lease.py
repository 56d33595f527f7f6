"""The gRPC service etcdserverpb.Lease."""

from __future__ import annotations

import asyncio

from kvorum._common import failpoint
from kvorum._common.fair_queue import identify_client
from kvorum._common.types import LeaseID
from kvorum._member.api.rpc.keep_alive import KeepAliveStream, LeaseRenewer
from kvorum._member.server.kv.quota import LEASE_COST_BYTES
from kvorum._member.server.kv.range_requests import KEYS_PER_STEP, ReadSteps, ResponseParts
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_int64_field

LEASES_PER_STEP = 250
"""How many leases are listed per step. A step takes about a millisecond."""
# A mask, because members generate only positive lease ids, like etcd.
_POSITIVE_ID_MASK = (1 << 63) - 1


class LeaseService:
    """LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._lessor = server.state.lessor
        self._store = server.state.store
        self._header = server.state.header
        self._chunked_reads = server.state.chunked_reads
        self._no_space = server.maintenance.no_space
        self._proposer = server.consensus.proposer
        self._auth = server.state.auth
        self._permissions = server.state.permissions
        self._authenticator = server.authn.authenticator
        self._leases = server.leases
        self._leadership = server.leadership
        self._apply_wait = server.leases.apply_waiter
        self._renewer = LeaseRenewer(server)

    def lease_grant(self, call: ServerCall, request: pb.LeaseGrantRequest, message: bytes) -> None:
        if not self._no_space.admit_if_within_quota(call, LEASE_COST_BYTES):
            return
        while request.ID == 0:
            request.ID = self._proposer.ids.next() & _POSITIVE_ID_MASK
        self._proposer.propose("lease_grant", request, call)

    def lease_revoke(
        self, call: ServerCall, request: pb.LeaseRevokeRequest, message: bytes
    ) -> None:
        self._proposer.propose("lease_revoke", request, call)

    def lease_keep_alive(self, call: ServerCall) -> None:
        KeepAliveStream(self._renewer, call)

    def lease_time_to_live(
        self, call: ServerCall, request: pb.LeaseTimeToLiveRequest, message: bytes
    ) -> None:
        lease = LeaseID(request.ID)
        can_serve_locally = (
            self._leadership.raft.is_leader
            and self._apply_wait.is_caught_up()
            and self._lessor.has_lease(lease)
        )
        # A failpoint can delay the lookup, and must then not block the event loop.
        has_failpoint = failpoint.active and failpoint.any_enabled(
            "beforeLookupWhenLeaseTimeToLive"
        )
        if can_serve_locally and not request.keys and not has_failpoint:
            self._send_ttl_response(call, self._leases.get_local_ttl(lease))
        else:
            self._server.tasks.spawn_request_handler(call, self._serve_time_to_live(call, request))

    async def _serve_time_to_live(
        self, call: ServerCall, request: pb.LeaseTimeToLiveRequest
    ) -> None:
        lease = LeaseID(request.ID)
        response = await self._leases.time_to_live(lease, identify_client(call), keys=request.keys)
        if self._auth.enabled:
            # etcd once showed the keys of a lease to users without read permission
            # (CVE-2023-32082).
            for start in range(0, len(response.keys), KEYS_PER_STEP):
                keys = response.keys[start : start + KEYS_PER_STEP]
                self._permissions.check_keys_readable(
                    keys, self._authenticator.identify_caller(call)
                )
                await asyncio.sleep(0)
        self._send_ttl_response(call, response)

    def _send_ttl_response(self, call: ServerCall, response: pb.LeaseTimeToLiveResponse) -> None:
        call.reply(self._header.encode(self._store.rev) + response.SerializeToString())

    def lease_leases(
        self, call: ServerCall, request: pb.LeaseLeasesRequest, message: bytes
    ) -> None:
        principal = call.principal
        needs_check = self._auth.enabled and not self._auth.is_root(principal)
        self._chunked_reads.submit_read(
            call, lambda snapshot: self._list_leases(call if needs_check else None)
        )

    def _list_leases(self, reader: ServerCall | None) -> ReadSteps:
        """Iterate over all leases, in steps. If ``reader`` is set, raise an error unless it has
        read permission for the keys of every lease."""
        parts: ResponseParts = []
        for ids in self._lessor.iter_id_batches(LEASES_PER_STEP):
            if reader is not None:
                for lease in ids:
                    principal = self._authenticator.identify_caller(reader)
                    self._permissions.check_lease(lease, principal, write=False)
                    yield None
            parts.append(
                b"".join(encode_delimited(2, encode_int64_field(1, lease)) for lease in ids)
            )
            yield len(parts[-1])
        return parts
