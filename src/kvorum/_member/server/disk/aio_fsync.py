"""Lets the Linux kernel sync a file, without a Python thread.

Linux's native asynchronous I/O can run an fdatasync (io_submit with IOCB_CMD_FDSYNC, since 4.18). A
kernel thread does the work, and wakes the event loop through an eventfd. A Python thread would need
the GIL before it could report that its sync has finished. While the event loop is
busy, that takes longer than the sync: 0.8 ms instead of 0.3.
"""

from __future__ import annotations

import asyncio
import errno
import os
import select
from collections.abc import Callable
from importlib import import_module
from typing import Any, Self

from kvorum._common.log import get_logger

SyncCallback = Callable[[OSError | None], None]

lg = get_logger(__name__)


class AioFileSyncer:
    """Syncs one file at a time. All methods run on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Raise ImportError, OSError, SystemError or NotImplementedError if this is not possible:
        on a system other than Linux, in a sandbox, if all contexts that ``fs.aio-max-nr`` allows
        are in use, or if the event loop cannot watch a file."""
        self._loop = loop
        self._aio = import_module("caio.linux_aio")
        self._context: Any = self._aio.Context(max_requests=1)
        self._fileno: int = self._context.fileno
        # The sync that the kernel is working on, and the function to call when it finishes. Either
        # both are None, or neither.
        self._operation: Any = None
        self._on_done: SyncCallback | None = None
        self._results: list[int] = []  # the library puts the result here, at most one at a time
        loop.add_reader(self._fileno, self._on_eventfd_readable)

    @classmethod
    def open_if_supported(cls, loop: asyncio.AbstractEventLoop) -> Self | None:
        """Return a `AioFileSyncer`, or None if the kernel or the event loop does not support it."""
        try:
            return cls(loop)
        except (ImportError, OSError, SystemError, NotImplementedError) as error:
            log_aio_unavailable(error)
            return None

    def start(self, fd: int, on_done: SyncCallback) -> None:
        """Start an fdatasync of the file ``fd``. In a later event loop iteration, ``on_done`` is
        called with None, or with the error.

        Raise BlockingIOError if the kernel's queue is currently full, and another OSError if it
        cannot sync this file at all. Neither of them indicates a problem with the disk.
        """
        assert self._operation is None, "one sync at a time"
        operation = self._aio.Operation.fdsync(fd)
        # The callback is not `on_done` itself, because the library discards all exceptions that it
        # raises.
        operation.set_callback(self._results.append)
        try:
            self._context.submit(operation)
        except OverflowError as error:
            # The library raises this if the queue is full.
            raise BlockingIOError(errno.EAGAIN, str(error)) from error
        except (ValueError, SystemError) as error:
            raise OSError(errno.EINVAL, str(error)) from error
        self._operation = operation
        self._on_done = on_done

    def wait(self) -> None:
        """Block until the current sync has finished and its ``on_done`` was called. Return
        immediately if there is none."""
        poller = select.poll()
        poller.register(self._fileno, select.POLLIN)
        while self._operation is not None:
            poller.poll()
            self._on_eventfd_readable()

    def close(self) -> None:
        """Return the context to the kernel. No sync may be in progress."""
        if self._context is None:
            return
        assert self._operation is None, "a sync is in progress"
        if not self._loop.is_closed():
            self._loop.remove_reader(self._fileno)
        self._context = None  # the last reference to the context, which closes its files

    def _on_eventfd_readable(self) -> None:
        try:
            self._context.poll()
        except BlockingIOError:
            return  # `wait` has already read the event, and the loop reports it again
        self._context.process_events(1)
        if not self._results:
            return
        result, on_done = self._results.pop(), self._on_done
        self._operation = self._on_done = None
        assert on_done is not None
        on_done(_result_to_os_error(result))


def log_aio_unavailable(error: Exception) -> None:
    """Log that syncs run in the log's thread, and why the kernel cannot do them."""
    lg.info("syncing the write-ahead log in a separate thread", reason=str(error))


def _result_to_os_error(result: int) -> OSError | None:
    """Return the error for a result from the kernel: 0 for success, otherwise the negative error
    number, which the library returns as an unsigned 64-bit number."""
    if result == 0:
        return None
    code = (1 << 64) - result if result > 0 else -result
    return OSError(code, os.strerror(code))
