"""Tests for the WAL writer's I/O paths, using a real WAL, a fake disk thread and fake kernel
AIO."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum._common import failpoint
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.types import HardState
from kvorum._member.server.disk import wal_writer
from kvorum._member.server.disk.wal_writer import MAX_INLINE_BYTES
from kvorum._member.wal.errors import WALError, WALWriteError
from kvorum._member.wal.log import WriteSyncDurations
from tests.unit.member.server.wal_writer_harness import WALWriterHarness, fake_fast_write_clock

pytestmark = pytest.mark.interpreted_only  # these tests patch the clock

IO_ERROR = OSError(errno.EIO, os.strerror(errno.EIO))
WAL_FAILPOINTS = ("raftBeforeSave", "walBeforeSync", "walAfterSync", "raftAfterSave")


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WALWriterHarness]:
    fake_fast_write_clock(monkeypatch)
    writer_harness = WALWriterHarness(tmp_path)
    yield writer_harness
    failpoint.disable_all()
    writer_harness.writer.close()
    writer_harness.wal.close()


# Kernel AIO path


def test_batch_is_written_inline_and_synced_by_aio(harness: WALWriterHarness) -> None:
    harness.write_entry(100)
    assert b"x" * 100 in harness.read_segment_bytes()
    assert harness.kernel.busy
    assert os.fstat(harness.kernel.fd).st_ino in {
        p.stat().st_ino for p in harness.directory.iterdir()
    }
    assert (harness.results, list(harness.thread.pending_jobs)) == ([], [])
    harness.kernel.complete_sync()
    (times,) = harness.results
    assert isinstance(times, WriteSyncDurations)
    assert times.write > 0
    assert times.sync > 0


def test_failpoints_leave_the_write_path_alone(harness: WALWriterHarness) -> None:
    """Otherwise, crash tests would test code that users do not run."""

    def count_hits() -> list[int]:
        return [failpoint.get_failpoint_status(name)[1] for name in WAL_FAILPOINTS]

    for name in failpoint.NAMES:
        failpoint.enable(name, "9*off->panic" if name in WAL_FAILPOINTS else "sleep(1)")
    harness.write_entry()
    assert harness.kernel.busy
    assert count_hits() == [1, 1, 0, 0]
    harness.kernel.complete_sync()
    assert count_hits() == [1, 1, 1, 1]
    harness.writer.write_inline(harness.encode_batch())
    assert count_hits() == [2, 2, 2, 2]


@pytest.mark.parametrize("name", WAL_FAILPOINTS)
def test_failpoint_sleeps_in_thread(harness: WALWriterHarness, name: str) -> None:
    harness.write_entry()
    failpoint.enable(name, "1*sleep(1)")
    harness.kernel.complete_sync()
    assert not harness.writer.can_write_inline
    harness.write_entry()
    assert failpoint.get_failpoint_status(name)[1] == 0
    harness.thread.run_next_job()
    assert failpoint.get_failpoint_status(name)[1] == 1


def test_batches_queued_during_sync_are_merged(harness: WALWriterHarness) -> None:
    for _ in range(4):
        harness.write_entry()
    assert (harness.kernel.sync_count, len(harness.results)) == (1, 0)
    harness.kernel.complete_sync()
    assert (harness.kernel.sync_count, len(harness.results)) == (2, 1)
    harness.kernel.complete_sync()
    assert harness.kernel.sync_count == 2
    # When several batches are merged into one write, only the last batch reports how long the write
    # took.
    assert [type(result) for result in harness.results] == [
        WriteSyncDurations,
        type(None),
        type(None),
        WriteSyncDurations,
    ]
    assert harness.close_and_read_indexes() == [1, 2, 3, 4]


def test_large_merged_write_uses_thread(harness: WALWriterHarness) -> None:
    for _ in range(4):
        harness.write_entry(MAX_INLINE_BYTES // 2)
    harness.kernel.complete_sync()
    assert not harness.kernel.busy
    harness.thread.run_next_job()
    assert len(harness.results) == 4
    assert harness.close_and_read_indexes() == [1, 2, 3, 4]


def test_merged_write_size_is_limited(
    harness: WALWriterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_writer, "MAX_MERGED_BYTES", 2500)
    for size in (10, 1000, 1000, 1000, 5000, 10):
        harness.write_entry(size)
    result_counts = []
    while harness.kernel.busy:
        harness.kernel.complete_sync()
        result_counts.append(len(harness.results))
    assert result_counts == [1, 3, 4, 5, 6]
    assert harness.close_and_read_indexes() == [1, 2, 3, 4, 5, 6]


def test_commit_index_update_is_merged_with_next_sync(harness: WALWriterHarness) -> None:
    harness.write_entry()
    harness.write_entry()
    state = harness.wal.encode(HardState(Term(1), MemberID(1), Index(1)), [])
    harness.writer.write(state, harness.results.append)
    harness.kernel.complete_sync()
    assert harness.kernel.busy
    harness.kernel.complete_sync()
    assert len(harness.results) == 3


def test_next_sync_starts_before_callback_runs(harness: WALWriterHarness) -> None:
    busy: list[bool] = []
    harness.writer.write(harness.encode_batch(), lambda result: busy.append(harness.kernel.busy))
    harness.write_entry()
    harness.kernel.complete_sync()
    assert busy == [True]


# Disk thread path


def test_submitted_jobs_are_serialized_with_writes(harness: WALWriterHarness) -> None:
    """Jobs must not overlap with writes, because a job can add a snapshot record to the WAL. If two
    syncs of the same file ran concurrently, one of them could miss an I/O error."""
    harness.write_entry()
    harness.write_entry()
    batch = harness.encode_batch()
    harness.writer.submit(lambda: harness.wal.write(batch), harness.results.append)
    harness.write_entry()
    harness.write_entry()
    assert not harness.thread.pending_jobs
    harness.kernel.complete_sync()
    # The second batch is now being synced on its own. The job has to wait until that sync
    # completes.
    assert harness.kernel.busy
    harness.kernel.complete_sync()
    assert (harness.kernel.busy, len(harness.thread.pending_jobs)) == (False, 1)
    harness.write_entry()
    harness.thread.run_next_job()
    assert (harness.kernel.busy, len(harness.results)) == (True, 3)
    harness.kernel.complete_sync()
    assert len(harness.results) == 6
    assert harness.close_and_read_indexes() == [1, 2, 3, 4, 5, 6]


@pytest.mark.usefixtures("harness")  # this fixture is needed only because it patches the clock
def test_segment_cut_uses_thread(tmp_path: Path) -> None:
    harness = WALWriterHarness(tmp_path / "small", segment_size=4096)
    for _ in range(5):
        harness.write_entry(1000)
        if harness.thread.pending_jobs:
            harness.thread.run_next_job()
        else:
            harness.kernel.complete_sync()
    assert all(isinstance(result, WriteSyncDurations) for result in harness.results)
    assert harness.kernel.sync_count == 4
    assert len(list(harness.directory.glob("*.wal"))) == 2
    assert harness.close_and_read_indexes() == [1, 2, 3, 4, 5]


def test_large_batch_uses_thread(harness: WALWriterHarness) -> None:
    harness.write_entry(MAX_INLINE_BYTES)
    assert not harness.kernel.busy
    harness.thread.run_next_job()
    assert isinstance(harness.results[0], WriteSyncDurations)


def test_write_after_slow_write_uses_thread(
    harness: WALWriterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write can block when the page cache is full of dirty pages. If one write is slow, the next
    write therefore runs on the disk thread instead of the event loop."""
    slow = True
    pwrite = os.pwrite

    def slow_pwrite(*args: Any) -> int:
        harness.wal._write_seconds += 0.5 if slow else 0.0
        return pwrite(*args)

    monkeypatch.setattr(os, "pwrite", slow_pwrite)
    harness.write_entry()
    harness.kernel.complete_sync()
    slow = False
    harness.write_entry()
    assert not harness.kernel.busy
    harness.thread.run_next_job()
    harness.write_entry()  # writes are fast again
    assert harness.kernel.busy
    harness.kernel.complete_sync()


