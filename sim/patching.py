"""Patches Kvorum's modules to use the simulated machine instead of the real one.

The server code is unaware of the simulator, and imports ``os``, ``lmdb`` and thread classes
directly. During a simulation, every module global that refers to one of these objects is replaced
with a fake. Globals are matched by identity, so new modules are covered automatically.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import errno
import fcntl
import itertools
import os
import pathlib
import random
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final
from unittest.mock import patch

import lmdb

from kvorum._common import step_timer, supervision, thread_pool
from kvorum._member.backend import (
    defrag,
    deleted_file,
    disk_thread,
    integrity_check,
    lmdb_header,
    lmdb_pages,
    page_cache,
    raw_file_copy,
    readahead,
)
from kvorum._member.mvcc import store, store_reader
from kvorum._member.mvcc.index import disk_index, file_manager, layered_index
from kvorum._member.server import event_dispatcher
from kvorum._member.server.apply import applier
from kvorum._member.server.autopilot import measurements
from kvorum._member.server.consensus import apply_driver
from kvorum._member.server.disk import aio_fsync
from kvorum._member.server.kv import range_requests, txn
from kvorum._member.server.maintenance import index_flush
from kvorum._member.server.repair.compare import scrubber
from kvorum._member.server.repair.startup import file_checks, replace_db
from kvorum._member.server.responses import chunked_reads
from kvorum._member.wal import encoder, log
from kvorum._member.wal.log import WAL
from kvorum._operations.sidecar import autopilot
from sim import fake_lmdb_file_copy as sim_image
from sim import peer_http as sim_http
from sim.fake_lmdb import ENTRY_BYTES, FakeLmdbModule
from sim.fake_stdlib import FakeStdlibModules
from sim.process import SimProcess, SimWorkerThread
from sim.scheduler import EventScheduler

WAL_SEGMENT_BYTES: Final = 16 * 1024
"""The WAL segment size. It is small enough that every run rotates and purges segments."""

MAX_UNCOMMITTED_BYTES: Final = 30_000
"""A member stops applying entries once this many bytes are waiting for a backend commit. The limit
is low in order to exercise backpressure."""
KEYS_PER_STEP: Final = 2
"""The number of keys that a read or delete handles in one step. It is low so that even small
requests take the code paths for large reads and deletes."""
BYTES_PER_STEP: Final = 100
INDEX_FLUSH_CHANGES: Final = 40
"""The key index is flushed after this many changes. If a member restarts between flushes, its index
is behind its database."""
_UNPATCHED_MODULES: Final = (
    "kvorum.testing",
    "kvorum._wire.http2",
    "kvorum._common.log",
    "kvorum._common.log_sinks",
    "kvorum._cli.server",
    "kvorum._hosting.daemon",
)
"""These modules are not patched. Either simulated members do not use them, or they can safely
access the real machine."""


@contextmanager
def install_fakes(
    scheduler: EventScheduler, *, checks_index: bool = False
) -> Iterator[FakeStdlibModules]:
    """Run Kvorum on the simulated machine inside the ``with`` block. Calls cannot be nested. If
    ``checks_index`` is true, members verify their key index at startup."""
    system = FakeStdlibModules(scheduler)
    fakes = _build_fakes(scheduler, system)
    undo: list[tuple[dict[str, Any], str, Any]] = []
    namespaces: list[dict[str, Any]] = []
    wal_defaults = _get_wal_kwdefaults()
    try:
        for name, module in sorted(sys.modules.items()):
            if name.startswith("kvorum.") and not name.startswith(_UNPATCHED_MODULES):
                undo += _patch_globals(vars(module), fakes)
                namespaces.append(vars(module))
        for namespace in namespaces:
            namespace["open"] = system.open_file  # shadows the builtin
        for defaults in wal_defaults:
            defaults["segment_size"] = WAL_SEGMENT_BYTES
        for module, name, value in _list_overrides(system, checks_index=checks_index):
            undo.append((vars(module), name, vars(module)[name]))
            vars(module)[name] = value
        modules: dict[str, Any] = sys.modules
        # Kvorum imports these modules inside functions, so replace them in sys.modules.
        undo += [(modules, "shutil", shutil), (modules, "fcntl", fcntl)]
        modules["shutil"], modules["fcntl"] = system.shutil, system.fcntl
        with patch.object(
            file_manager.IndexFileManager,
            "_write_memtable",
            _assert_index_saved_after_commit(file_manager.IndexFileManager._write_memtable),
        ):
            yield system
    finally:
        for defaults in wal_defaults:
            defaults["segment_size"] = encoder.SEGMENT_SIZE
        for namespace in namespaces:
            del namespace["open"]
        for namespace, name, real in reversed(undo):
            namespace[name] = real


def _list_overrides(system: FakeStdlibModules, *, checks_index: bool) -> list[tuple[Any, str, Any]]:
    """Return the module, name and value of each global that differs in the simulation."""
    return [
        (event_dispatcher, "MAX_UNCOMMITTED_BYTES", MAX_UNCOMMITTED_BYTES),
        (apply_driver, "MAX_UNAPPLIED_BYTES", MAX_UNCOMMITTED_BYTES),
        (range_requests, "KEYS_PER_STEP", KEYS_PER_STEP),
        (txn, "OPS_PER_STEP", KEYS_PER_STEP),
        (layered_index, "KEYS_PER_PAGE", KEYS_PER_STEP),
        (layered_index, "KEYS_PER_RUN", KEYS_PER_STEP),
        (store, "KEYS_PER_PAGE", 1),
        (store_reader, "BYTES_PER_STEP", BYTES_PER_STEP),
        (applier, "perf_counter", system.time.perf_counter_after_step),
        (chunked_reads, "perf_counter", system.time.perf_counter_after_step),
        (applier, "OPS_PER_STEP", KEYS_PER_STEP),
        # Every read seems to wait for the disk, but there are no pages to prefetch.
        (step_timer, "perf_counter", itertools.count(step=0.002).__next__),
        (step_timer, "count_major_faults", itertools.count().__next__),
        (readahead, "CAN_PREFETCH", False),
        (index_flush, "FLUSH_THRESHOLD_CHANGES", INDEX_FLUSH_CHANGES),
        (index_flush, "can_spawn_python", lambda: False),
        (scrubber, "can_spawn_python", lambda: False),
        # Skip the startup check unless it was requested, because it would hide bugs that leave
        # an incorrect index on disk.
        (
            file_checks,
            "SMALL_FILE_ROWS",
            integrity_check.SMALL_FILE_ROWS if checks_index else -1,
        ),
        (file_manager, "REBUILD_FLUSH_CHANGES", 2 * INDEX_FLUSH_CHANGES),
        (event_dispatcher, "MAX_UNFLUSHED_CHANGES", 2 * INDEX_FLUSH_CHANGES),
        (disk_index, "KEYS_PER_TXN", INDEX_FLUSH_CHANGES // 4),
        (disk_index, "COMPACTION_STEP_ROWS", INDEX_FLUSH_CHANGES),
        (autopilot, "RECORDS_PER_STEP", INDEX_FLUSH_CHANGES),
        (autopilot, "STEPS_PER_OBSERVATION", 2),
        (measurements, "SYNC_WINDOW_SLICES", 2),
        (autopilot, "estimate_size_on_disk", lambda size: ENTRY_BYTES),
        (defrag, "can_spawn_python", lambda: False),
        (defrag, "fsync_in_background", nullcontext),
    ]


def _assert_index_saved_after_commit(save: Callable[..., None]) -> Callable[..., None]:
    """Wrap ``save`` with an assertion that records are always written before the index that refers
    to them. Random crashes are unlikely to expose such a bug, because they rarely happen between
    the two writes."""

    def check_and_save(
        self: file_manager.IndexFileManager,
        memtable: Any,
        checkpoint: disk_index.IndexCheckpoint,
        *,
        paced: bool,
    ) -> None:
        backend, last = self._backend, checkpoint.last_rev
        buffer = backend._key_buffer
        if buffer.overlay.get(last) or buffer.frozen.get(last) or buffer.find_packed(last):
            # A buffered record is acceptable if it is a repaired copy of a record that has already
            # been committed.
            assert backend.list_committed_revisions(last, 1), "the index is ahead of the database"
        save(self, memtable, checkpoint, paced=paced)

    return check_and_save


def _build_fakes(
    scheduler: EventScheduler, system: FakeStdlibModules
) -> dict[int, tuple[object, object]]:
    """Return (real object, fake) pairs, keyed by the ``id`` of the real object."""
    pairs: list[tuple[object, object]] = [
        (os, system.os),
        (fcntl, system.fcntl),
        (shutil, system.shutil),
        (time, system.time),
        (threading, system.threading),
        (lmdb, FakeLmdbModule(system)),
        (pathlib.Path, system.Path),
        (time.perf_counter, system.time.perf_counter),
        (time.monotonic, system.time.monotonic),
        (threading.Lock, system.threading.Lock),
        (threading.Thread, system.threading.Thread),
        (threading.Event, system.threading.Event),
        (random.SystemRandom, _make_fake_system_random(scheduler)),
        (supervision.keep_running, _fail_simulation),
        (thread_pool.ThreadPool, InlineExecutor),
        (disk_thread.DiskThread, _make_disk_thread_class(scheduler)),
        (aio_fsync.AioFileSyncer, _make_kernel_sync_class(scheduler, system)),
        (raw_file_copy.RawFileCopy, sim_image.FakeLmdbFileCopy),
        (lmdb_header.is_lmdb_file, sim_image.is_database_image),
        (integrity_check._check_pages, lambda path: None),
        (lmdb_pages.count_rows, lambda path: 0),
        (lmdb_pages.check_page_headers, lambda path, starts: None),
        (integrity_check.check_overflow_pages, lambda fd, first, last: None),
        (page_cache.disable_readahead, lambda fd: None),
        (deleted_file.shrink_deleted_file, lambda fd: None),
        (lmdb_pages.read_inline_value, lambda path, table, key: None),
        (raw_file_copy.read_value_from_file, sim_image.read_image_value),
        (raw_file_copy.read_lmdb_file_size, lambda path: 0),
        (replace_db._download_database, sim_http.download_database),
    ]
    return {id(real): (real, fake) for real, fake in pairs}


def _fail_simulation(error: BaseException) -> None:
    """Report a failed task, which a real member would only log."""
    context = {"message": "a background task failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)


def _patch_globals(
    namespace: dict[str, Any], fakes: dict[int, tuple[object, object]]
) -> list[tuple[dict[str, Any], str, Any]]:
    matches = [(name, value) for name, value in namespace.items() if id(value) in fakes]
    for name, value in matches:
        namespace[name] = fakes[id(value)][1]
    return [(namespace, name, value) for name, value in matches]


def _get_wal_kwdefaults() -> list[dict[str, Any]]:
    """Return the keyword defaults of all functions that take a WAL segment size."""
    wal: Any = WAL
    functions = [wal.__init__, wal.create.__func__, wal.open.__func__, log.open_log]
    return [function.__kwdefaults__ for function in functions]


def _get_current_process(scheduler: EventScheduler) -> SimProcess:
    assert scheduler.current_process is not None, "no simulated process is running"
    return scheduler.current_process


def _make_fake_system_random(scheduler: EventScheduler) -> Callable[[], random.Random]:
    return lambda: _get_current_process(scheduler).random


class InlineExecutor:
    """A fake ``ThreadPool`` that runs submitted jobs immediately. The simulated event loop's
    ``run_in_executor`` does not use this pool."""

    def __init__(self, size: int | None, name: str) -> None:
        pass

    def submit(self, work: Callable[..., Any], *arguments: Any) -> concurrent.futures.Future[Any]:
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        try:
            future.set_result(work(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future

    def __enter__(self) -> InlineExecutor:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        pass


def _make_disk_thread_class(scheduler: EventScheduler) -> type:
    class FakeDiskThread:
        """A fake `kvorum._member.backend.disk_thread.DiskThread`."""

        def __init__(self, name: str, loop: object) -> None:
            process = _get_current_process(scheduler)
            self._thread = SimWorkerThread(process, process.sample_sync_duration)
            self._results: list[Callable[[], None]] = []

        def submit(self, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
            self._thread.submit(job, on_done)

        def close(self) -> None:
            self._results = self._thread.run_queued_jobs()

        def deliver_results(self) -> None:
            while self._results:
                self._results.pop(0)()

    return FakeDiskThread


def _make_kernel_sync_class(scheduler: EventScheduler, system: FakeStdlibModules) -> type:
    class FakeKernelSync:
        """A fake `kvorum._member.server.disk.aio_fsync.AioFileSyncer`."""

        def __init__(self) -> None:
            process = _get_current_process(scheduler)
            self._kernel = SimWorkerThread(process, process.sample_sync_duration)
            self._random = process.random
            self._eagain_probability = process.random.choice([0.0, 0.0, 0.05])
            self._einval_probability = process.random.choice([0.0, 0.0, 0.005])

        @classmethod
        def open_if_supported(cls, loop: object) -> FakeKernelSync | None:
            """Return an instance, or sometimes None to simulate a kernel that does not support
            asynchronous fsync."""
            return cls() if _get_current_process(scheduler).random.random() < 0.7 else None

        def start(self, fd: int, on_done: Callable[[OSError | None], None]) -> None:
            """Start a sync. Occasionally fail with EAGAIN (queue full) or EINVAL (unsupported)."""
            assert not self._kernel.pending, "one sync at a time"
            if self._random.random() < self._eagain_probability:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            if self._random.random() < self._einval_probability:
                raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
            self._kernel.submit(lambda: system.os.fdatasync(fd), on_done)

        def wait(self) -> None:
            self._kernel.drain()

        def close(self) -> None:
            pass

    return FakeKernelSync
