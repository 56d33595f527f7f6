"""A thread that runs blocking disk operations, one at a time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from typing import Any, Protocol

DiskJob = Callable[[], Any]
DoneCallback = Callable[[Any], None]


class DiskExecutor(Protocol):
    """Runs blocking jobs one at a time. See `DiskThread`."""

    def submit(self, job: DiskJob, on_done: DoneCallback) -> None: ...
    def close(self) -> None: ...


class DiskThread:
    """Runs jobs in the order of submission, and passes each result to the event loop.

    This is not an executor of the standard library, because that creates a future for each job.
    Here, a job costs only one queue entry and one wake-up of the event loop. Also, an LMDB write
    transaction must end in the thread that started it.
    """

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._queue: SimpleQueue[tuple[DiskJob, DoneCallback] | None] = SimpleQueue()
        self._results: deque[tuple[DoneCallback, Any]] = deque()
        # A daemon thread, because a disk that hangs must not prevent the process from exiting.
        self._worker = Thread(target=self._run_jobs, name=name, daemon=True)
        self._worker.start()

    def submit(self, job: DiskJob, on_done: DoneCallback) -> None:
        """Run ``job`` in the thread. Then call ``on_done`` on the event loop with the result, or
        with the exception that ``job`` has raised."""
        self._queue.put((job, on_done))

    def close(self) -> None:
        """Finish all jobs, then stop the thread. Their results are passed on by the event loop, if
        it is still running afterwards, or by `deliver_results`."""
        self._queue.put(None)
        self._worker.join()

    def deliver_results(self) -> None:
        """Call the callbacks of the finished jobs."""
        while self._results:
            self._deliver_one_result()

    def _run_jobs(self) -> None:
        while (item := self._queue.get()) is not None:
            self._run_job(*item)
            item = None  # an idle thread must not keep the data of its last job alive

    def _run_job(self, job: DiskJob, on_done: DoneCallback) -> None:
        try:
            result = job()
        except BaseException as error:
            # Without a result, the callers of this job and of all later writes would wait forever.
            result = error
        self._results.append((on_done, result))
        # A test or an application may close the loop without stopping the member.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._deliver_one_result)

    def _deliver_one_result(self) -> None:
        if self._results:
            on_done, result = self._results.popleft()
            on_done(result)
