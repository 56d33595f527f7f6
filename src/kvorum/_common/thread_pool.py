"""A thread pool that keeps working while the interpreter shuts down.

The pools of the standard library refuse new work as soon as the main thread has run its last line.
An embedded member must serve the application's other threads after that, and then stop cleanly.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, ParamSpec, TypeVar

from kvorum._common.futures import shield

P = ParamSpec("P")
T = TypeVar("T")
_Job = tuple[Future[Any], Callable[[], Any]]


class ThreadPool(Executor):
    """Runs jobs in up to ``size`` daemon threads, which are started when they are needed. The
    default size is the number of CPUs."""

    def __init__(self, size: int | None, name: str) -> None:
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._max_threads = size or os.cpu_count() or 1
        self._name = name
        self._threads: list[threading.Thread] = []
        self._unfinished: set[Future[Any]] = set()
        self._lock = threading.Lock()
        self._is_shut_down = False

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call. Raises RuntimeError after `shutdown`."""
        future = Future[T]()
        job = future, partial(function, *args, **kwargs)
        with self._lock:
            if self._is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._unfinished.add(future)
            future.add_done_callback(self._unfinished.discard)
            if len(self._threads) < min(len(self._unfinished), self._max_threads):
                self._add_thread()
            if self._threads:
                self._jobs.put(job)
                return future
        _run_job(*job)
        return future

    def _add_thread(self) -> None:
        name = f"{self._name}_{len(self._threads)}"
        thread = threading.Thread(target=_run_worker, args=(self._jobs,), name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            # Python 3.12 starts no threads while `atexit` handlers run. The job then waits for an
            # existing thread, or runs in the caller's.
            return
        self._threads.append(thread)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuse new jobs, and stop the threads once they have finished the current ones."""
        with self._lock:
            self._is_shut_down = True
        if cancel_futures:
            for future in self._unfinished.copy():
                future.cancel()
        self._jobs.put(None)
        if wait:
            for thread in self._threads:
                thread.join()

    def __del__(self) -> None:
        self._jobs.put(None)


async def run_in_thread_to_completion(
    function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
) -> T:
    """Like `asyncio.to_thread`, but a cancellation takes effect only once the call has returned.

    Use this for work on the data directory. A thread cannot be canceled, so it would otherwise
    outlive its member, and overwrite the files of the next one that starts there.
    """
    future = asyncio.get_running_loop().run_in_executor(None, partial(function, *args, **kwargs))
    try:
        return await shield(future)
    except asyncio.CancelledError:
        while not future.done():
            with suppress(asyncio.CancelledError, Exception):
                await shield(future)
        raise


async def poll_in_thread(check: Callable[[], T | None], seconds: float) -> T:
    """Call ``check`` every ``seconds`` until it returns something true, and return that.

    This is for watching files: the check may hang with its disk, and does not wake the event loop
    while it finds nothing. After a cancellation, a check that has begun still runs to its end.
    """
    stopped, result = threading.Event(), Future[Any]()

    def poll() -> T | None:
        while not stopped.wait(seconds):
            if found := check():
                return found
        return None

    threading.Thread(target=_run_job, args=(result, poll), name="kvorum-poll", daemon=True).start()
    try:
        found: T = await asyncio.wrap_future(result)
        return found
    finally:
        stopped.set()


def _run_worker(jobs: SimpleQueue[_Job | None]) -> None:
    while (job := jobs.get()) is not None:
        _run_job(*job)
        del job  # an idle thread must not keep the result alive
    jobs.put(None)  # for the next thread


def _run_job(future: Future[T], function: Callable[[], T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = function()
    except BaseException as error:
        future.set_exception(error)
        del future  # the error's traceback refers to this frame, which would be a cycle
    else:
        future.set_result(result)
