"""Serves the non-gRPC HTTP requests of other members. Paths, responses and status codes are the
same as in etcd, except for batches of lease renewals, which etcd does not have."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

from google.protobuf.message import DecodeError

from kvorum._common import errors, failpoint
from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._common.types import LeaseID, MemberID
from kvorum._member.lease.lessor import NotPrimaryError
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.mvcc.store import Store
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.server.cluster.lease_forward import (
    BATCH_PATH,
    BATCH_SIZE,
    INTERNAL_PATH,
    PENDING_BATCH_PATH,
    RENEW_PATH,
    LeaseForwarder,
    decode_batch,
    encode_batch,
)
from kvorum._member.server.cluster.membership_changes import (
    PROMOTE_PATH,
    MembershipManager,
    format_error_for_peer,
    members_to_json,
)
from kvorum._member.server.cluster.peer_hashes import HASH_PATH, HashKVHandler
from kvorum._member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.versions.cluster_version import encode_version_response
from kvorum._wire.http2.server.http_messages import (
    Headers,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    HttpResult,
    method_not_allowed_response,
    text_response,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import leasepb

MAX_LEASE_REQUEST_BYTES: Final = 64 * 1024
"""Maximum size of a request about a lease, in bytes."""

_JSON_HEADER: Final = ("Content-Type", "application/json")
_DECIMAL_ID_PATTERN: Final = re.compile(r"\d{1,20}", re.ASCII)
_APPLY_TIMEOUT_TEXT: Final = "waiting for node to catch up its applied index has timed out"
_LEASE_NOT_FOUND_TEXT: Final = "lease not found"

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class PeerHttpHandlers:
    """The handlers, and the components that they need. ``check_root`` raises an
    `EtcdError` unless a token belongs to a user with the role root, or authentication is
    disabled."""

    cluster: RaftCluster
    store: Store
    members: MembershipManager
    leases: LeaseForwarder
    reads: LinearizableReadQueue
    storage_version: Callable[[], str]
    check_root: Callable[[str], None]

    def __post_init__(self) -> None:
        # This header shows the requesting member that it has reached its own cluster.
        self._cluster_id_headers: Headers = [(CLUSTER_ID_HEADER, f"{self.cluster.id:x}")]

    def get_handlers_by_path(self) -> dict[str, HttpHandler]:
        """Return the handlers. A path that ends with a slash also matches all paths below it."""
        return {
            "/members": partial(_require_http_method, "GET", self._handle_member_list),
            PROMOTE_PATH: partial(_require_http_method, "POST", self._handle_promote),
            RENEW_PATH: partial(
                self._handle_lease_request, pb.LeaseKeepAliveRequest, self._handle_lease_renew
            ),
            INTERNAL_PATH: partial(
                self._handle_lease_request, leasepb.LeaseInternalRequest, self._handle_lease_ttl
            ),
            "/version": partial(_require_http_method, "GET", self._handle_version),
            "/downgrade/enabled": partial(
                _require_http_method, "GET", self._handle_downgrade_enabled
            ),
            HASH_PATH: partial(
                _require_http_method, "GET", HashKVHandler(self.cluster, self.store).handle
            ),
        }

    def get_batch_handlers_by_path(self) -> dict[str, HttpHandler]:
        """Return the handlers for the paths that only Kvorum has."""
        handle = partial(_require_http_method, "POST", self._handle_renewal_batch)
        return {BATCH_PATH: handle, PENDING_BATCH_PATH: handle}

    def _make_error_response(self, status: int, text: str) -> HttpResponse:
        response = text_response(status, text)
        response.headers.extend(self._cluster_id_headers)
        return response

    # Members

    def _handle_member_list(self, request: HttpRequest) -> HttpResponse:
        del request
        # From memory, without a quorum, because a joining member queries several members, and uses
        # the first response.
        return self._make_members_response(self.cluster.sorted_members())

    def _make_members_response(self, members: Sequence[ClusterMember]) -> HttpResponse:
        return HttpResponse(
            200, members_to_json(members), [_JSON_HEADER, *self._cluster_id_headers]
        )

    async def _handle_promote(self, request: HttpRequest) -> HttpResponse:
        text = unquote(request.path).removeprefix(PROMOTE_PATH)
        # In this path, etcd writes ids as decimal numbers. Everywhere else it uses hex.
        if not _DECIMAL_ID_PATTERN.fullmatch(text) or int(text) >= 1 << 64:
            return self._make_error_response(404, f"member {text} not found in cluster")
        member = MemberID(int(text))
        try:
            token = request.header("authorization")
            # The token belongs to the client whose request was forwarded by another member.
            self.check_root(token)
            return self._make_members_response(await self.members.promote(member, token=token))
        except (EtcdError, RequestFailedError) as error:
            lg.warn("failed to promote a member", member_id=f"{member:x}", error=str(error))
            return self._make_promote_error_response(error)

    def _make_promote_error_response(self, error: Exception) -> HttpResponse:
        if isinstance(error, errors.MemberNotFound):
            return self._make_error_response(404, format_error_for_peer(error))
        if isinstance(error, errors.MemberNotLearner | errors.LearnerNotReady):
            return self._make_error_response(412, format_error_for_peer(error))
        # etcd does not reveal the reason for any other error. It is in this member's log.
        body = b'{"message":"Internal Server Error"}'
        return HttpResponse(500, body, [_JSON_HEADER, *self._cluster_id_headers])

    # Leases, for members that are not the leader

    async def _handle_lease_request(
        self,
        message_type: Any,
        handle: Callable[[Any], Awaitable[HttpResponse]],
        request: HttpRequest,
    ) -> HttpResponse:
        if request.method != "POST":
            return text_response(405, "Method Not Allowed")
        # A valid request is only a few bytes long. etcd accepted any length here until 3.7.1.
        if len(request.body) > MAX_LEASE_REQUEST_BYTES:
            return text_response(413, "request body too large")
        try:
            message = message_type.FromString(request.body)
        except DecodeError:
            return text_response(400, "error unmarshalling request")
        return await handle(message)

    async def _handle_lease_renew(self, request: pb.LeaseKeepAliveRequest) -> HttpResponse:
        await failpoint.hit_async("beforeServeHTTPLeaseRenew")
        try:
            ttl = await self.leases.renew_one_as_leader(LeaseID(request.ID))
        except (NotPrimaryError, RequestFailedError, EtcdError) as error:
            # For example, this member may no longer be the leader. The requesting member then looks
            # for the new leader.
            return text_response(400, str(error))
        if not ttl:
            return text_response(404, _LEASE_NOT_FOUND_TEXT)
        return _make_protobuf_response(pb.LeaseKeepAliveResponse(ID=request.ID, TTL=ttl))

    def _handle_renewal_batch(self, request: HttpRequest) -> HttpResult:
        if len(request.body) % 8 or len(request.body) > 8 * BATCH_SIZE:
            return text_response(400, "invalid batch of lease IDs")
        leases = decode_batch(request.body)
        if request.path == BATCH_PATH and self.leases.can_renew_now(self.leases.clock()):
            return _make_batch_response(self.leases.renew_now(leases))
        return self._wait_and_renew_batch(request.path, leases)

    async def _wait_and_renew_batch(self, path: str, leases: Sequence[LeaseID]) -> HttpResponse:
        try:
            if path == PENDING_BATCH_PATH:
                return _make_batch_response(await self.leases.resolve_as_leader(leases))
            await failpoint.hit_async("beforeServeHTTPLeaseRenew")
            return _make_batch_response(await self.leases.renew_as_leader(leases))
        except (NotPrimaryError, RequestFailedError, EtcdError) as error:
            return text_response(400, str(error))

    async def _handle_lease_ttl(self, request: leasepb.LeaseInternalRequest) -> HttpResponse:
        try:
            # The lease may be granted by a committed entry that has not been applied yet.
            await self.leases.apply_waiter.wait_until_caught_up()
        except errors.TimeoutWaitAppliedIndex:
            # The requesting member retries, see `RetryableForwardError`.
            return text_response(408, _APPLY_TIMEOUT_TEXT)
        await failpoint.hit_async("beforeLookupWhenForwardLeaseTimeToLive")
        ttl_request = request.LeaseTimeToLiveRequest
        try:
            await self.leases.confirm_if_unknown(LeaseID(ttl_request.ID))
            ttl_response = self.leases.get_local_ttl(LeaseID(ttl_request.ID))
        except (EtcdError, RequestFailedError):
            return text_response(500, str(NotPrimaryError()))
        if not ttl_response.grantedTTL:
            return text_response(404, _LEASE_NOT_FOUND_TEXT)
        if ttl_request.keys:
            await self.leases.add_attached_keys(ttl_response)
        # An etcd member crashes if a response has no header, not even an empty one.
        ttl_response.header.SetInParent()
        response = leasepb.LeaseInternalResponse()
        response.LeaseTimeToLiveResponse.CopyFrom(ttl_response)
        return _make_protobuf_response(response)

    # Versions

    def _handle_version(self, request: HttpRequest) -> HttpResponse:
        del request
        # From this response, the leader determines the lowest release among the members
        # (`cluster_version`).
        body = encode_version_response(self.cluster.version, self.storage_version())
        return HttpResponse(200, body, [_JSON_HEADER])

    async def _handle_downgrade_enabled(self, request: HttpRequest) -> HttpResponse:
        del request
        try:
            # A starting member uses this response to decide whether it may join, so it must be up
            # to date.
            await wait_for_read_index(self.reads)
        except (EtcdError, RequestFailedError) as error:
            return self._make_error_response(500, f"failed linearized read: {error}")
        body = b"true" if self.cluster.downgrade_target else b"false"
        return HttpResponse(200, body, [("Content-Type", "text/plain"), *self._cluster_id_headers])


def _require_http_method(method: str, handler: HttpHandler, request: HttpRequest) -> HttpResult:
    """Call ``handler`` if the request has the given HTTP method. Otherwise, return status 405."""
    return handler(request) if request.method == method else method_not_allowed_response(method)


def _make_batch_response(ttls: Sequence[int]) -> HttpResponse:
    return HttpResponse(200, encode_batch(ttls), [("Content-Type", "application/octet-stream")])


def _make_protobuf_response(message: Any) -> HttpResponse:
    headers = [("Content-Type", "application/protobuf")]
    return HttpResponse(200, message.SerializeToString(), headers)
