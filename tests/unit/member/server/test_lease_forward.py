"""Tests for lease requests on followers, and on leaders that must confirm their leadership."""

from __future__ import annotations

import asyncio
import gc
import weakref
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.lessor_helpers import (
    apply_lease_checkpoint,
    apply_lease_grant,
    apply_lease_revoke,
)
from kvorum._common import errors
from kvorum._common.types import Index, LeaseID, MemberID
from kvorum._member.lease.lessor import Lessor
from kvorum._member.membership import ClusterMember
from kvorum._member.server.cluster import leader_forward, lease_forward
from kvorum._member.server.cluster.lease_forward import (
    BATCH_PATH,
    BATCH_SIZE,
    PENDING,
    PENDING_BATCH_PATH,
    LeaseForwarder,
    decode_batch,
    encode_batch,
)
from kvorum._member.server.consensus.awaitable_requests import RequestFailedError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import leasepb
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    THIRD_ID,
    FakeHttpResponse,
    MembershipHarness,
    RecordedRequest,
    make_member,
    make_peer_url,
    run_in_new_loop,
)

LEASE_ID = LeaseID(7)


class LeaseForwardHarness(MembershipHarness):
    """A member with a lessor and a lease forwarder. ``clock`` is the lessor's current time."""

    def __init__(
        self, *, timeout: float = 5.0, fast: bool = True, checkpoints: bool = False
    ) -> None:
        super().__init__([make_member(LOCAL_ID), make_member(SECOND_ID)], timeout=timeout)
        self.clock = 0.0
        self.lessor = Lessor(lambda key, value: None, lambda key: None, checkpoints=checkpoints)
        self.leases = LeaseForwarder(
            lessor=self.lessor,
            proposer=self.proposer,
            leadership=self.leadership,
            apply_waiter=self.apply_waiter,
            forwarder=self.leader_forwarder,
            fast_keep_alive=fast,
            clock=lambda: self.clock,
            spawn=self.loop.create_task,
            store=None,
        )

    def become_leader(self) -> None:
        self.lessor.promote(self.clock, 1.0)
        self.set_leader(LOCAL_ID)


def make_follower() -> LeaseForwardHarness:
    harness = LeaseForwardHarness()
    harness.set_leader(SECOND_ID)
    return harness


def make_keepalive_response(ttl: int, lease: int = LEASE_ID) -> FakeHttpResponse:
    return FakeHttpResponse(200, pb.LeaseKeepAliveResponse(ID=lease, TTL=ttl).SerializeToString())


def make_batch_response(*ttls: int) -> FakeHttpResponse:
    return FakeHttpResponse(200, encode_batch(ttls))


def respond_like_etcd(request: RecordedRequest) -> FakeHttpResponse:
    """Respond with the lease's ID as its TTL. The lease 0 does not exist."""
    lease = request.path == "/leases" and pb.LeaseKeepAliveRequest.FromString(request.body).ID
    return make_keepalive_response(lease, lease) if lease else FakeHttpResponse(404)


def respond_like_kvorum(request: RecordedRequest) -> FakeHttpResponse:
    """Respond with each lease's ID as its TTL."""
    return FakeHttpResponse(200, request.body)


def hold_responses(harness: LeaseForwardHarness) -> asyncio.Event:
    """Record requests immediately, but delay their responses until the event is set."""
    released, request = asyncio.Event(), harness.http.request

    async def request_and_wait(*args: Any, **kwargs: Any) -> FakeHttpResponse:
        response = await request(*args, **kwargs)
        await released.wait()
        return response

    harness.http.request = request_and_wait
    return released


@run_in_new_loop
async def test_follower_forwards_renewals_in_batches() -> None:
    harness = make_follower()
    harness.http.handler = respond_like_kvorum
    leases = [LeaseID(n) for n in range(1, 3 * BATCH_SIZE + 1)]
    assert await asyncio.gather(*map(harness.leases.renew, leases)) == leases
    assert [request.path for request in harness.http.requests] == [BATCH_PATH] * 3


@run_in_new_loop
async def test_renewals_do_not_wait_for_responses_of_distant_leader() -> None:
    """However long the round trip is, every renewal is on its way before the first response."""
    harness = make_follower()
    harness.http.handler = respond_like_kvorum
    released, renewals = hold_responses(harness), []
    for count in range(1, 11):
        renewals += [harness.leases.renew(LEASE_ID, client) for client in range(600)]
        await poll_until(lambda count=count: len(harness.http.requests) == count)
    released.set()
    assert await asyncio.gather(*renewals) == [LEASE_ID] * 6000
    assert len(harness.http.requests) == 10


