"""The traffic of members that have run for different times adds up."""

from __future__ import annotations

from typing import Final
from unittest.mock import AsyncMock, Mock

import pytest

from harness.embedded_member import async_test
from kvorum._member.ipc.key_truncation import Label, Prefix
from kvorum._operations.sidecar.insight.handlers.traffic import TrafficHandler
from kvorum._operations.sidecar.insight.peer_client import PeerResult
from kvorum._operations.sidecar.insight.traffic_history import (
    INTERVAL_SECONDS,
    MAX_SENDERS,
    OTHERS_LABEL,
    TrafficCostTotals,
    TrafficGroupKey,
    UsageBySender,
    get_latency_bucket,
    make_traffic_period,
)
from kvorum._operations.sidecar.insight.traffic_recorder import TrafficRecorder
from kvorum._wire.pb import insightpb as pb

NOW: Final = 1_797_800_400


def make_usage(calls: float, address: str = "a", key: str = "k") -> UsageBySender:
    usage = TrafficCostTotals()
    usage.calls = calls
    return {TrafficGroupKey(Label(""), Label(address), "Put", Prefix(key.encode())): usage}


def make_handler(uptime: int, rate: float, busy_seconds: int) -> TrafficHandler:
    """Return the handler of a member that received ``rate`` puts per second after its start."""
    insight = Mock(traffic=TrafficRecorder())
    insight.context.config.name = "n"
    insight.context.unix_time = lambda: NOW
    for age in range(0, uptime, INTERVAL_SECONDS):
        calls = rate * INTERVAL_SECONDS if age < busy_seconds else 0
        insight.traffic.history.add(NOW - uptime + age, INTERVAL_SECONDS, make_usage(calls), [])
    handler = TrafficHandler(insight)
    handler._watches = Mock(count=AsyncMock(return_value={}))
    return handler


@async_test
async def test_restarted_member_is_averaged_over_the_time_of_the_others() -> None:
    request = pb.TrafficRequest(range=900, until=NOW * 1000, average=True)
    old, restarted = make_handler(400, 0, 0), make_handler(30, 100, 20)
    result = PeerResult(Mock(), await restarted.handle_local(request))
    old.insight.peers.query_all_peers = AsyncMock(return_value=[result])  # type: ignore[method-assign]
    response = await old.handle(request)
    assert response.all.calls == pytest.approx(2000 / 400)
    # The area under the line is the same 2,000 puts.
    past = [value for value in response.lines[0].values[:-1] if value > 0]
    assert sum(past) * response.step == pytest.approx(2000)


@pytest.mark.parametrize("age", [5, 25])
@async_test
async def test_latency_of_a_request_is_not_plotted_again_later(age: int) -> None:
    handler = make_handler(0, 0, 0)
    for start in range(NOW - 30, NOW, INTERVAL_SECONDS):
        usages = make_usage(1) if start == NOW - age else {}
        for usage in usages.values():
            usage.times = {get_latency_bucket(0.043): 1}
        handler.insight.traffic.history.add(start, INTERVAL_SECONDS, usages, [])
    response = await handler.handle_local(pb.TrafficRequest(range=300, until=NOW * 1000))
    (line,) = (line for line in response.lines if line.quantity == pb.Line.SECONDS)
    assert max(line.values) == pytest.approx(0.043, rel=0.15)
    assert (line.values[-1] > 0) == (age == INTERVAL_SECONDS)


def list_addresses(usages: UsageBySender) -> set[str]:
    period = make_traffic_period(NOW, INTERVAL_SECONDS, usages, [])
    return {sender.address for sender, _ in period.iter_usage_by_sender()}


def test_single_client_with_many_keys_keeps_its_name() -> None:
    usages = make_usage(1, key="rare/key")
    for number in range(2 * MAX_SENDERS):
        usages |= make_usage(10, key=f"app/{number}")
    assert list_addresses(usages) == {"a"}


def test_smallest_of_many_clients_become_others() -> None:
    usages: UsageBySender = {}
    for number in range(1, 2 * MAX_SENDERS):
        usages |= make_usage(number, address=f"a{number}")
    addresses = list_addresses(usages)
    assert OTHERS_LABEL in addresses
    assert len(addresses) <= MAX_SENDERS
