"""Tests for the space usage that a running member reports."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from harness.embedded_cluster import Cluster
from harness.embedded_member import MemberClient, async_test, run_embedded_member
from harness.grpc_client import DELETE_RANGE, RpcMethod
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from kvorum._member.api.method_table import METHODS
from kvorum._operations.sidecar.insight.space_tracker import SECONDS_PER_DAY, DbSizeSample
from kvorum._wire.pb import insightpb

pytestmark = pytest.mark.realtime

_SPACE_METHOD = METHODS["/insightpb.Insight/Space"]
SPACE_RPC = RpcMethod(_SPACE_METHOD.path, _SPACE_METHOD.request, _SPACE_METHOD.response)
_TREE_METHOD = METHODS["/insightpb.Insight/Tree"]
TREE_RPC = RpcMethod(_TREE_METHOD.path, _TREE_METHOD.request, _TREE_METHOD.response)


async def fetch_space_usage(client: MemberClient, **fields: Any) -> insightpb.SpaceResponse:
    response = await client.call(SPACE_RPC, **fields)
    assert isinstance(response, insightpb.SpaceResponse)
    return response


@async_test
async def test_prefixes_report_live_and_history_bytes(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, quota_backend_bytes=1 << 26) as (_, client):
        for number in range(60):
            await client.put(b"/app/sessions/%d" % number, b"x" * 1000)
        for _ in range(30):
            await client.put(b"/app/leader", b"x" * 1000)
        await client.put(b"/stats", b"x")
        first = await fetch_space_usage(client)
        assert first.quota == 1 << 26
        rows = {row.prefix: row for row in first.prefixes}
        sessions, leader = rows[b"/app/sessions/"], rows[b"/app/leader"]
        assert (sessions.keys, sessions.history) == (60, 0)
        assert 60_000 < sessions.live < 66_000
        assert leader.keys == 1
        assert 1000 < leader.live < 1100
        assert 29_000 < leader.history < 32_000
        tree = await client.call(TREE_RPC, prefix=b"/app/", order=insightpb.TreeRequest.SIZE)
        assert [node.name for node in tree.nodes] == [b"/app/sessions/", b"/app/leader"]
        assert tree.nodes[0].size.live == sessions.live
        # The totals also reflect changes that are made after the initial scan.
        await client.call(DELETE_RANGE, key=b"/app/sessions/", range_end=b"/app/sessions0")
        rows = {row.prefix: row for row in (await fetch_space_usage(client)).prefixes}
        assert rows[b"/app/sessions/"].keys == 0
        assert rows[b"/app/sessions/"].history > 60_000


@pytest.mark.slow
@async_test
async def test_growth_comes_from_member_with_longest_history(tmp_path: Path) -> None:
    del tmp_path
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        client = MemberClient(cluster.members[0].config)
        try:
            await client.put(b"/a/b", b"x" * 100)
            # Pretend that this member has been running for two days.
            tracker = (await get_sidecar_insight(cluster.members[2])).sizes
            tracker.minute_samples.appendleft(
                DbSizeSample(tracker.unix_time() - 2 * SECONDS_PER_DAY, 0, 1)
            )
            merged = await fetch_space_usage(client)
            assert merged.growth > 0
            assert merged.full_in > SECONDS_PER_DAY
            assert not (await fetch_space_usage(client, local=True)).HasField("growth")
        finally:
            await client.close()


@async_test
async def test_burst_does_not_affect_growth_without_quota(tmp_path: Path) -> None:
    """A burst of writes affects the reported growth rate only if it could soon exhaust the
    quota."""
    async with run_embedded_member(tmp_path, quota_backend_bytes=-1) as (member, client):
        tracker = (await get_sidecar_insight(member)).sizes
        now = tracker.unix_time()
        used = tracker.files.get_used_bytes()
        # Use very large sizes. The member writes a few pages after startup, and these must not
        # affect the result.
        tracker.minute_samples.extend(
            [
                DbSizeSample(now - SECONDS_PER_DAY, used - 24_000_000, 1),
                DbSizeSample(now - 10, used - 10_000_000, 1),
            ]
        )
        response = await fetch_space_usage(client)
        assert response.growth == pytest.approx(24_000_000, rel=0.01)
        assert not response.HasField("full_in")
