"""Tests for warnings about slow calls, if the threshold is so low that every call is timed."""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from harness.embedded_member import async_test, run_embedded_member
from harness.grpc_client import RANGE
from kvorum._member.api.rpc import call_metrics
from kvorum._member.server.observability.slow_requests import SlowRequest


@pytest.mark.realtime
@async_test
async def test_warnings_are_rate_limited_before_they_are_formatted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logged: list[SlowRequest] = []
    monkeypatch.setattr(call_metrics, "log_slow_request", logged.append)
    monkeypatch.setattr(call_metrics, "MAX_WARNINGS_PER_SECOND", 3)
    async with run_embedded_member(tmp_path, warning_unary_request_duration=0.001) as (_, client):
        for start in (0.0, 2.0):
            monkeypatch.setattr(call_metrics, "perf_counter", count(start, 0.01).__next__)
            for _ in range(10):
                await client.call(RANGE, key=b"a")
            assert len(logged) == 3
            logged.clear()
