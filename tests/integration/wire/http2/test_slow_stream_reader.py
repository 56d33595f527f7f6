"""Tests that the client's flow control limits what a slow reader has to buffer."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.embedded_member import async_test, make_member_config
from kvorum._cli.ctl.async_helpers import ClusterConnections
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import PUT, SNAPSHOT
from kvorum.client.settings import ClientSettings, parse_endpoint
from kvorum.embed import Member

MIB = 1 << 20


@pytest.mark.realtime
@async_test
async def test_slow_reader_buffers_about_one_window(tmp_path: Path) -> None:
    async with Member(make_member_config(tmp_path)) as member:
        client = ClusterConnections(
            ClientSettings((parse_endpoint(member.client_url, secure=False),), "", "", None, 10.0)
        )
        for _ in range(12):
            await client.transport.run(
                client.view.call(PUT, pb.PutRequest(key=b"a", value=bytes(MIB)))
            )
        call, *_ = await client.transport.run(
            client.session.open_stream(SNAPSHOT, pb.SnapshotRequest(), 10.0, half_close=True)
        )
        peak = 0
        while await call.recv() is not None:
            peak = max(peak, call.buffered)
            await asyncio.sleep(0.002)
        await client.transport.close()
    assert peak < 2 * MIB
