"""Leases asked about at a member that does not lead, and at one that does but is not sure of it."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import leasepb
from kvorum.common.types import Index, LeaseID, MemberID
from kvorum.member.lease.lessor import Lessor
from kvorum.member.server.cluster import to_leader
from kvorum.member.server.cluster.lease_forward import Leases
from kvorum.member.server.consensus.awaited import RequestFailed
from tests.harness.leases import checkpoint, grant, revoke
from tests.unit.member.server.members_kit import (
    ME,
    THREE,
    TWO,
    Asked,
    Bench,
    Reply,
    member,
    on_a_loop,
    url_of,
)

LEASE = LeaseID(7)


class LeaseBench(Bench):
    """``clock`` is the lessor's."""

    def __init__(
        self, *, timeout: float = 5.0, fast: bool = True, checkpoints: bool = False
    ) -> None:
        super().__init__([member(ME), member(TWO)], timeout=timeout)
        self.clock = 0.0
        self.lessor = Lessor(lambda key, value: None, lambda key: None, checkpoints=checkpoints)
        self.leases = Leases(
            lessor=self.lessor,
            proposer=self.proposer,
            leadership=self.leadership,
            catch_up=self.catch_up,
            to_leader=self.to_leader,
            fast=fast,
            now=lambda: self.clock,
        )

    def lead(self) -> None:
        self.lessor.promote(self.clock, 1.0)
        self.led_by(ME)


def following() -> LeaseBench:
    bench = LeaseBench()
    bench.led_by(TWO)
    return bench


def kept(ttl: int, lease: int = LEASE) -> Reply:
    return Reply(200, pb.LeaseKeepAliveResponse(ID=lease, TTL=ttl).SerializeToString())


@on_a_loop
async def test_a_follower_has_the_leader_renew() -> None:
    bench = following()
    bench.http.answer = lambda asked: kept(30)
    assert await bench.leases.renew(LEASE) == 30
    body = b"\x08\x07"
    headers = {"Content-Type": "application/protobuf"}
    assert bench.http.asked == [Asked("POST", url_of(TWO), "/leases", headers, body)]


@pytest.mark.parametrize(
    "reply",
    [
        Reply(400, b"not a primary lessor\n"),
        Reply(408, b"waiting"),
        Reply(500, b""),
        Reply(200, b"\xff"),
        kept(30, lease=8),
        ConnectionResetError(),
        TimeoutError(),
    ],
)
@on_a_loop
async def test_what_says_nothing_is_tried_again(
    reply: Reply | Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_leader, "PAUSE", 0.0)
    bench = following()
    replies = [reply, reply, kept(30)]
    bench.http.answer = lambda asked: replies.pop(0)
    assert await bench.leases.renew(LEASE) == 30


@on_a_loop
async def test_nobody_answers_in_time() -> None:
    bench = LeaseBench(timeout=0.1)
    bench.led_by(TWO)
    with pytest.raises(errors.Timeout):
        await bench.leases.renew(LEASE)
    with pytest.raises(errors.Timeout):
        await bench.leases.time_to_live(LEASE, keys=False)
    bench.led_by(MemberID(0))
    with pytest.raises(errors.NoLeader):
        await bench.leases.renew(LEASE)


@on_a_loop
async def test_a_leader_that_is_cut_off_is_not_waited_for() -> None:
    """It would never answer, and the next leader could."""
    bench = following()
    bench.cluster.add(member(THREE))
    never = asyncio.get_running_loop().create_future()

    async def request(method: str, url: str, path: str, **fields: object) -> Reply:
        if url == url_of(TWO):
            await never
        return kept(30)

    bench.http.request = request  # type: ignore[assignment,method-assign]
    task = asyncio.ensure_future(bench.leases.renew(LEASE))
    for leader in (TWO, MemberID(0), THREE):
        await asyncio.sleep(0.01)
        assert not task.done()
        bench.led_by(leader)
    assert await task == 30


