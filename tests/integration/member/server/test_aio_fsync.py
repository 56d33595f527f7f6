"""Tests for a member that syncs its WAL with kernel AIO, without blocking the event loop."""

from __future__ import annotations

import asyncio
import errno
import gc
import math
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.embedded_member import (
    async_test,
    make_member_config,
    run_member_with_config,
    start_member_and_client,
    to_grpc_status,
)
from harness.grpc_client import PUT, RANGE
from harness.polling import HANG_SECONDS
from harness.prerequisites import require_prerequisite
from kvorum._common import errors
from kvorum._member.server.disk import wal_writer
from kvorum._member.server.disk.aio_fsync import AioFileSyncer, SyncCallback
from kvorum._member.wal.errors import WALWriteError

pytestmark = [pytest.mark.interpreted_only, pytest.mark.realtime]

CONCURRENT_PUTS = 20

StartSyncMethod = Callable[[AioFileSyncer, int, SyncCallback], None]


@pytest.fixture(autouse=True)
def _force_aio_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the WAL writer always sync with kernel AIO.

    Normally, the writer adapts to the disk: after a slow write it uses its worker thread, and after
    a fast sync it syncs directly on the event loop.
    """
    monkeypatch.setattr(wal_writer, "MAX_INLINE_SECONDS", math.inf)
    monkeypatch.setattr(wal_writer.WALWriter, "can_write_inline", False)


@pytest.fixture
def real_start_sync() -> StartSyncMethod:
    """The unpatched method that starts a sync. Requires kernel AIO support."""

    async def is_supported() -> bool:
        kernel = AioFileSyncer.open_if_supported(asyncio.get_running_loop())
        if kernel is not None:
            kernel.close()
        return kernel is not None

    require_prerequisite(asyncio.run(is_supported()), "native asynchronous I/O is not available")
    return AioFileSyncer.start


@pytest.mark.slow
@async_test
async def test_restarts_do_not_leak_file_descriptors(
    tmp_path: Path, real_start_sync: StartSyncMethod, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_member_config(tmp_path, unsafe_no_fsync=False)
    open_fds: list[list[str]] = []
    syncs = 0

    def start_and_count(self: AioFileSyncer, fd: int, on_done: SyncCallback) -> None:
        nonlocal syncs
        syncs += 1
        real_start_sync(self, fd, on_done)

    monkeypatch.setattr(AioFileSyncer, "start", start_and_count)
    for number in range(4):
        async with run_member_with_config(config) as (_, client):
            puts = [client.put(b"%d/%d" % (number, n), b"v") for n in range(CONCURRENT_PUTS)]
            await asyncio.gather(*puts)
            response = await client.call(RANGE, key=b"\0", range_end=b"\0")
            assert response.count == CONCURRENT_PUTS * (number + 1)
        gc.collect()
        open_fds.append(sorted(os.listdir("/proc/self/fd")))
        assert syncs > number
    assert max(map(len, open_fds)) == len(open_fds[0])


@async_test
async def test_failed_sync_stops_member(
    tmp_path: Path, real_start_sync: StartSyncMethod, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No write is acknowledged after the failure."""
    config = make_member_config(tmp_path, unsafe_no_fsync=False)
    member, client = await start_member_and_client(config)
    await client.put(b"before")

    def start_and_fail(self: AioFileSyncer, fd: int, on_done: SyncCallback) -> None:
        real_start_sync(self, fd, lambda _: on_done(OSError(errno.EIO, os.strerror(errno.EIO))))

    with monkeypatch.context() as patch:
        patch.setattr(AioFileSyncer, "start", start_and_fail)
        failed_puts = [
            asyncio.ensure_future(client.expect_error(PUT, key=b"k%d" % n))
            for n in range(CONCURRENT_PUTS)
        ]
        async with asyncio.timeout(HANG_SECONDS):
            error = await member.wait_fatal()
        assert isinstance(error, WALWriteError)
        assert "Input/output error" in str(error)
        assert (
            await asyncio.gather(*failed_puts) == [to_grpc_status(errors.Stopped)] * CONCURRENT_PUTS
        )
    await client.close()
    await member.stop()  # does not raise, because the error was already reported
    async with run_member_with_config(config) as (_, client):
        assert (await client.call(RANGE, key=b"before")).count == 1