@run_in_new_loop
async def test_pending_renewal_is_repeated_alone_until_it_is_canceled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lease_forward, "PENDING_RETRY_SECONDS", 0.0)
    harness = make_follower()
    harness.http.handler = respond_like_kvorum
    pending, other = map(harness.leases.renew, (LeaseID(PENDING), LEASE_ID))
    assert await other == LEASE_ID
    await poll_until(lambda: len(harness.http.requests) >= 4)
    assert [(r.path, decode_batch(r.body)) for r in harness.http.requests[1:4]] == [
        (path, (PENDING,)) for path in (PENDING_BATCH_PATH, BATCH_PATH, PENDING_BATCH_PATH)
    ]
    pending.cancel()
    await poll_until(lambda: len(asyncio.all_tasks()) <= 2)  # the test and its timeout


@run_in_new_loop
async def test_etcd_leader_gets_single_renewals_until_it_is_replaced() -> None:
    harness = make_follower()
    harness.http.handler = respond_like_etcd
    assert await harness.leases.renew(LEASE_ID) == LEASE_ID
    assert await harness.leases.renew(LeaseID(0)) == 0
    assert [request.path for request in harness.http.requests] == [BATCH_PATH, *["/leases"] * 2]
    headers = {"Content-Type": "application/protobuf"}
    expected = RecordedRequest("POST", make_peer_url(SECOND_ID), "/leases", headers, b"\x08\x07")
    assert harness.http.requests[1] == expected
    harness.set_leader(SECOND_ID)
    harness.http.handler = respond_like_kvorum
    assert await harness.leases.renew(LEASE_ID) == LEASE_ID
    assert harness.http.requests[-1].path == BATCH_PATH


@run_in_new_loop
async def test_leader_known_to_run_etcd_gets_no_batch() -> None:
    harness = make_follower()
    harness.etcd_members.add(SECOND_ID)
    harness.http.handler = respond_like_etcd
    assert await harness.leases.renew(LEASE_ID) == LEASE_ID
    assert [request.path for request in harness.http.requests] == ["/leases"]


@pytest.mark.parametrize("leader", [SECOND_ID, MemberID(0)], ids=["elected", "during_election"])
@run_in_new_loop
async def test_kvorum_leader_gets_batches_beside_etcd_member(leader: MemberID) -> None:
    harness = make_follower()
    harness.cluster.add(make_member(THIRD_ID))
    harness.etcd_members.add(THIRD_ID)
    harness.http.handler = respond_like_kvorum
    harness.set_leader(leader)
    renewal = harness.leases.renew(LEASE_ID)
    harness.set_leader(SECOND_ID)
    assert await renewal == LEASE_ID
    assert [request.path for request in harness.http.requests] == [BATCH_PATH]


@pytest.mark.parametrize("leader", [respond_like_etcd, respond_like_kvorum])
@run_in_new_loop
async def test_canceled_renewals_do_not_pile_up_behind_silent_leader(
    leader: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_forward, "RENEWALS_IN_FLIGHT", 10)
    harness = make_follower()
    harness.http.handler = leader
    await harness.leases.renew(LEASE_ID)
    released, canceled = hold_responses(harness), weakref.WeakSet[Any]()
    for _ in range(200):
        renewal = harness.leases.renew(LEASE_ID)
        canceled.add(renewal)
        await asyncio.sleep(0)
        renewal.cancel()
    renewal = harness.leases.renew(LEASE_ID)
    for _ in range(5):
        await asyncio.sleep(0)
    gc.collect()
    assert len(canceled) <= 10
    released.set()
    assert await renewal == LEASE_ID


@run_in_new_loop
async def test_waiting_renewals_are_sent_when_leader_turns_out_to_be_etcd(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lease_forward, "RENEWALS_IN_FLIGHT", 2)
    harness = make_follower()
    harness.http.handler = respond_like_etcd
    renewals = [harness.leases.renew(LEASE_ID) for _ in range(10)]
    await poll_until(lambda: all(renewal.done() for renewal in renewals))


@run_in_new_loop
async def test_connections_to_distant_etcd_leader_grow_gradually_as_needed() -> None:
    harness = make_follower()
    harness.http.handler = respond_like_etcd
    await harness.leases.renew(LEASE_ID)
    harness.http.requests.clear()
    released, started_at = hold_responses(harness), harness.loop.time()
    renewals = [harness.leases.renew(LEASE_ID, client) for client in range(200)]
    await poll_until(lambda: len(harness.http.requests) == 200)
    paced_count = (harness.loop.time() - started_at) / leader_forward.CONNECT_INTERVAL_SECONDS
    assert paced_count + leader_forward.CONNECT_BURST >= 199
    released.set()
    assert await asyncio.gather(*renewals) == [LEASE_ID] * 200


