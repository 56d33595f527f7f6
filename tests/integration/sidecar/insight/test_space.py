"""What fills the database, as a member tells it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvorum.common.pb import insightpb
from kvorum.embed import Cluster
from kvorum.member.api.methods import METHODS
from kvorum.sidecar.insight.space import DAY, Fill
from tests.harness.embedded import Client, serving, story
from tests.harness.observing import insight_of
from tests.harness.rpc import DELETE_RANGE, Rpc

_RPC = METHODS["/insightpb.Insight/Space"]
SPACE = Rpc(_RPC.path, _RPC.request, _RPC.response)
_TREE = METHODS["/insightpb.Insight/Tree"]
TREE = Rpc(_TREE.path, _TREE.request, _TREE.response)


async def ask(client: Client, **fields: Any) -> insightpb.SpaceResponse:
    answer = await client.call(SPACE, **fields)
    assert isinstance(answer, insightpb.SpaceResponse)
    return answer


@story
async def test_prefixes_have_their_live_bytes_and_their_history(tmp_path: Path) -> None:
    async with serving(tmp_path, quota_backend_bytes=1 << 26) as (_, client):
        for number in range(60):
            await client.put(b"/app/sessions/%d" % number, b"x" * 1000)
        for _ in range(30):
            await client.put(b"/app/leader", b"x" * 1000)
        await client.put(b"/stats", b"x")
        first = await ask(client)
        assert first.quota == 1 << 26
        rows = {row.prefix: row for row in first.prefixes}
        sessions, leader = rows[b"/app/sessions/"], rows[b"/app/leader"]
        assert (sessions.keys, sessions.history) == (60, 0)
        assert 60_000 < sessions.live < 66_000
        assert leader.keys == 1
        assert 1000 < leader.live < 1100
        assert 29_000 < leader.history < 32_000
        tree = await client.call(TREE, prefix=b"/app/", order=insightpb.TreeRequest.SIZE)
        assert [node.name for node in tree.nodes] == [b"/app/sessions/", b"/app/leader"]
        assert tree.nodes[0].size.live == sessions.live
        # What comes after the count is added to it.
        await client.call(DELETE_RANGE, key=b"/app/sessions/", range_end=b"/app/sessions0")
        rows = {row.prefix: row for row in (await ask(client)).prefixes}
        assert rows[b"/app/sessions/"].keys == 0
        assert rows[b"/app/sessions/"].history > 60_000


@pytest.mark.slow
@story
async def test_the_member_that_has_watched_longest_speaks_for_all(tmp_path: Path) -> None:
    del tmp_path
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        client = Client(cluster.members[0].config)
        try:
            await client.put(b"/a/b", b"x" * 100)
            # As if it ran for two days.
            sizes = (await insight_of(cluster.members[2])).sizes
            sizes.fills.appendleft(Fill(sizes.unix_time() - 2 * DAY, 0, 1))
            whole = await ask(client)
            assert whole.growth > 0
            assert whole.full_in > DAY
            assert not (await ask(client, local=True)).HasField("growth")
        finally:
            await client.close()


@story
async def test_without_a_quota_a_burst_is_no_trend(tmp_path: Path) -> None:
    """There is nothing that it could fill."""
    async with serving(tmp_path, quota_backend_bytes=-1) as (member, client):
        sizes = (await insight_of(member)).sizes
        now = sizes.unix_time()
        used = sizes.fill(now).used
        # So much that some pages do not matter, which the member still writes after its start.
        sizes.fills.extend(
            [Fill(now - DAY, used - 24_000_000, 1), Fill(now - 10, used - 10_000_000, 1)]
        )
        answer = await ask(client)
        assert answer.growth == pytest.approx(24_000_000, rel=0.01)
        assert not answer.HasField("full_in")
