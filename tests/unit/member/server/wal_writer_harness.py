"""A harness for the WAL writer: a real WAL, with a fake disk thread and fake kernel AIO."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.types import Entry, EntryType, HardState
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.wal.encoder import WriteBatch
from kvorum._member.wal.log import WAL, open_log


def fake_fast_write_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Patch the clock so that each write appears to take a microsecond, even on a busy machine.

    Without this patch, a write that happened to be slow would make the writer hand the next one to
    the disk thread.
    """
    ticks = count()
    monkeypatch.setattr(time, "perf_counter", lambda: next(ticks) * 1e-6)


class FakeLoop:
    def __init__(self) -> None:
        self.callbacks: deque[Callable[[], None]] = deque()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.callbacks.append(callback)

    def run_once(self) -> None:
        for _ in range(len(self.callbacks)):
            self.callbacks.popleft()()


class FakeDiskThread:
    """A fake disk thread that runs a job and its callback only when the test tells it to."""

    def __init__(self) -> None:
        self.pending_jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self.close_count = 0

    def submit(self, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        self.pending_jobs.append((job, on_done))

    def run_next_job(self) -> None:
        work, done = self.pending_jobs[0]
        try:
            result = work()
        except Exception as error:
            result = error
        self.pending_jobs.popleft()
        done(result)

    def close(self) -> None:
        while self.pending_jobs:
            self.run_next_job()
        self.close_count += 1


class FakeAioSyncer:
    """A fake implementation of kernel AIO. It accepts one sync at a time, and the test decides when
    each sync completes."""

    def __init__(self) -> None:
        self.fd = -1
        self.sync_count = 0
        self.start_error: OSError | None = None
        self.close_count = 0
        self._done: Callable[[OSError | None], None] | None = None

    @property
    def busy(self) -> bool:
        return self._done is not None

    def start(self, fd: int, on_done: Callable[[OSError | None], None]) -> None:
        assert self._done is None, "a sync is already in progress"
        assert not self.close_count
        if self.start_error is not None:
            raise self.start_error
        os.fstat(fd)
        self.fd, self._done = fd, on_done
        self.sync_count += 1

    def complete_sync(self, error: OSError | None = None) -> None:
        done, self._done = self._done, None
        assert done is not None
        done(error)

    def wait(self) -> None:
        self.complete_sync()

    def close(self) -> None:
        assert self._done is None
        self.close_count += 1


class WALWriterHarness:
    def __init__(
        self, directory: Path, *, kernel: bool = True, segment_size: int = 1 << 20
    ) -> None:
        self.directory = directory / "wal"
        self.wal = WAL.create(self.directory, b"metadata", segment_size=segment_size)
        self.loop, self.thread, self.kernel = FakeLoop(), FakeDiskThread(), FakeAioSyncer()
        self.writer = WALWriter(
            self.wal,
            self.thread,
            aio=self.kernel if kernel else None,
            loop=self.loop,
        )
        self.results: list[Any] = []
        self.index = 0

    def encode_batch(self, size: int = 10) -> WriteBatch:
        self.index += 1
        entry = Entry(Term(1), Index(self.index), EntryType.NORMAL, b"x" * size)
        return self.wal.encode(HardState(Term(1), MemberID(1), Index(0)), [entry])

    def write_entry(self, size: int = 10) -> None:
        self.writer.write(self.encode_batch(size), self.results.append)

    def read_segment_bytes(self) -> bytes:
        return b"".join(path.read_bytes() for path in sorted(self.directory.glob("*.wal")))

    def close_and_read_indexes(self) -> list[int]:
        self.writer.close()
        self.wal.close()
        log, contents = open_log(self.directory)
        log.close()
        return [entry.index for entry in contents.entries]
