"""Tests that the WAL writer runs each callback once and in order, whichever I/O path it uses.

These tests also run against the compiled modules, because the types that the compiler infers can
change how the code behaves.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from harness.random_seeds import parametrize_seeds
from kvorum._member.server.disk.wal_writer import MAX_INLINE_BYTES
from kvorum._member.wal.log import WriteSyncDurations
from tests.unit.member.server.wal_writer_harness import WALWriterHarness, fake_fast_write_clock

STEP_COUNT = 120
ENTRY_SIZES = (10, 10, 10, 1000, MAX_INLINE_BYTES + 1)
TRANSIENT_AIO_ERROR = BlockingIOError(errno.EAGAIN, "no room")
PERMANENT_AIO_ERROR = OSError(errno.EINVAL, "not this file")


class RandomWalWriteScenario:
    """Submits writes and other jobs, and completes them, in a random sequence. Some of the
    completion callbacks submit more work."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.random = Random(seed)
        self.harness = WALWriterHarness(directory, segment_size=64 * 1024)
        self.submitted = 0
        self.completed: list[int] = []
        self.batch_count = 0

    def take_random_step(self) -> None:
        harness, roll = self.harness, self.random.random()
        if roll < 0.45:
            self.submit_random_job()
        elif roll < 0.7:
            if harness.kernel.busy:
                harness.kernel.complete_sync()
        elif roll < 0.95:
            if harness.thread.pending_jobs:
                harness.thread.run_next_job()
        else:
            harness.kernel.start_error = self.random.choice([None, None, TRANSIENT_AIO_ERROR])
        harness.loop.run_once()

    def submit_random_job(self) -> None:
        self.submitted += 1
        number = self.submitted
        if self.random.random() < 0.1:
            self.harness.writer.submit(lambda: None, lambda _: self.on_complete(number, None))
            return
        self.batch_count += 1
        batch = self.harness.encode_batch(self.random.choice(ENTRY_SIZES))
        self.harness.writer.write(batch, lambda result: self.on_complete(number, result))

    def on_complete(self, number: int, result: Any) -> None:
        assert result is None or isinstance(result, WriteSyncDurations), result
        self.completed.append(number)
        if self.random.random() < 0.3:
            self.submit_random_job()


@parametrize_seeds(12)
def test_callbacks_run_once_and_in_order(tmp_path: Path, seed: int) -> None:
    scenario = RandomWalWriteScenario(tmp_path, seed)
    for _ in range(STEP_COUNT):
        scenario.take_random_step()
        assert scenario.completed == list(range(1, len(scenario.completed) + 1))
    if seed % 3 == 0:
        scenario.harness.kernel.start_error = PERMANENT_AIO_ERROR
    for _ in range(1000):  # drain the queue; callbacks may submit more work
        if len(scenario.completed) == scenario.submitted:
            break
        scenario.harness.kernel.start_error = None if seed % 3 else PERMANENT_AIO_ERROR
        _complete_next_job(scenario.harness)
    assert scenario.completed == list(range(1, scenario.submitted + 1))
    assert scenario.harness.close_and_read_indexes() == list(range(1, scenario.batch_count + 1))


def _complete_next_job(harness: WALWriterHarness) -> None:
    if harness.kernel.busy:
        harness.kernel.complete_sync()
    elif harness.thread.pending_jobs:
        harness.thread.run_next_job()
    harness.loop.run_once()


def test_callbacks_of_merged_writes_run_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_fast_write_clock(monkeypatch)
    harness = WALWriterHarness(tmp_path)
    completed: list[int] = []

    def make_callback(number: int) -> Callable[[Any], None]:
        return lambda _: completed.append(number)

    for number in range(4):
        harness.writer.write(harness.encode_batch(), make_callback(number))
    harness.kernel.complete_sync()
    assert completed == [0]
    harness.kernel.complete_sync()
    assert completed == [0, 1, 2, 3]
    assert harness.close_and_read_indexes() == [1, 2, 3, 4]


def test_unexpected_error_starting_sync_reaches_callback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the exception escaped to the event loop, it would merely be logged, and the member would
    keep running with a gap in its WAL."""
    fake_fast_write_clock(monkeypatch)
    harness = WALWriterHarness(tmp_path)
    harness.write_entry()
    harness.write_entry()
    harness.kernel.start_error = bug = ZeroDivisionError("a bug")
    harness.kernel.complete_sync()
    assert harness.results == [bug]
    harness.kernel.start_error = None
    harness.writer.close()
    harness.wal.close()
