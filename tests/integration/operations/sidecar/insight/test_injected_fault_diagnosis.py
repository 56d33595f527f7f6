"""Inject faults into real members and check the diagnosis."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import async_test, run_embedded_member
from harness.grpc_client import RANGE
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from harness.polling import wait_for
from kvorum import Client
from kvorum._operations.sidecar.insight.traffic_history import TrafficCostTotals, TrafficGroupKey
from kvorum._wire.pb import insightpb as pb
from kvorum.testing import Cluster, Member
from kvorum.testing.members import Factory
from tests.integration.operations.sidecar.insight.blocking_insight_client import (
    call_insight,
    fill_database,
)

pytestmark = pytest.mark.realtime


def fetch_diagnosis(member: Member) -> pb.DiagnoseResponse:
    return call_insight(member, "Diagnose", pb.DiagnoseRequest(), pb.DiagnoseResponse)


def wait_for_finding(
    member: Member, rule: str, *, member_name: str = "", ended: bool = False
) -> pb.Finding:
    """Wait until ``rule`` produces a finding, and return the finding. If ``member_name`` is given,
    the finding must be about that member."""

    def poll() -> pb.Finding | None:
        for finding in fetch_diagnosis(member).findings:
            if (
                finding.rule == rule
                and member_name in ("", finding.member)
                and finding.HasField("ended") is ended
            ):
                return finding
        return None

    return wait_for(poll, rule)


@pytest.mark.slow
def test_member_failures_and_recovery_are_diagnosed(kvorum_cluster: Cluster) -> None:
    survivor, killed, other = kvorum_cluster.members
    fetch_diagnosis(survivor)
    killed.kill()
    unresponsive = wait_for_finding(survivor, "silent", member_name=killed.name)
    assert unresponsive.fault == f"{killed.name} is not responding."
    # On a busy machine, the request can time out before the connection is refused.
    reasons = "Connection refused", "No response within 1 s"
    assert unresponsive.figures.startswith(
        tuple(f"{reason}. If another member fails, writes will stop." for reason in reasons)
    )
    assert unresponsive.HasField("since")
    assert fetch_diagnosis(survivor).facts[pb.Fact.FAILURES].answer == "Cannot survive a failure"

    other.pause()
    wait_for(
        lambda: fetch_diagnosis(survivor).facts[0].severity == pb.FAILING, "failing write status"
    )
    no_majority = wait_for_finding(survivor, "no-majority")
    pairs = "m1 or m2", "m1 or m3", "m2 or m3"
    assert no_majority.figures.startswith(tuple(f"Start {pair} again." for pair in pairs))
    assert fetch_diagnosis(survivor).facts[pb.Fact.WRITES].answer == "Writes are refused"

    other.resume()
    killed.restart()
    assert wait_for_finding(survivor, "no-majority", ended=True).fault == "Writes work again."
    assert fetch_diagnosis(survivor).facts[pb.Fact.WRITES].severity == pb.SOUND


@pytest.mark.slow
def test_single_slow_disk_is_diagnosed(kvorum_cluster: Cluster) -> None:
    slow = kvorum_cluster.members[1]
    slow.slow_disk(0.25)
    db = Client(kvorum_cluster.members[0].endpoint)

    def poll() -> pb.Finding | None:
        db.put("a", "b")
        findings = fetch_diagnosis(kvorum_cluster.members[0]).findings
        return next((finding for finding in findings if finding.rule == "slow-disk"), None)

    slow_disk = wait_for(poll, "slow disk")
    assert slow_disk.member == slow.name
    assert slow_disk.command == f"kvorumctl member replace {slow.name}"


def test_full_database_is_diagnosed(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(quota_backend_bytes=1 << 20) as member:
        fill_database(Client(member.endpoint))
        assert wait_for_finding(member, "full").severity == pb.FAILING

        # The reported size is from the last commit, when the database may still have had free
        # space.
        def is_full() -> bool:
            finding = wait_for_finding(member, "full")
            assert "compaction" not in finding.command  # there is no history
            return "Current keys take up this space" in finding.figures

        wait_for(is_full, "advice on what to do with a full database")


@pytest.mark.slow
@async_test
async def test_request_flood_is_diagnosed(tmp_path: Path) -> None:
    """After sending one request per second for an hour, a client starts sending requests as fast as
    it can."""
    async with run_embedded_member(tmp_path) as (member, client):
        insight = await get_sidecar_insight(member)
        now = int(insight.context.unix_time())
        for start in range(now - now % 60 - 3600, now - 120, 60):
            usage = TrafficCostTotals()
            usage.calls = 60.0
            sender = TrafficGroupKey("", "127.0.0.1", "Range", b"/app/a")
            insight.traffic.history.add(start, 60, {sender: usage}, ())
        findings: list[pb.Finding] = []
        while not findings:
            await asyncio.gather(*(client.call(RANGE, key=b"/app/a") for _ in range(1000)))
            await get_sidecar_insight(member)
            response: pb.DiagnoseResponse = await insight.query("Diagnose", pb.DiagnoseRequest())
            findings = [finding for finding in response.findings if finding.rule == "flood"]
        assert findings[0].address == "127.0.0.1"
        assert "Consider a watch." in findings[0].figures


@async_test
async def test_diagnosis_does_not_wait_for_statistics(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        insight: Any = await get_sidecar_insight(member)
        handle, released = insight.query, asyncio.Event()

        async def handle_slowly(method: str, request: object) -> object:
            if method in ("Traffic", "Space"):
                await released.wait()
            return await handle(method, request)

        insight.query = handle_slowly
        response = await asyncio.wait_for(handle("Diagnose", pb.DiagnoseRequest()), 10)
        released.set()
        assert response.facts[pb.Fact.WRITES].answer == "Writes work"
