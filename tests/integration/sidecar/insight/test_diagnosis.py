"""Faults that are caused in real members, and what is said of them."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvorum import Client
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.traffic_past import Sender, Usage
from kvorum.testing import Cluster, Member
from kvorum.testing.members import Factory
from tests.harness.embedded import serving, story
from tests.harness.observing import insight_of
from tests.harness.rpc import RANGE
from tests.harness.wait import wait_for
from tests.integration.sidecar.insight.asking import ask, fill


def diagnosis(member: Member) -> pb.DiagnoseResponse:
    return ask(member, "Diagnose", pb.DiagnoseRequest(), pb.DiagnoseResponse)


def finding(asked: Member, rule: str, *, of: str = "", ended: bool = False) -> pb.Finding:
    """What a rule finds, as soon as it does. ``of`` is the member that has the fault."""

    def look() -> pb.Finding | None:
        for one in diagnosis(asked).findings:
            if one.rule == rule and of in ("", one.member) and one.HasField("ended") is ended:
                return one
        return None

    return wait_for(look, rule)


@pytest.mark.slow
def test_a_member_that_is_killed_and_comes_back(kvorum_cluster: Cluster) -> None:
    left, killed, other = kvorum_cluster.members
    diagnosis(left)
    killed.kill()
    silent = finding(left, "silent", of=killed.name)
    assert silent.fault == f"{killed.name} is not responding."
    # On a busy machine even a refusal can take longer than the question may.
    reasons = "Connection refused", "No response within 1 s"
    assert silent.figures.startswith(
        tuple(f"{why}. If another member fails, writes will stop." for why in reasons)
    )
    assert silent.HasField("since")
    assert diagnosis(left).facts[pb.Fact.FAILURES].answer == "Cannot survive a failure"

    other.pause()
    wait_for(lambda: diagnosis(left).facts[0].severity == pb.FAILING, "verdict")
    lost = finding(left, "no-majority")
    pairs = "m1 or m2", "m1 or m3", "m2 or m3"
    assert lost.figures.startswith(tuple(f"Start {pair} again." for pair in pairs))
    assert diagnosis(left).facts[pb.Fact.WRITES].answer == "Writes are refused"

    other.resume()
    killed.restart()
    assert finding(left, "no-majority", ended=True).fault == "Writes work again."
    assert diagnosis(left).facts[pb.Fact.WRITES].severity == pb.SOUND


@pytest.mark.slow
def test_the_odd_disk(kvorum_cluster: Cluster) -> None:
    slow = kvorum_cluster.members[1]
    slow.slow_disk(0.25)
    db = Client(kvorum_cluster.members[0].endpoint)

    def look() -> pb.Finding | None:
        db.put("a", "b")
        found = diagnosis(kvorum_cluster.members[0]).findings
        return next((one for one in found if one.rule == "slow-disk"), None)

    found = wait_for(look, "slow disk")
    assert found.member == slow.name
    assert found.command == f"kvorumctl member replace {slow.name}"


def test_a_full_database(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(quota_backend_bytes=1 << 20) as member:
        fill(Client(member.endpoint))
        assert finding(member, "full").severity == pb.FAILING

        # The size is known from the last commit, and there may have been room then.
        def is_full() -> bool:
            return finding(member, "full").command.startswith("kvorumctl compaction ")

        wait_for(is_full, "advice on what to do with a full database")


@pytest.mark.slow
@story
async def test_a_flood(tmp_path: Path) -> None:
    """Somebody who has asked once a second for an hour does so as fast as he can."""
    async with serving(tmp_path) as (member, client):
        insight = await insight_of(member)
        now = int(insight.known.unix_time())
        for start in range(now - now % 60 - 3600, now - 120, 60):
            usage = Usage()
            usage.calls = 60.0
            sender = Sender("", "127.0.0.1", "Range", b"/app/a")
            insight.traffic.past.add(start, 60, {sender: usage}, ())
        found: list[pb.Finding] = []
        while not found:
            await asyncio.gather(*(client.call(RANGE, key=b"/app/a") for _ in range(1000)))
            await insight_of(member)
            answer: pb.DiagnoseResponse = await insight.ask("Diagnose", pb.DiagnoseRequest())
            found = [one for one in answer.findings if one.rule == "flood"]
        assert found[0].address == "127.0.0.1"
        assert "Consider a watch." in found[0].figures


@story
async def test_the_verdict_does_not_wait_for_statistics(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, _):
        insight: Any = await insight_of(member)
        ask, over = insight.ask, asyncio.Event()

        async def busy(method: str, request: object) -> object:
            if method in ("Traffic", "Space"):
                await over.wait()
            return await ask(method, request)

        insight.ask = busy
        answer = await asyncio.wait_for(ask("Diagnose", pb.DiagnoseRequest()), 10)
        over.set()
        assert answer.facts[pb.Fact.WRITES].answer == "Writes work"