@pytest.mark.parametrize(
    "response",
    [
        FakeHttpResponse(400, b"not a primary lessor\n"),
        FakeHttpResponse(408, b"waiting"),
        FakeHttpResponse(500, b""),
        FakeHttpResponse(200, b"\xff"),
        make_batch_response(30, 30),
        ConnectionResetError(),
        TimeoutError(),
    ],
)
@run_in_new_loop
async def test_renewal_is_retried_after_inconclusive_response(
    response: FakeHttpResponse | Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_forward, "RETRY_INTERVAL_SECONDS", 0.0)
    harness = make_follower()
    responses = [response, response, make_batch_response(30)]
    harness.http.handler = lambda request: responses.pop(0)
    assert await harness.leases.renew(LEASE_ID) == 30


@run_in_new_loop
async def test_requests_fail_if_no_leader_responds_in_time() -> None:
    harness = LeaseForwardHarness(timeout=0.1)
    harness.set_leader(SECOND_ID)
    with pytest.raises(errors.Timeout):
        await harness.leases.renew(LEASE_ID)
    with pytest.raises(errors.Timeout):
        await harness.leases.time_to_live(LEASE_ID, keys=False)
    harness.set_leader(MemberID(0))
    with pytest.raises(errors.NoLeader):
        await harness.leases.renew(LEASE_ID)


@run_in_new_loop
async def test_leader_change_abandons_request_to_partitioned_leader() -> None:
    """The old leader will never respond, so the request is sent to the new leader instead."""
    harness = make_follower()
    harness.cluster.add(make_member(THIRD_ID))
    never = asyncio.get_running_loop().create_future()

    async def hang_on_old_leader(
        method: str, url: str, path: str, **fields: object
    ) -> FakeHttpResponse:
        if url == make_peer_url(SECOND_ID):
            await never
        return make_batch_response(30)

    harness.http.request = hang_on_old_leader
    task = harness.leases.renew(LEASE_ID)
    for leader in (SECOND_ID, MemberID(0), THIRD_ID):
        await asyncio.sleep(0.01)
        assert not task.done()
        harness.set_leader(leader)
    assert await task == 30


@run_in_new_loop
async def test_url_that_hangs_is_no_longer_preferred() -> None:
    harness = make_follower()
    first, second = "http://first:2380", "http://second:2380"
    harness.cluster.add(ClusterMember(THIRD_ID, (first, second), "c"))
    harness.set_leader(THIRD_ID)
    responses = [FakeHttpResponse(400), *[make_batch_response(30)] * 3]
    harness.http.handler = lambda request: responses.pop(0)
    await harness.leases.renew(LEASE_ID)
    released, harness.leader_forwarder.timeout = hold_responses(harness), 1
    with pytest.raises(errors.Timeout):
        await harness.leases.renew(LEASE_ID)
    released.set()
    await harness.leases.renew(LEASE_ID)
    assert [request.url for request in harness.http.requests] == [first, second, second, first]


@run_in_new_loop
async def test_clients_take_turns_if_all_connections_are_in_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader_forward, "MAX_CONNECTIONS", 1)
    harness = make_follower()
    harness.http.handler = respond_like_etcd
    await harness.leases.renew(LEASE_ID)
    harness.http.requests.clear()
    clients = {LeaseID(1): "a", LeaseID(2): "a", LeaseID(3): "a", LeaseID(4): "b"}
    await asyncio.gather(*(harness.leases.renew(*item) for item in clients.items()))
    # The single request from client "b" overtakes a queued request from client "a".
    assert [request.body[-1] for request in harness.http.requests] == [1, 2, 4, 3]


@run_in_new_loop
async def test_new_leader_renews_once_its_lessor_is_primary() -> None:
    harness = make_follower()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.set_leader(LOCAL_ID)
    task = harness.leases.renew(LEASE_ID)
    await asyncio.sleep(0.01)
    assert not task.done()
    harness.lessor.promote(0.0, 1.0)
    assert await task == 30


@run_in_new_loop
async def test_renewal_of_unknown_lease_waits_for_committed_entries() -> None:
    harness = LeaseForwardHarness()
    harness.become_leader()
    harness.raft.committed = Index(5)
    task = harness.leases.renew(LEASE_ID)
    await asyncio.sleep(0.01)
    assert not task.done()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.set_applied_index(5)
    assert await task == 30


@run_in_new_loop
async def test_unconfirmed_leader_does_not_renew() -> None:
    """Renewing would be unsafe, because another member may have become the leader and revoked the
    lease."""
    harness = LeaseForwardHarness()
    harness.become_leader()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.raft.quorum_confirmed_at = harness.loop.time() - 1.0
    harness.reads.close(errors.Stopped)
    with pytest.raises(RequestFailedError, match="not a primary lessor"):
        await harness.leases.renew(LEASE_ID)


