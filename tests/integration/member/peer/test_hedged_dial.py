"""Tests that streams are opened as soon as a peer starts, even if earlier connection attempts are
still hanging."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.async_runner import async_test, poll_until
from kvorum._wire.net.dialer import Dialer
from tests.integration.member.peer.transport_harness import FAST_TIMING, PeerTransportHarness


@pytest.mark.realtime
@async_test
async def test_streams_do_not_wait_for_hanging_dials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hanging: list[object] = []

    async def hang(*arguments: object) -> None:
        hanging.append(arguments)
        await asyncio.Event().wait()

    timing = FAST_TIMING._replace(dial=3600)
    async with (
        PeerTransportHarness(1, tmp_path, timing=timing) as node1,
        PeerTransportHarness(2, tmp_path, timing=timing) as node2,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(Dialer, "connect", hang)
            node1.add_peers(node2)
            await poll_until(lambda: len(hanging) >= 2)
        node2.add_peers(node1)
        await poll_until(lambda: node2.has_streams_to(node1))
