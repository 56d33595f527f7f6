"""A member releases its data directory only after its threads have stopped writing to it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import async_test, make_member_config, run_embedded_member
from kvorum._common.fsync import durable_rename
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._member.backend.errors import DatabaseLockedError
from kvorum._member.server.repair import datadir_manifest
from kvorum.embed import Member


@asynccontextmanager
async def stall_manifest_update(member: Member) -> AsyncIterator[None]:
    """Make the member update its manifest in a thread, which blocks until the block ends."""
    stalled, resumed = threading.Event(), threading.Event()

    def rename_when_resumed(source: Path, target: Path) -> None:
        stalled.set()
        resumed.wait()
        durable_rename(source, target)

    repair = member.server.repair
    repair.health.manifest.update(peer_urls=["http://removed.example:2380"])
    with patch.object(datadir_manifest, "durable_rename", rename_when_resumed):
        try:
            repair.reload_state()
            await poll_until(stalled.is_set)
            yield
        finally:
            resumed.set()


@pytest.mark.realtime
@async_test
async def test_stop_waits_for_manifest_update(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.close()
        async with stall_manifest_update(member):
            stop = asyncio.create_task(member.stop())
            await asyncio.wait([stop], timeout=0.5)
            assert not stop.done()
            with pytest.raises(DatabaseLockedError):
                await Member(make_member_config(tmp_path)).start()
        await stop
        assert not member.server.repair.health.manifest.data.peer_urls


@async_test
async def test_repeated_cancellation_waits_for_thread_and_overrides_its_error() -> None:
    resumed = threading.Event()

    def fail_when_resumed() -> None:
        resumed.wait()
        raise OSError("disk full")

    task = asyncio.create_task(run_in_thread_to_completion(fail_when_resumed))
    try:
        for _ in range(3):
            await asyncio.wait([task], timeout=0.01)
            assert task.cancel()
    finally:
        resumed.set()
    await asyncio.wait([task])
    assert task.cancelled()
