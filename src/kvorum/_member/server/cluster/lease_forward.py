"""Renews leases and returns their remaining time, on any member. Only the leader knows these times.

If the leader does not need to contact a quorum, it serves its own clients in `api.rpc.keep_alive`.
All other cases are handled here.

Renewals are collected into batches, so that their rate does not depend on the round trip to the
leader. The leader first responds to a batch without waiting for the log. A lease for which that is
not enough is `PENDING`, and is sent again in a request that may wait. So it delays no other lease.

An etcd leader does not support batches. It gets one request per renewal, with the messages and
status codes of etcd's package leasehttp. These are also used for the remaining time.

A leader is taken for etcd if its streams lack the header ``X-Kvorum-Database``, or if it responds
to a batch with 404.
"""

from __future__ import annotations

import asyncio
import struct
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum._common import errors, failpoint
from kvorum._common.types import LeaseID, Term
from kvorum._member.lease.lessor import (
    CheckpointResetRequiredError,
    LeaseExpiredError,
    Lessor,
    NotPrimaryError,
)
from kvorum._member.mvcc.store import Store
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.server.cluster.leader_forward import LeaderForwarder, RetryableForwardError
from kvorum._member.server.consensus.apply_wait import ApplyWaiter
from kvorum._member.server.consensus.awaitable_requests import (
    RequestFailedError,
    propose_and_wait,
    wait_for_read_index,
)
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.leadership.tracker import LeaderTracker
from kvorum._member.server.task_manager import TaskCoroutine
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import leasepb

RENEW_PATH: Final = "/leases"
INTERNAL_PATH: Final = "/leases/internal"
BATCH_PATH: Final = "/kvorum/leases/renew"
"""Takes lease IDs, and returns the results of `renew_as_leader`, both as `encode_batch` does."""
PENDING_BATCH_PATH: Final = "/kvorum/leases/pending"
"""The same for `resolve_as_leader`."""

PENDING: Final = -1
"""Takes the place of a TTL if the result of a renewal is not known yet."""
PENDING_RETRY_SECONDS: Final = 0.25
"""Seconds after which a renewal is repeated if its lease is about to be revoked, or if the leader
is still applying entries."""
BATCH_SIZE: Final = 1024
"""Maximum number of renewals in a batch. Renewing this many takes about a millisecond."""
RENEWALS_IN_FLIGHT: Final = 16 * BATCH_SIZE
"""Further renewals wait before they join a batch, because only then can they be dropped if their
client cancels them. At a round trip of 400 ms, this allows 40,000 per second."""
BATCH_INTERVAL_SECONDS: Final = 0.02
"""Seconds that a batch waits for the previous one. With a distant leader, many are in flight."""

_PAGES_LISTED_AT_ONCE: Final = 6
"""A lease with fewer pages of keys is listed without a pause. That is about 2,000 keys."""
_MAX_MESSAGE_BYTES: Final = (1 << 31) - 1
"""Protobuf's limit. There is no lower one, because a lease can have any number of keys."""
_RENEWAL_FAILPOINTS: Final = ("beforeCheckpointInLeaseRenew", "beforeServeHTTPLeaseRenew")
_PROTOBUF_HEADERS: Final = {"Content-Type": "application/protobuf"}


class _Renewal(NamedTuple):
    lease: LeaseID
    client: object
    ttl: asyncio.Future[int]


class _BatchesUnsupportedError(Exception):
    """Raised when the leader does not accept batches, usually because it is an etcd member."""


def encode_batch(numbers: Sequence[int]) -> bytes:
    return struct.pack(f">{len(numbers)}q", *numbers)


def decode_batch(data: bytes) -> Sequence[Any]:
    """Raises struct.error if the length is not a multiple of 8 bytes."""
    return struct.unpack(f">{len(data) // 8}q", data)