@on_a_loop
async def test_a_client_takes_no_more_than_its_share(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(to_leader, "AT_A_TIME", 1)
    monkeypatch.setattr(to_leader, "MAX_WAITING", 2)
    bench = following()
    bench.led_by(MemberID(0))
    renewals = [asyncio.ensure_future(bench.leases.renew(LEASE, "a")) for _ in range(3)]
    await asyncio.sleep(0)
    with pytest.raises(errors.RequestTooManyRequests):
        await bench.leases.renew(LEASE, "a")
    renewals.append(asyncio.ensure_future(bench.leases.renew(LEASE, "b")))
    ended: list[int] = []
    for at, renewal in enumerate(renewals):
        renewal.add_done_callback(lambda _, at=at: ended.append(at))  # type: ignore[misc]
    bench.http.answer = lambda asked: kept(3)
    bench.led_by(TWO)
    assert await asyncio.gather(*renewals) == [3] * 4
    assert ended == [0, 3, 1, 2]  # a single request comes before a backlog


@on_a_loop
async def test_a_new_leader_renews_once_its_lessor_is_primary() -> None:
    bench = following()
    grant(bench.lessor, LEASE, 30, 0.0)
    bench.led_by(ME)
    task = asyncio.ensure_future(bench.leases.renew(LEASE))
    await asyncio.sleep(0.01)
    assert not task.done()
    bench.lessor.promote(0.0, 1.0)
    assert await task == 30


@on_a_loop
async def test_an_unknown_lease_may_be_on_its_way() -> None:
    bench = LeaseBench()
    bench.lead()
    bench.raft.committed = Index(5)
    task = asyncio.ensure_future(bench.leases.renew(LEASE))
    await asyncio.sleep(0)
    assert not task.done()
    grant(bench.lessor, LEASE, 30, 0.0)
    bench.apply_to(5)
    assert await task == 30


@on_a_loop
async def test_who_cannot_confirm_that_it_leads_does_not_renew() -> None:
    """It may have been replaced, and the lease be gone."""
    bench = LeaseBench()
    bench.lead()
    grant(bench.lessor, LEASE, 30, 0.0)
    bench.leadership._last_tick -= 1.0
    bench.reads.close(errors.Stopped)
    with pytest.raises(RequestFailed, match="not a primary lessor"):
        await bench.leases.renew(LEASE)


@on_a_loop
async def test_a_renewal_during_a_handover_goes_to_the_next_leader() -> None:
    """As the quorum tells who is asked whether it still leads."""
    bench = LeaseBench()
    bench.lead()
    grant(bench.lessor, LEASE, 30, 0.0)
    bench.raft.handing_over = True
    bench.http.answer = lambda asked: kept(29)
    task = asyncio.ensure_future(bench.leases.renew(LEASE))
    await asyncio.sleep(0)
    assert not task.done()
    bench.raft.handing_over = False
    bench.led_by(TWO)
    assert await task == 29


@on_a_loop
async def test_a_renewal_that_came_too_late_waits_for_the_end() -> None:
    bench = LeaseBench()
    bench.lead()
    grant(bench.lessor, LEASE, 30, 0.0)
    bench.clock = 40.0
    task = asyncio.ensure_future(bench.leases.renew(LEASE))
    await asyncio.sleep(0)
    assert not task.done()
    revoke(bench.lessor, LEASE)
    assert await task == 0


@on_a_loop
async def test_who_loses_the_lead_meanwhile_asks_the_next_leader() -> None:
    bench = LeaseBench()
    bench.lead()
    grant(bench.lessor, LEASE, 30, 0.0)
    bench.clock = 40.0
    bench.http.answer = lambda asked: kept(29)
    task = asyncio.ensure_future(bench.leases.renew(LEASE))
    await asyncio.sleep(0)
    bench.lessor.demote()
    bench.led_by(TWO)
    assert await task == 29


@on_a_loop
async def test_a_checkpoint_is_forgotten_first() -> None:
    bench = LeaseBench(checkpoints=True)
    bench.lead()
    grant(bench.lessor, LEASE, 1000, 0.0)
    checkpoint(bench.lessor, LEASE, 500, 0.0)
    task = asyncio.ensure_future(bench.leases.renew(LEASE))
    (proposal,) = await bench.proposed()
    assert proposal.kind == "lease_checkpoint"
    assert proposal.request.checkpoints[0].remaining_TTL == 0
    checkpoint(bench.lessor, LEASE, 0, 0.0)
    proposal.caller.reply(b"")
    assert await task == 1000


@on_a_loop
async def test_the_remaining_time_comes_from_the_leader() -> None:
    bench = following()
    reply = leasepb.LeaseInternalResponse()
    found = reply.LeaseTimeToLiveResponse
    found.header.SetInParent()
    found.ID, found.TTL, found.grantedTTL = LEASE, 12, 30
    found.keys.append(b"k")
    bench.http.answer = lambda asked: Reply(200, reply.SerializeToString())
    answer = await bench.leases.time_to_live(LEASE, keys=True)
    assert not answer.HasField("header")
    assert (answer.TTL, answer.grantedTTL, list(answer.keys)) == (12, 30, [b"k"])
    (asked,) = bench.http.asked
    assert (asked.path, asked.body) == ("/leases/internal", b"\x0a\x04\x08\x07\x10\x01")
