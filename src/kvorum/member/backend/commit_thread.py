"""The thread that runs commits, one after another."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from typing import Generic, TypeVar

T = TypeVar("T")


class CommitThread(Generic[T]):
    """Runs one task at a time in a dedicated thread.

    `on_done` is called on the event loop with the result, or with the exception that was raised.
    Commits run in a thread so that the event loop does not wait for the disk. They always use the
    same thread, because an LMDB write transaction must end in the thread that started it.
    """

    def __init__(
        self,
        name: str,
        loop: asyncio.AbstractEventLoop,
        on_done: Callable[[T | BaseException], None],
    ) -> None:
        self._loop = loop
        self._on_done = on_done
        self._queue: SimpleQueue[Callable[[], T] | None] = SimpleQueue()
        self._result: T | BaseException | None = None
        self._thread = Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, func: Callable[[], T]) -> None:
        """Run `func` in the thread. Wait for the call of `on_done` before submitting the next
        task."""
        assert self._result is None, "a result waits to be taken"
        self._queue.put(func)

    def stop(self) -> None:
        """Wait for the current task, stop the thread, and call `on_done` from here.

        This works even if the event loop is no longer running.
        """
        self._queue.put(None)
        self._thread.join()
        self._deliver_result()

    def _run(self) -> None:
        """Run tasks until the queue contains None."""
        while (func := self._queue.get()) is not None:
            try:
                self._result = func()
            except BaseException as error:  # the event loop must be notified of every failure
                self._result = error
            with contextlib.suppress(RuntimeError):  # loop closed: `stop` calls `on_done`
                self._loop.call_soon_threadsafe(self._deliver_result)

    def _deliver_result(self) -> None:
        """Call `on_done` with the result, unless `stop` has already done so."""
        result, self._result = self._result, None
        if result is not None:
            self._on_done(result)