@dataclass(eq=False, repr=False, kw_only=True)
class LeaseForwarder:
    """Renews and queries leases. ``fast_keep_alive`` is the feature gate FastLeaseKeepAlive: a
    lease that the leader knows is renewed without waiting until all committed entries have been
    applied."""

    lessor: Lessor
    proposer: Proposer
    leadership: LeaderTracker
    apply_waiter: ApplyWaiter
    forwarder: LeaderForwarder
    fast_keep_alive: bool
    store: Store
    clock: Callable[[], float]
    spawn: Callable[[TaskCoroutine], asyncio.Future[None]]

    def __post_init__(self) -> None:
        self._next_batch: list[_Renewal] = []
        self._in_flight = 0
        self._waiting: OrderedDict[asyncio.Future[int], _Renewal] = OrderedDict()
        self._newest_batch_task: asyncio.Future[None] | None = None
        self._term_without_batches: Term | None = None
        self._key_listing_lock = asyncio.Lock()

    # Renewing, on the client's member

    @property
    def uses_batches(self) -> bool:
        """Whether the leader accepts batches, as far as this member knows.

        A 404 from etcd would come too late. Until then, streams may queue thousands of renewals,
        and etcd's client repeats each one twice per second. Sent one by one, they would time out.
        """
        raft = self.leadership.raft
        return self._term_without_batches != raft.term and not raft.transport.runs_etcd(raft.leader)

    def renew(self, lease: LeaseID, client: object = None) -> asyncio.Future[int]:
        """Start to renew a lease for a client of this member, wherever the leader is. The result is
        the time to live in seconds, or 0 if the lease does not exist. Cancel it to stop retries.

        It fails with an `EtcdError` if the leader could not be reached, or with
        `RequestFailedError` if this member was the leader and cannot determine whether it still is.
        """
        renewal = _Renewal(lease, client, self.leadership.loop.create_future())
        self._submit(renewal)
        return renewal.ttl

    def _submit(self, renewal: _Renewal) -> None:
        if not self.uses_batches:
            task = self.spawn(self._renew_single(renewal))
            renewal.ttl.add_done_callback(lambda _: task.cancel())
        elif self._in_flight >= RENEWALS_IN_FLIGHT:
            self._waiting[renewal.ttl] = renewal
            renewal.ttl.add_done_callback(lambda ttl: self._waiting.pop(ttl, None))
        else:
            self._add_to_batch(renewal)

    def _add_to_batch(self, renewal: _Renewal) -> None:
        self._in_flight += 1
        if 0 < len(self._next_batch) < BATCH_SIZE:
            self._next_batch.append(renewal)
        else:
            batch = [renewal]
            self._newest_batch_task = self.spawn(self._renew_batch(batch, self._newest_batch_task))
            self._next_batch = batch

    async def _renew_batch(
        self, batch: list[_Renewal], previous: asyncio.Future[None] | None
    ) -> None:
        # The batch keeps growing while it waits.
        if previous is not None and not previous.done():
            await asyncio.wait((previous,), timeout=BATCH_INTERVAL_SECONDS)
        if self._next_batch is batch:
            self._next_batch = []
        size = len(batch)
        try:
            batch = await self._exchange(batch, self.renew_as_leader, BATCH_PATH)
            if batch:
                batch = await self._exchange(batch, self.resolve_as_leader, PENDING_BATCH_PATH)
            if batch:
                await asyncio.sleep(PENDING_RETRY_SECONDS)
        except _BatchesUnsupportedError:
            pass
        except Exception as error:
            _fail_renewals(batch, error)
        self._in_flight -= size
        # Those that have waited come first.
        while self._waiting and (self._in_flight < RENEWALS_IN_FLIGHT or not self.uses_batches):
            _, renewal = self._waiting.popitem(last=False)
            if not renewal.ttl.done():
                self._submit(renewal)
        for renewal in batch:
            if not renewal.ttl.done():
                self._submit(renewal)

    async def _exchange(
        self,
        batch: list[_Renewal],
        serve: Callable[[Sequence[LeaseID]], Awaitable[Sequence[int]]],
        path: str,
    ) -> list[_Renewal]:
        """Have the leader call ``serve``, and deliver the results. Return the pending renewals."""
        leases = [renewal.lease for renewal in batch]
        ttls = await self.forwarder.serve_or_forward(
            lambda: serve(leases), lambda url: self._forward_batch(url, path, leases), paced=False
        )
        for renewal, ttl in zip(batch, ttls, strict=True):
            if ttl != PENDING and not renewal.ttl.done():
                renewal.ttl.set_result(ttl)
        return [renewal for renewal in batch if not renewal.ttl.done()]

    async def _forward_batch(self, url: str, path: str, leases: list[LeaseID]) -> Sequence[int]:
        term, body = self.leadership.raft.term, encode_batch(leases)
        headers = {CLUSTER_ID_HEADER: f"{self.leadership.cluster.id:x}"}
        response = await self.forwarder.http.request(
            "POST", url, path, headers=headers, body=body, timeout=None
        )
        # 421: a proxy between the members has changed the host, which etcd's paths do not check.
        if response.status in (404, 421):
            self._term_without_batches = term
            raise _BatchesUnsupportedError
        if response.status != 200 or len(response.body) != len(body):
            raise RetryableForwardError(response.body.decode(errors="replace"))
        return decode_batch(response.body)

    async def _renew_single(self, renewal: _Renewal) -> None:
        try:
            ttl = await self.forwarder.serve_or_forward(
                lambda: self.renew_one_as_leader(renewal.lease),
                lambda url: self._forward_renew(url, renewal.lease),
                renewal.client,
            )
        except Exception as error:
            _fail_renewals([renewal], error)
        else:
            if not renewal.ttl.done():
                renewal.ttl.set_result(ttl)

    async def _forward_renew(self, url: str, lease: LeaseID) -> int:
        body = pb.LeaseKeepAliveRequest(ID=lease).SerializeToString()
        data = await self._post_to_leader(url, RENEW_PATH, body)
        if data is None:
            return 0
        response = _parse_response(pb.LeaseKeepAliveResponse, data)
        if lease != response.ID:
            raise RetryableForwardError("lease: renew id mismatch")
        return int(response.TTL)

    # Renewing, on the leader

    def can_renew_now(self, now: float) -> bool:
        """Whether this member is certainly the leader, and may use its lessor without waiting."""
        return (
            self.lessor.primary
            and self.leadership.can_skip_quorum_check(now)
            and (self.fast_keep_alive or self.apply_waiter.is_caught_up())
            # Only a coroutine can wait at a failpoint.
            and not (failpoint.active and failpoint.any_enabled(*_RENEWAL_FAILPOINTS))
        )

    async def renew_as_leader(self, leases: Sequence[LeaseID]) -> list[int]:
        """Renew the leases that need nothing from the log. Return their TTLs, and `PENDING` for the
        other leases.

        Raises:
            NotPrimaryError: this member is not the leader, or has only just become the leader.
            RequestFailedError: this member cannot determine whether it is the leader.
            EtcdError: FastLeaseKeepAlive is off, and too many entries have not been applied yet.
        """
        if not self.leadership.raft.is_leader:
            raise NotPrimaryError
        # This precedes the quorum check, whose result would be stale after a delay.
        await failpoint.hit_async("beforeCheckpointInLeaseRenew")
        await self._confirm_leadership(leases)
        if not self.fast_keep_alive:
            await self.apply_waiter.wait_until_caught_up()
        return self.renew_now(leases)

    async def resolve_as_leader(self, leases: Sequence[LeaseID]) -> list[int]:
        """Like `renew_as_leader`, but wait for the log, and return 0 for a lease that does not
        exist.

        As in etcd, an expired lease is `PENDING` until it has really been revoked. Otherwise, the
        client could still see keys of a lease that was reported as expired.
        """
        await self._confirm_leadership(leases)
        try:
            # An unknown lease may be granted by an entry that has not been applied here yet.
            await self.apply_waiter.wait_until_caught_up()
        except errors.TimeoutWaitAppliedIndex:
            return self.renew_now(leases)
        await self.confirm_if_unknown(*leases)
        await self._clear_checkpoints(leases)
        return self.renew_now(leases, if_unknown=0)

    async def renew_one_as_leader(self, lease: LeaseID) -> int:
        """Return the new TTL of a lease, or 0 if it does not exist, however long that takes. Raises
        the same errors as `renew_as_leader`."""
        (ttl,) = await self.renew_as_leader((lease,))
        while ttl == PENDING:
            (ttl,) = await self.resolve_as_leader((lease,))
            if ttl == PENDING:
                await asyncio.sleep(PENDING_RETRY_SECONDS)
        return ttl

    async def _confirm_leadership(self, leases: Sequence[LeaseID]) -> None:
        if not self.leadership.can_skip_quorum_check(self.leadership.loop.time()):
            # The leases must not expire while the response waits for the quorum.
            for lease in leases:
                self.lessor.postpone_expiry(lease, self.clock())
        if not await self.leadership.ensure_leadership():
            if not self.leadership.raft.is_leader:
                raise NotPrimaryError  # forward the request to the new leader
            # etcd's error message for this case.
            raise RequestFailedError(str(NotPrimaryError()))

    async def confirm_if_unknown(self, *leases: LeaseID) -> None:
        """Do a linearizable read before a lease is reported as missing, because a newer leader may
        have granted it. Raises EtcdError or RequestFailedError without a quorum."""
        is_sole_leader = self.lessor.primary and self.leadership.raft.is_sole_voter
        if not (is_sole_leader or all(map(self.lessor.has_lease, leases))):
            await wait_for_read_index(self.leadership.reads)

    async def _clear_checkpoints(self, leases: Sequence[LeaseID]) -> None:
        """Make all members forget the remaining time that was logged for these leases. Otherwise,
        the next leader would use it, although the leases have their full time again."""
        request = pb.LeaseCheckpointRequest()
        for id in dict.fromkeys(leases):
            lease = self.lessor.get(id)
            if lease is not None and lease.has_checkpoint() and lease.is_renewable(self.clock()):
                request.checkpoints.add(ID=id, remaining_TTL=0)
        if request.checkpoints:
            await propose_and_wait(self.proposer, "lease_checkpoint", request)

    def renew_now(self, leases: Sequence[LeaseID], *, if_unknown: int = PENDING) -> list[int]:
        """Like `renew_as_leader`, for a caller that has confirmed the leadership."""
        now, ttls = self.clock(), []
        for lease in leases:
            try:
                ttls.append(self.lessor.renew(lease, now))
            except errors.LeaseNotFound:
                ttls.append(if_unknown)
            except (LeaseExpiredError, CheckpointResetRequiredError):
                # The lease must not expire while its checkpoint is being cleared.
                self.lessor.postpone_expiry(lease, now)
                ttls.append(PENDING)
        return ttls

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
        """Add the keys of a lease to the result of `get_local_ttl`. All are from one revision."""
        id, store = LeaseID(response.ID), self.store
        if not self.lessor.has_lease(id):
            return  # in a database that etcd has repaired, keys may still refer to it
        await self._wait_for_write_txn()
        pages = list(islice(store.index.iter_lease_keys(id), _PAGES_LISTED_AT_ONCE))
        if len(pages) < _PAGES_LISTED_AT_ONCE:
            response.keys.extend(sorted(chain.from_iterable(pages)))
        else:
            pages.clear()
            # The index must not be flushed meanwhile. A flush has to wait for only one listing.
            async with self._key_listing_lock, store.backend.index_file.lock:
                await self._wait_for_write_txn()
                index = store.index.copy_leases()
                for keys in index.iter_lease_keys(id):  # etcd does not sort them either
                    response.keys.extend(keys)
                    await asyncio.sleep(0)
        if not (response.keys or self.lessor.has_lease(id)):
            response.TTL, response.grantedTTL = -1, 0  # it was revoked in the meantime

    async def _wait_for_write_txn(self) -> None:
        while self.store.in_write_txn:  # noqa: ASYNC110 # it takes a step in each iteration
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
            max_body=_MAX_MESSAGE_BYTES,
        )
        if response.status == 404:
            return None
        # This includes status 400, which a member returns if it is no longer the leader.
        if response.status != 200:
            raise RetryableForwardError(response.body.decode(errors="replace"))
        return response.body


def _fail_renewals(renewals: list[_Renewal], error: Exception) -> None:
    for renewal in renewals:
        if not renewal.ttl.done():
            renewal.ttl.set_exception(error)


def _parse_response(message_type: Any, data: bytes) -> Any:
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        raise RetryableForwardError(str(error)) from error