def test_all_writes_use_thread_under_cpu_contention(harness: WALWriterHarness) -> None:
    harness.write_entry()
    harness.writer.set_cpu_saturated(True)
    harness.write_entry()
    harness.kernel.complete_sync()
    harness.write_entry()
    harness.write_entry()
    assert (harness.kernel.sync_count, len(harness.thread.pending_jobs)) == (1, 1)
    harness.thread.run_next_job()
    assert (harness.kernel.sync_count, len(harness.thread.pending_jobs)) == (1, 1)
    harness.writer.set_cpu_saturated(False)
    harness.write_entry()  # this write has to wait for the earlier ones
    harness.thread.run_next_job()
    assert (harness.kernel.sync_count, len(harness.results)) == (2, 4)
    harness.kernel.complete_sync()
    assert harness.close_and_read_indexes() == [1, 2, 3, 4, 5]


def test_all_writes_use_thread_without_aio(tmp_path: Path) -> None:
    harness = WALWriterHarness(tmp_path, kernel=False)
    for _ in range(3):
        harness.write_entry()
    harness.thread.run_next_job()
    assert (len(harness.results), len(harness.thread.pending_jobs)) == (1, 1)
    harness.thread.run_next_job()
    assert (len(harness.results), len(harness.thread.pending_jobs)) == (3, 0)
    assert harness.close_and_read_indexes() == [1, 2, 3]


