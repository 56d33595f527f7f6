"""Renews leases and returns their remaining time, on any member. Only the leader knows these times.

If the leader does not need to contact a quorum, it serves its own clients in `api.rpc.lease`. All
other cases are handled here. The messages between members and their status codes are those of
etcd's package leasehttp.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum.common import errors, failpoint
from kvorum.common.types import LeaseID
from kvorum.member.lease.lessor import (
    CheckpointResetRequiredError,
    LeaseExpiredError,
    Lessor,
    NotPrimaryError,
)
from kvorum.member.server.cluster.leader_forward import LeaderForwarder, RetryableForwardError
from kvorum.member.server.cluster.leader_tracker import LeaderTracker
from kvorum.member.server.consensus.apply_wait import ApplyWaiter
from kvorum.member.server.consensus.awaitable_requests import (
    RequestFailedError,
    propose_and_wait,
    wait_for_read_index,
)
from kvorum.member.server.consensus.proposer import Proposer
from kvorum.member.server.kv.range_requests import KEYS_PER_STEP
from kvorum.pb import etcdserverpb as pb
from kvorum.pb import leasepb

RENEW_PATH: Final = "/leases"
INTERNAL_PATH: Final = "/leases/internal"
MAX_RESPONSE_BYTES: Final = 100 * 1024 * 1024
"""Maximum size of a response from the leader, in bytes. It may contain every key of a lease."""

_PROTOBUF_HEADERS: Final = {"Content-Type": "application/protobuf"}


@dataclass(eq=False, repr=False, kw_only=True)
class LeaseForwarder:
    """Renews and queries leases. ``fast_keep_alive`` is the feature gate FastLeaseKeepAlive: a
    lease that this member knows is renewed without waiting until all committed entries have been
    applied."""

    lessor: Lessor
    proposer: Proposer
    leadership: LeaderTracker
    apply_waiter: ApplyWaiter
    forwarder: LeaderForwarder
    fast_keep_alive: bool
    clock: Callable[[], float]

    # Renewing

    async def renew(self, lease: LeaseID, client: object = None) -> int:
        """Renew a lease for a client of this member, wherever the leader is. Return the time to
        live in seconds, or 0 if the lease does not exist.

        Raises:
            EtcdError: the leader could not be reached.
            RequestFailedError: this member was the leader, and cannot determine whether it still
                is.
        """
        return await self.forwarder.serve_or_forward(
            lambda: self.renew_as_leader(lease),
            lambda url: self._forward_renew(url, lease),
            client,
        )

    async def renew_as_leader(self, lease: LeaseID) -> int:
        """Renew a lease as the leader. Return 0 if the lease does not exist.

        Raises:
            NotPrimaryError: this member is not the leader, or has only just become the leader.
            RequestFailedError: this member cannot determine whether it is the leader.
            EtcdError: too many committed entries have not been applied yet.
        """
        if not self.leadership.raft.is_leader:
            raise NotPrimaryError
        # This precedes the quorum check, whose result would be stale after a delay.
        await failpoint.hit_async("beforeCheckpointInLeaseRenew")
        if not self.leadership.can_skip_quorum_check(self.leadership.loop.time()):
            # The lease must not expire while the response waits for the quorum.
            self.lessor.postpone_expiry(lease, self.clock())
        if not await self.leadership.ensure_leadership():
            if not self.leadership.raft.is_leader:
                raise NotPrimaryError  # forward the request to the new leader
            # etcd's error message for this case.
            raise RequestFailedError(str(NotPrimaryError()))
        # The lease may have been granted by an entry that has not been applied here yet.
        if not (self.fast_keep_alive and self.lessor.has_lease(lease)):
            await self.apply_waiter.wait_until_caught_up()
            await self.confirm_if_unknown(lease)
        try:
            return await self._renew_in_lessor(lease)
        except errors.LeaseNotFound:
            return 0

    async def confirm_if_unknown(self, lease: LeaseID) -> None:
        """Do a linearizable read before a lease is reported as missing, because a newer leader may
        have granted it. Raises EtcdError or RequestFailedError without a quorum."""
        is_sole_leader = self.lessor.primary and len(self.leadership.cluster.voters()) == 1
        if not (is_sole_leader or self.lessor.has_lease(lease)):
            await wait_for_read_index(self.leadership.reads)

    async def _renew_in_lessor(self, lease: LeaseID) -> int:
        """Renew a lease in this member's lessor. If necessary, first wait for its revocation, or
        for its checkpoint to be cleared."""
        while True:
            try:
                return self.lessor.renew(lease, self.clock())
            except LeaseExpiredError:
                raise await self._wait_for_revocation(lease) from None
            except CheckpointResetRequiredError:
                # The lease may have expired in the meantime, so the loop starts again.
                await self._clear_checkpoint(lease)

    async def _wait_for_revocation(self, lease: LeaseID) -> Exception:
        """Wait until an expired lease has been revoked. Return the error for the client:
        LeaseNotFound once the lease is revoked, or NotPrimaryError if this member stops leading
        before that."""
        future: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

        def on_revoked_or_demoted(error: Exception) -> None:
            if not future.done():
                future.set_result(error)

        # As in etcd, the client gets no response until the lease has really been revoked.
        # Otherwise, it could still see keys of a lease that was reported as expired.
        self.lessor.call_when_revoked(lease, on_revoked_or_demoted)
        return await future

    async def _clear_checkpoint(self, lease: LeaseID) -> None:
        """Make all members forget the remaining time that was logged for a lease. Otherwise, the
        next leader would use it, although the lease has its full time again."""
        checkpoint = pb.LeaseCheckpoint(ID=lease, remaining_TTL=0)
        request = pb.LeaseCheckpointRequest(checkpoints=[checkpoint])
        await propose_and_wait(self.proposer, "lease_checkpoint", request)

    async def _forward_renew(self, url: str, lease: LeaseID) -> int:
        body = pb.LeaseKeepAliveRequest(ID=lease).SerializeToString()
        data = await self._post_to_leader(url, RENEW_PATH, body)
        if data is None:
            return 0
        response = _parse_response(pb.LeaseKeepAliveResponse, data)
        if lease != response.ID:
            raise RetryableForwardError("lease: renew id mismatch")
        return int(response.TTL)

    # Remaining time

    async def time_to_live(
        self, lease: LeaseID, client: object = None, *, keys: bool
    ) -> pb.LeaseTimeToLiveResponse:
        """Return the remaining time of a lease, without a response header. The TTL is -1 if the
        lease does not exist.

        Raises:
            EtcdError: the leader could not be reached, or has changed in the meantime.
        """
        return await self.forwarder.serve_or_forward(
            lambda: self._get_ttl_as_leader(lease, keys),
            lambda url: self._forward_ttl_request(url, lease, keys),
            client,
        )

    async def _get_ttl_as_leader(self, lease: LeaseID, keys: bool) -> pb.LeaseTimeToLiveResponse:
        if not self.leadership.raft.is_leader:
            raise NotPrimaryError
        # The lease may have just been granted, by an entry that has not been applied yet.
        await self.apply_waiter.wait_until_caught_up()
        await self.confirm_if_unknown(lease)
        if not self.leadership.raft.is_leader:
            raise NotPrimaryError
        await failpoint.hit_async("beforeLookupWhenLeaseTimeToLive")
        response = self.get_local_ttl(lease)
        if keys:
            await self.add_attached_keys(response)
        return response

    def get_local_ttl(self, lease: LeaseID) -> pb.LeaseTimeToLiveResponse:
        """Like `time_to_live`, but return immediately, using this member's lessor, and without
        keys. Raise errors.LeaderChanged if this member is not the leader, because it does not know
        the time."""
        remaining = self.lessor.time_to_live(lease, self.clock())
        if remaining is None:
            return pb.LeaseTimeToLiveResponse(ID=lease, TTL=-1)
        return pb.LeaseTimeToLiveResponse(ID=lease, TTL=remaining.ttl, grantedTTL=remaining.granted)

    async def add_attached_keys(self, response: pb.LeaseTimeToLiveResponse) -> None:
        """Add the keys of a lease to the result of `get_local_ttl`, a limited number per event loop
        iteration."""
        for keys in self.lessor.iter_key_batches(LeaseID(response.ID), KEYS_PER_STEP):
            response.keys.extend(keys)
            # A lease may have a million keys.
            await asyncio.sleep(0)

    async def _forward_ttl_request(
        self, url: str, lease: LeaseID, keys: bool
    ) -> pb.LeaseTimeToLiveResponse:
        request = leasepb.LeaseInternalRequest()
        request.LeaseTimeToLiveRequest.ID = lease
        request.LeaseTimeToLiveRequest.keys = keys
        data = await self._post_to_leader(url, INTERNAL_PATH, request.SerializeToString())
        if data is None:
            return pb.LeaseTimeToLiveResponse(ID=lease, TTL=-1)
        response: leasepb.LeaseInternalResponse = _parse_response(
            leasepb.LeaseInternalResponse, data
        )
        ttl_response = response.LeaseTimeToLiveResponse
        if lease != ttl_response.ID:
            raise RetryableForwardError("lease: TTL id mismatch")
        # The client receives the header of the member to which it is connected.
        ttl_response.ClearField("header")
        return ttl_response

    async def _post_to_leader(self, url: str, path: str, body: bytes) -> bytes | None:
        """Return the body of the leader's response, or None if the lease does not exist."""
        response = await self.forwarder.http.request(
            "POST",
            url,
            path,
            headers=_PROTOBUF_HEADERS,
            body=body,
            timeout=None,
            max_body=MAX_RESPONSE_BYTES,
        )
        if response.status == 404:
            return None
        # This includes status 400, which a member returns if it is no longer the leader.
        if response.status != 200:
            raise RetryableForwardError(response.body.decode(errors="replace"))
        return response.body


def _parse_response(message_type: Any, data: bytes) -> Any:
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        raise RetryableForwardError(str(error)) from error
