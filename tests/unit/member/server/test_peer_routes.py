"""Tests that compare the responses of the peer HTTP endpoints with responses recorded from etcd."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from harness.lessor_helpers import apply_lease_grant
from kvorum._common import errors
from kvorum._common.types import Index, LeaseID
from kvorum._member.lease.lessor import Lessor
from kvorum._member.membership import conf_change_codec
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.server.cluster.lease_forward import (
    BATCH_PATH,
    BATCH_SIZE,
    PENDING,
    PENDING_BATCH_PATH,
    LeaseForwarder,
    encode_batch,
)
from kvorum._member.server.cluster.peer_routes import MAX_LEASE_REQUEST_BYTES, PeerHttpHandlers
from kvorum._member.server.consensus import apply_wait
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import leasepb
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    FakeHttpResponse,
    MembershipHarness,
    make_member,
    run_in_new_loop,
)

LEASE_ID = 7


class PeerRoutesHarness(MembershipHarness):
    def __init__(self, **settings: Any) -> None:
        super().__init__([make_member(LOCAL_ID), make_member(SECOND_ID, learner=True)], **settings)
        self.lessor = Lessor(lambda key, value: None, lambda key: None)
        self.index = LayeredIndex()
        self.leases = LeaseForwarder(
            lessor=self.lessor,
            proposer=self.proposer,
            leadership=self.leadership,
            apply_waiter=self.apply_waiter,
            forwarder=self.leader_forwarder,
            fast_keep_alive=True,
            clock=lambda: 0.0,
            spawn=self.loop.create_task,
            store=SimpleNamespace(index=self.index, in_write_txn=False),
        )
        handlers = PeerHttpHandlers(
            cluster=self.cluster,
            store=None,
            members=self.members,
            leases=self.leases,
            reads=self.reads,
            storage_version=lambda: "3.7.0",
            check_root=lambda token: None,
        )
        self.routes = handlers.get_handlers_by_path() | handlers.get_batch_handlers_by_path()

    async def send_request(
        self, method: str, path: str, body: bytes = b"", **headers: str
    ) -> HttpResponse:
        prefix = "/members/promote/"
        handler = self.routes[prefix if path.startswith(prefix) else path]
        request = HttpRequest(method, path, "", list(headers.items()), body, "1.1")
        response = handler(request)
        return response if isinstance(response, HttpResponse) else await response


def get_status_and_body(response: HttpResponse) -> tuple[int, bytes | Any]:
    return response.status, response.body


def get_header(response: HttpResponse, name: str) -> str:
    return {key.lower(): value for key, value in response.headers}.get(name.lower(), "")


@run_in_new_loop
async def test_members_endpoint_lists_members() -> None:
    harness = PeerRoutesHarness()
    response = await harness.send_request("GET", "/members")
    assert get_status_and_body(response) == (
        200,
        b'[{"id":161,"peerURLs":["http://a1.test:2380"],"name":"one"},'
        b'{"id":178,"peerURLs":["http://b2.test:2380"],"isLearner":true,"name":"two"}]\n',
    )
    assert get_header(response, "Content-Type") == "application/json"
    assert get_header(response, "X-Etcd-Cluster-ID") == "77"


@pytest.mark.parametrize(
    ("path", "method"),
    [
        ("/members", "GET"),
        ("/members/promote/1", "POST"),
        ("/version", "GET"),
        ("/downgrade/enabled", "GET"),
    ],
)
@run_in_new_loop
async def test_wrong_method_returns_405(path: str, method: str) -> None:
    harness = PeerRoutesHarness()
    for other in ("GET", "POST", "PUT", "HEAD"):
        if other != method:
            response = await harness.send_request(other, path)
            assert get_status_and_body(response) == (405, b"Method Not Allowed\n")
            assert get_header(response, "Allow") == method


@run_in_new_loop
async def test_downgrade_endpoint_reports_whether_enabled() -> None:
    harness = PeerRoutesHarness()
    response = await harness.send_request("GET", "/downgrade/enabled")
    assert get_status_and_body(response) == (200, b"false")
    assert get_header(response, "Content-Type") == "text/plain"
    assert get_header(response, "X-Etcd-Cluster-ID") == "77"
    harness.cluster.set_downgrade(True, "3.6.0")
    assert get_status_and_body(await harness.send_request("GET", "/downgrade/enabled")) == (
        200,
        b"true",
    )
    harness.reads.close(errors.Timeout)
    response = await harness.send_request("GET", "/downgrade/enabled")
    assert get_status_and_body(response) == (
        500,
        b"failed linearized read: etcdserver: request timed out\n",
    )


# Promotion


@run_in_new_loop
async def test_promote_endpoint_promotes_learner() -> None:
    harness = PeerRoutesHarness()
    harness.raft.match = {LOCAL_ID: 10, SECOND_ID: 10}
    harness.mark_connected(SECOND_ID)
    task = asyncio.ensure_future(harness.send_request("POST", f"/members/promote/{SECOND_ID}"))
    change, caller = await harness.wait_for_conf_change()
    assert change == conf_change_codec.make_promote_change(SECOND_ID)
    harness.cluster.promote(SECOND_ID)
    caller.reply(b"")
    response = await task
    assert response.status == 200
    assert b"isLearner" not in response.body
    assert get_header(response, "Content-Type") == "application/json"
    assert get_header(response, "X-Etcd-Cluster-ID") == "77"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (errors.MemberNotLearner, (412, b"membership: can only promote a learner member\n")),
        (errors.MemberNotFound, (404, b"membership: ID not found\n")),
        (errors.Timeout, (500, b'{"message":"Internal Server Error"}')),
    ],
)
@run_in_new_loop
async def test_promotion_errors_map_to_http_statuses(
    error: type[errors.EtcdError], expected: tuple[int, bytes]
) -> None:
    harness = PeerRoutesHarness()
    harness.raft.match = {LOCAL_ID: 10, SECOND_ID: 10}
    harness.mark_connected(SECOND_ID)
    task = asyncio.ensure_future(harness.send_request("POST", f"/members/promote/{SECOND_ID}"))
    _, caller = await harness.wait_for_conf_change()
    caller.fail(error.code, error.message)
    assert get_status_and_body(await task) == expected


@run_in_new_loop
async def test_promotion_is_forwarded_with_auth_token() -> None:
    harness = PeerRoutesHarness()
    harness.cluster.promote(SECOND_ID)
    harness.set_leader(SECOND_ID)
    harness.http.handler = lambda request: FakeHttpResponse(200, b"[]")
    response = await harness.send_request("POST", "/members/promote/5", authorization="secret")
    assert get_status_and_body(response) == (200, b"[]\n")
    assert [request.headers for request in harness.http.requests] == [{"Authorization": "secret"}]


# Leases


def make_primary_with_lease() -> PeerRoutesHarness:
    harness = PeerRoutesHarness()
    apply_lease_grant(harness.lessor, LeaseID(LEASE_ID), 30, 0.0)
    harness.index.put(b"k2", encode_rev_key(2), 2, LEASE_ID)
    harness.index.put(b"k1", encode_rev_key(3), 3, LEASE_ID)
    harness.lessor.promote(0.0, 1.0)
    return harness


def encode_keepalive_request(lease: int) -> bytes:
    return pb.LeaseKeepAliveRequest(ID=lease).SerializeToString()


def encode_ttl_request(lease: int, *, keys: bool = False) -> bytes:
    request = leasepb.LeaseInternalRequest()
    request.LeaseTimeToLiveRequest.ID = lease
    request.LeaseTimeToLiveRequest.keys = keys
    return request.SerializeToString()


@run_in_new_loop
async def test_lease_endpoint_renews_lease() -> None:
    harness = make_primary_with_lease()
    response = await harness.send_request("POST", "/leases", encode_keepalive_request(LEASE_ID))
    assert get_status_and_body(response) == (200, b"\x10\x07\x18\x1e")
    assert get_header(response, "Content-Type") == "application/protobuf"
    assert get_status_and_body(
        await harness.send_request("POST", "/leases", encode_keepalive_request(8))
    ) == (404, b"lease not found\n")


@run_in_new_loop
async def test_internal_lease_endpoint_returns_time_to_live() -> None:
    harness = make_primary_with_lease()
    response = await harness.send_request("POST", "/leases/internal", encode_ttl_request(LEASE_ID))
    assert get_status_and_body(response) == (200, bytes.fromhex("0a080a001007181f201e"))
    response = await harness.send_request(
        "POST", "/leases/internal", encode_ttl_request(LEASE_ID, keys=True)
    )
    result = leasepb.LeaseInternalResponse.FromString(response.body)
    assert list(result.LeaseTimeToLiveResponse.keys) == [b"k1", b"k2"]
    response = await harness.send_request("POST", "/leases/internal", encode_ttl_request(8))
    assert get_status_and_body(response) == (404, b"lease not found\n")


@run_in_new_loop
async def test_non_primary_lessor_rejects_lease_requests() -> None:
    harness = make_primary_with_lease()
    harness.lessor.demote()
    harness.set_leader(SECOND_ID)
    expected = (400, b"not a primary lessor\n")
    assert (
        get_status_and_body(
            await harness.send_request("POST", "/leases", encode_keepalive_request(LEASE_ID))
        )
        == expected
    )
    response = await harness.send_request("POST", "/leases/internal", encode_ttl_request(LEASE_ID))
    assert get_status_and_body(response) == (500, b"not a primary lessor\n")


@pytest.mark.parametrize("path", ["/leases", "/leases/internal"])
@run_in_new_loop
async def test_lease_endpoints_reject_invalid_requests(path: str) -> None:
    harness = make_primary_with_lease()
    assert get_status_and_body(await harness.send_request("GET", path)) == (
        405,
        b"Method Not Allowed\n",
    )
    assert get_header(await harness.send_request("GET", path), "Allow") == ""
    expected: tuple[int, bytes] = (400, b"error unmarshalling request\n")
    assert get_status_and_body(await harness.send_request("POST", path, b"\xff")) == expected
    large = b"\x0a" * (MAX_LEASE_REQUEST_BYTES + 1)
    assert get_status_and_body(await harness.send_request("POST", path, large)) == (
        413,
        b"request body too large\n",
    )


@run_in_new_loop
async def test_only_known_leases_are_renewed_while_entries_are_being_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(apply_wait, "APPLY_TIMEOUT_SECONDS", 0.01)
    harness = make_primary_with_lease()
    harness.raft.committed = Index(5)
    response = await harness.send_request("POST", "/leases", encode_keepalive_request(LEASE_ID))
    assert response.status == 200
    for path in (BATCH_PATH, PENDING_BATCH_PATH):
        response = await harness.send_request("POST", path, encode_batch([8, LEASE_ID]))
        assert get_status_and_body(response) == (200, encode_batch([PENDING, 30]))
    response = await harness.send_request("POST", "/leases/internal", encode_ttl_request(LEASE_ID))
    expected = (408, b"waiting for node to catch up its applied index has timed out\n")
    assert get_status_and_body(response) == expected


@pytest.mark.parametrize("path", [BATCH_PATH, PENDING_BATCH_PATH])
@run_in_new_loop
async def test_batches_must_be_valid_and_reach_a_confirmed_leader(path: str) -> None:
    harness = make_primary_with_lease()
    assert (await harness.send_request("GET", path)).status == 405
    for body in (b"\0" * 7, encode_batch([LEASE_ID] * (BATCH_SIZE + 1))):
        assert (await harness.send_request("POST", path, body)).status == 400
    harness.raft.quorum_confirmed_at = -1.0
    harness.reads.close(errors.Stopped)
    response = await harness.send_request("POST", path, encode_batch([LEASE_ID]))
    assert get_status_and_body(response) == (400, b"not a primary lessor\n")


@run_in_new_loop
async def test_lease_forwarder_and_handlers_are_compatible() -> None:
    """The follower calls the leader's handlers directly, without sockets."""
    leader, follower = make_primary_with_lease(), PeerRoutesHarness()
    follower.cluster.promote(SECOND_ID)
    follower.set_leader(SECOND_ID)

    async def forward_to_leader(
        method: str, url: str, path: str, **fields: Any
    ) -> FakeHttpResponse:
        response = await leader.send_request(method, path, fields["body"])
        return FakeHttpResponse(response.status, response.body)

    follower.http.request = forward_to_leader
    assert await follower.leases.renew(LeaseID(LEASE_ID)) == 30
    assert await follower.leases.renew(LeaseID(8)) == 0
    result = await follower.leases.time_to_live(LeaseID(LEASE_ID), keys=True)
    # The clock stands still, so the lease still has the new leader's extension of one second.
    assert (result.TTL, result.grantedTTL, list(result.keys)) == (31, 30, [b"k1", b"k2"])
    assert (await follower.leases.time_to_live(LeaseID(8), keys=True)).TTL == -1