# Failures


def assert_wal_failed(harness: WALWriterHarness, *fragments: str) -> None:
    """Assert that exactly one failure was reported and that the WAL rejects further writes."""
    assert len(harness.results) == 1
    (failure,) = harness.results
    assert isinstance(failure, WALWriteError)
    assert all(fragment in str(failure) for fragment in fragments), failure
    assert harness.wal.write_error is failure
    with pytest.raises(WALError):
        harness.encode_batch()


def test_sync_error_fails_wal_permanently(harness: WALWriterHarness) -> None:
    harness.write_entry()
    harness.kernel.complete_sync(IO_ERROR)
    assert_wal_failed(harness, "Input/output error", ".wal")


def test_writes_queued_behind_failed_sync_fail(harness: WALWriterHarness) -> None:
    harness.write_entry()
    harness.write_entry()
    harness.kernel.complete_sync(IO_ERROR)
    harness.loop.run_once()
    assert harness.kernel.sync_count == 1
    assert len(harness.results) == 2
    assert set(harness.results) == {harness.wal.write_error}


def test_write_error_fails_wal_permanently(
    harness: WALWriterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_enospc(*args: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "pwrite", raise_enospc)
    harness.write_entry()
    assert harness.results == []  # callbacks never run synchronously
    harness.loop.run_once()
    assert_wal_failed(harness, "No space left")
    assert harness.kernel.sync_count == 0


def test_aio_is_retried_after_eagain(harness: WALWriterHarness) -> None:
    harness.kernel.start_error = BlockingIOError(errno.EAGAIN, "no room")
    harness.write_entry()
    harness.write_entry()  # this write has to wait for the disk thread's current job
    harness.thread.run_next_job()
    harness.thread.run_next_job()
    assert [type(result) for result in harness.results] == [WriteSyncDurations] * 2
    assert harness.results[0].write > 0
    assert harness.results[0].sync > 0
    harness.kernel.start_error = None
    harness.write_entry()
    assert harness.kernel.busy
    harness.kernel.complete_sync()
    assert harness.close_and_read_indexes() == [1, 2, 3]


def test_aio_is_disabled_after_permanent_error(
    harness: WALWriterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    reasons: list[Exception] = []
    monkeypatch.setattr(wal_writer, "log_aio_unavailable", reasons.append)
    harness.kernel.start_error = OSError(errno.EINVAL, "not here")
    for _ in range(2):
        harness.write_entry()
        harness.thread.run_next_job()
    assert reasons == [harness.kernel.start_error]
    assert harness.kernel.close_count == 1
    assert harness.close_and_read_indexes() == [1, 2]


def test_fallback_sync_error_fails_wal_permanently(
    harness: WALWriterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_sync(fd: int) -> None:
        raise IO_ERROR

    monkeypatch.setattr(wal_writer, "sync_data", fail_sync)
    harness.kernel.start_error = BlockingIOError(errno.EAGAIN, "no room")
    harness.write_entry()
    harness.thread.run_next_job()
    assert_wal_failed(harness, "Input/output error")


# Closing


def test_close_finishes_pending_writes(harness: WALWriterHarness) -> None:
    for _ in range(3):
        harness.write_entry()
    harness.writer.close()
    assert harness.kernel.sync_count == 1
    assert (harness.kernel.close_count, harness.thread.close_count) == (1, 1)
    assert len(harness.results) == 3
    harness.writer.close()  # closing twice is harmless
    assert harness.kernel.close_count == 1
    assert harness.close_and_read_indexes() == [1, 2, 3]
