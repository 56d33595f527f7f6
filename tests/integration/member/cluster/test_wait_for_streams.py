"""Tests that a starting member waits for the streams of its peers, but not forever."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from harness.async_runner import async_test, poll_until
from harness.inprocess_socket_cluster import run_three_member_cluster
from kvorum._member.api import peer_transport_setup
from kvorum._member.peer.peers import Peer
from kvorum._member.peer.stream_writer import StreamWriter


@pytest.mark.slow
@pytest.mark.interpreted_only
@async_test
async def test_start_waits_for_streams_of_running_peers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check = Mock(wraps=vars(Peer)["is_awaiting_streams"].fget)
    async with run_three_member_cluster(tmp_path) as cluster, asyncio.timeout(30):
        await cluster.stop("a", "b")
        monkeypatch.setattr(peer_transport_setup, "STREAM_WAIT_SECONDS", 3600)
        with monkeypatch.context() as patch:
            patch.setattr(StreamWriter, "is_attached", False)
            patch.setattr(Peer, "is_awaiting_streams", property(check))
            starting = asyncio.create_task(cluster.start("a"))
            await poll_until(lambda: starting.done() or check.call_count > 20)
            assert not starting.done()
        await starting  # although b is down

        monkeypatch.setattr(peer_transport_setup, "STREAM_WAIT_SECONDS", 0.02)
        monkeypatch.setattr(StreamWriter, "is_attached", False)
        await cluster.start("b")