@run_in_new_loop
async def test_renewal_at_replaced_leader_goes_to_next_leader() -> None:
    """The quorum check reveals that this member is no longer the leader."""
    harness = LeaseForwardHarness()
    harness.become_leader()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.raft.quorum_confirmed_at = harness.loop.time() - 1.0
    harness.http.handler = lambda request: make_batch_response(29)
    harness.confirms_reads = False
    task = harness.leases.renew(LEASE_ID)
    await asyncio.sleep(0.01)
    assert not task.done()
    harness.confirms_reads = True
    harness.reads.retry_read_index()
    harness.set_leader(SECOND_ID)
    assert await task == 29


@run_in_new_loop
async def test_renewal_of_expired_lease_waits_for_revocation() -> None:
    harness = LeaseForwardHarness()
    harness.become_leader()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.clock = 40.0
    task = harness.leases.renew(LEASE_ID)
    await asyncio.sleep(0.01)
    assert not task.done()
    apply_lease_revoke(harness.lessor, LEASE_ID)
    assert await task == 0


@run_in_new_loop
async def test_deposed_leader_forwards_pending_renewal() -> None:
    harness = LeaseForwardHarness()
    harness.become_leader()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.clock = 40.0
    harness.http.handler = lambda request: make_batch_response(29)
    task = harness.leases.renew(LEASE_ID)
    await asyncio.sleep(0)
    harness.lessor.demote()
    harness.set_leader(SECOND_ID)
    assert await task == 29


@run_in_new_loop
async def test_renewal_clears_checkpoint_first() -> None:
    harness = LeaseForwardHarness(checkpoints=True)
    harness.become_leader()
    apply_lease_grant(harness.lessor, LEASE_ID, 1000, 0.0)
    apply_lease_checkpoint(harness.lessor, LEASE_ID, 500, 0.0)
    task = harness.leases.renew(LEASE_ID)
    (proposal,) = await harness.wait_for_proposals()
    assert harness.lessor.take_expired(999.0) == [], "the log may take a long time"
    assert proposal.kind == "lease_checkpoint"
    assert proposal.request.checkpoints[0].remaining_TTL == 0
    apply_lease_checkpoint(harness.lessor, LEASE_ID, 0, 0.0)
    proposal.caller.reply(b"")
    assert await task == 1000


@run_in_new_loop
async def test_follower_gets_time_to_live_from_leader() -> None:
    harness = make_follower()
    response = leasepb.LeaseInternalResponse()
    ttl_response = response.LeaseTimeToLiveResponse
    ttl_response.header.SetInParent()
    ttl_response.ID, ttl_response.TTL, ttl_response.grantedTTL = LEASE_ID, 12, 30
    ttl_response.keys.append(b"k")
    harness.http.handler = lambda request: FakeHttpResponse(200, response.SerializeToString())
    result = await harness.leases.time_to_live(LEASE_ID, keys=True)
    assert not result.HasField("header")
    assert (result.TTL, result.grantedTTL, list(result.keys)) == (12, 30, [b"k"])
    (request,) = harness.http.requests
    assert (request.path, request.body) == ("/leases/internal", b"\x0a\x04\x08\x07\x10\x01")


@run_in_new_loop
async def test_renewal_keeps_extension_of_new_leader() -> None:
    """The previous leader may renew the lease a moment later."""
    harness = LeaseForwardHarness()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.become_leader()
    assert await harness.leases.renew(LEASE_ID) == 30
    assert harness.lessor.take_expired(30.9) == []
    assert harness.lessor.take_expired(31.1) == [LEASE_ID]


@run_in_new_loop
async def test_lease_does_not_expire_during_quorum_check() -> None:
    harness = LeaseForwardHarness()
    harness.become_leader()
    apply_lease_grant(harness.lessor, LEASE_ID, 30, 0.0)
    harness.raft.quorum_confirmed_at = harness.loop.time() - 1.0
    harness.clock = 29.9
    task = harness.leases.renew(LEASE_ID)
    await asyncio.sleep(0)
    harness.clock = 30.5
    assert harness.lessor.take_expired(harness.clock) == []
    assert await task == 30


@run_in_new_loop
async def test_sole_voter_reports_unknown_lease_without_read() -> None:
    """The read could wait for a slow disk, and block the other renewals on the stream."""
    harness = LeaseForwardHarness()
    harness.raft.is_sole_voter = True
    harness.become_leader()
    harness.reads.close(errors.Stopped)
    assert await harness.leases.renew(LEASE_ID) == 0
