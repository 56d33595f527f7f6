"""Tests for fsync through Linux AIO, using real files and event loops."""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import uvloop

from harness.polling import HANG_SECONDS
from harness.prerequisites import require_prerequisite
from kvorum._member.server.disk import aio_fsync
from kvorum._member.server.disk.aio_fsync import AioFileSyncer

SyncScenario = Callable[[AioFileSyncer, int], Awaitable[None]]


def run_scenario(runner: Callable[[Any], None], directory: Path, scenario: SyncScenario) -> None:
    async def main() -> None:
        syncer = AioFileSyncer.open_if_supported(asyncio.get_running_loop())
        require_prerequisite(syncer is not None, "Linux AIO is not available")
        assert syncer is not None
        fd = os.open(directory / "file", os.O_RDWR | os.O_CREAT)
        try:
            await scenario(syncer, fd)
        finally:
            syncer.close()
            syncer.close()  # closing twice is harmless
            os.close(fd)

    runner(main())


for_each_event_loop = pytest.mark.parametrize("runner", [asyncio.run, uvloop.run])


@for_each_event_loop
def test_sequential_syncs_complete(runner: Any, tmp_path: Path) -> None:
    async def scenario(syncer: AioFileSyncer, fd: int) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(100):
            os.write(fd, b"x" * 5000)
            future = loop.create_future()
            syncer.start(fd, future.set_result)
            assert not future.done()
            assert await asyncio.wait_for(future, HANG_SECONDS) is None

    run_scenario(runner, tmp_path, scenario)


@for_each_event_loop
def test_next_sync_can_start_from_callback(runner: Any, tmp_path: Path) -> None:
    async def scenario(syncer: AioFileSyncer, fd: int) -> None:
        remaining, done = 20, asyncio.Event()

        def on_synced(error: OSError | None) -> None:
            nonlocal remaining
            assert error is None
            remaining -= 1
            if remaining:
                syncer.start(fd, on_synced)
            else:
                done.set()

        syncer.start(fd, on_synced)
        await asyncio.wait_for(done.wait(), HANG_SECONDS)

    run_scenario(runner, tmp_path, scenario)


@for_each_event_loop
def test_wait_blocks_until_callback_has_run(runner: Any, tmp_path: Path) -> None:
    async def scenario(syncer: AioFileSyncer, fd: int) -> None:
        results: list[OSError | None] = []
        syncer.wait()  # returns immediately, because no sync is pending
        syncer.start(fd, results.append)
        syncer.wait()
        assert results == [None]
        await asyncio.sleep(0)  # the event loop must not run the callback again
        assert results == [None]

    run_scenario(runner, tmp_path, scenario)


def test_unsyncable_descriptor_is_rejected(tmp_path: Path) -> None:
    async def scenario(syncer: AioFileSyncer, fd: int) -> None:
        reader, writer = os.pipe()
        with pytest.raises(OSError, match="EINVAL"):
            syncer.start(writer, lambda error: pytest.fail("unexpected callback"))
        os.close(reader)
        os.close(writer)
        with pytest.raises(OSError, match="EBADF"):
            syncer.start(writer, lambda error: pytest.fail("unexpected callback"))
        results: list[OSError | None] = []
        syncer.start(fd, results.append)  # other files can still be synced
        syncer.wait()
        assert results == [None]

    run_scenario(asyncio.run, tmp_path, scenario)


def test_negative_result_is_converted_to_oserror(tmp_path: Path) -> None:
    """The caio library reports a negative result as an unsigned integer. Signed integers are
    handled too, in case caio changes this."""

    async def scenario(syncer: AioFileSyncer, fd: int) -> None:
        for result in (2**64 - 5, -5):
            results: list[OSError | None] = []
            syncer.start(fd, results.append)
            syncer._operation.set_callback(lambda _, result=result: syncer._results.append(result))
            syncer.wait()
            (error,) = results
            assert error is not None
            assert (error.errno, error.strerror) == (5, "Input/output error")

    run_scenario(asyncio.run, tmp_path, scenario)


class QueueFullAioContext:
    """An AIO context whose queue is full."""

    fileno = 0

    def submit(self, operation: object) -> int:
        raise OverflowError("Insufficient resources are available to queue any iocbs [EAGAIN]")


def test_full_aio_queue_raises_blocking_io_error(tmp_path: Path) -> None:
    async def scenario(syncer: AioFileSyncer, fd: int) -> None:
        context, syncer._context = syncer._context, QueueFullAioContext()
        with pytest.raises(BlockingIOError):
            syncer.start(fd, lambda error: pytest.fail("unexpected callback"))
        syncer._context = context

    run_scenario(asyncio.run, tmp_path, scenario)


def test_close_does_not_leak_descriptors(tmp_path: Path) -> None:
    async def scenario(syncer: AioFileSyncer, fd: int) -> None:
        loop = asyncio.get_running_loop()
        gc.collect()
        before = len(os.listdir("/proc/self/fd"))
        for _ in range(3):
            other = AioFileSyncer.open_if_supported(loop)
            assert other is not None
            other.start(fd, lambda error: None)
            other.wait()
            other.close()
        gc.collect()
        assert len(os.listdir("/proc/self/fd")) <= before

    run_scenario(asyncio.run, tmp_path, scenario)


def test_close_succeeds_after_loop_is_closed(tmp_path: Path) -> None:
    loop = uvloop.new_event_loop()
    syncer = AioFileSyncer.open_if_supported(loop)
    require_prerequisite(syncer is not None, "Linux AIO is not available")
    assert syncer is not None
    loop.close()
    syncer.close()


class ExhaustedAioModule:
    """A fake caio module for a system that has reached ``fs.aio-max-nr``."""

    @staticmethod
    def Context(max_requests: int) -> object:
        raise SystemError(errno.EAGAIN, "Resource temporarily unavailable")


class LoopWithoutAddReader(asyncio.SelectorEventLoop):
    def add_reader(self, fd: Any, *_: object) -> None:
        if not isinstance(fd, int):
            return super().add_reader(fd, *_)  # let the loop register its internal socket
        raise NotImplementedError("files are not watched")


@pytest.mark.interpreted_only
@pytest.mark.parametrize(
    ("missing", "reason"),
    [
        ("the library", "caio.linux_aio"),
        ("capacity", "Resource temporarily unavailable"),
        ("readers", "files are not watched"),
    ],
)
def test_open_logs_reason_when_aio_is_unavailable(
    missing: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    reasons: list[str] = []
    monkeypatch.setattr(aio_fsync, "log_aio_unavailable", lambda error: reasons.append(str(error)))
    loop = LoopWithoutAddReader() if missing == "readers" else asyncio.new_event_loop()
    if missing == "the library":
        monkeypatch.setitem(sys.modules, "caio.linux_aio", None)
    elif missing == "capacity":
        monkeypatch.setattr(aio_fsync, "import_module", lambda name: ExhaustedAioModule)
    assert AioFileSyncer.open_if_supported(loop) is None
    loop.close()
    assert len(reasons) == 1
    assert reason in reasons[0]
