"""Runs parts of Kvorum in other processes, and kills processes that hang.

Python runs only one thread at a time, so the member leaves long operations to worker processes:
writing the index, checking and sending databases, encrypting backups. The following rules determine
how long it waits for them:

- A worker can take as long as it needs while it makes progress, which means that it uses the CPU or
  waits for the disk.
- A worker that has done neither for `STALL_TIMEOUT_SECONDS` seconds, while the member was waiting
  for it, is killed. This is logged, and the caller gets an `OSError`, as if the worker had crashed.
- Time during which the member itself was not running does not count, because a suspended virtual
  machine, or a signal to the whole process group, stops both.
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from io import BufferedReader, RawIOBase
from typing import IO, Any, Final, NamedTuple

from kvorum.common.close_on_fork import CLOSE_ON_FORK, FORK_LOCK
from kvorum.common.current_process import read_proc_stat
from kvorum.common.log import get_logger

STALL_TIMEOUT_SECONDS: Final = 10.0
"""How long a worker can make no progress before it counts as hanging, in seconds."""
NETWORK_STALL_TIMEOUT_SECONDS: Final = 300.0
"""The same for a worker that waits for servers on the network, whose timeouts are shorter than
this."""
POLL_INTERVAL_SECONDS: Final = 0.5
"""How often to check a worker's progress while waiting for it, in seconds."""
_REAP_TIMEOUT_SECONDS: Final = 5.0
"""How long to wait for a killed process to exit, in seconds.

If it hangs in the kernel, it exits later.
"""

lg = get_logger()


class WorkerStalledError(TimeoutError):
    """Raised when a worker has made no progress and was killed."""


class WorkerProcessResult(NamedTuple):
    """The result of a worker.

    ``reason`` is the last line that it wrote to standard error. If there was a traceback, this is
    the error message.
    """

    code: int
    output: bytes
    reason: str


def run_worker_process(
    module: str,
    *arguments: str,
    should_stop: Callable[[], bool] = lambda: False,
    stall_timeout: float = STALL_TIMEOUT_SECONDS,
    pass_fds: tuple[int, ...] = (),
) -> WorkerProcessResult:
    """Run a module in a new interpreter, and wait until it exits.

    It is killed soon after ``should_stop`` returns true. Raises WorkerStalledError if it made no
    progress for ``stall_timeout`` seconds, and OSError if it cannot be started.
    """
    process = start_worker_process(
        module,
        *arguments,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        pass_fds=pass_fds,
    )
    watchdog = _ProcessWatchdog(process, module, stall_timeout)
    while True:
        try:
            output, stderr = process.communicate(timeout=POLL_INTERVAL_SECONDS)
        except subprocess.TimeoutExpired:
            if should_stop():
                process.kill()
            else:
                watchdog.check_progress()
        else:
            reason = stderr.decode(errors="replace").strip().rpartition("\n")[2]
            return WorkerProcessResult(process.returncode, output, reason)


class WorkerProcess:
    """A worker that receives requests and sends responses over pipes.

    Reading from ``output`` and calling `write` wait as long as the worker makes progress, and raise
    `WorkerStalledError` if it does not. Only one thread at a time can do this, or close the worker.
    """

    def __init__(
        self, module: str, *arguments: str, buffer_size: int = 1 << 16, pipe_size: int = -1
    ) -> None:
        """Start the worker. Raises OSError if this fails.

        ``buffer_size`` is the number of bytes to read at a time. ``pipe_size`` is the number of
        bytes that the worker can write before they are read.
        """
        self._process = process = start_worker_process(
            module,
            *arguments,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            pipesize=pipe_size,
        )
        self.pid = process.pid
        self._watchdog = _ProcessWatchdog(process, module, STALL_TIMEOUT_SECONDS)
        assert process.stdin is not None
        assert process.stdout is not None
        self._input = process.stdin
        os.set_blocking(self._input.fileno(), False)
        self.output = BufferedReader(_WorkerPipeReader(process.stdout, self._watchdog), buffer_size)

    def write(self, data: bytes) -> None:
        """Send all of ``data``. Raises OSError, for example if the worker has exited."""
        remaining = memoryview(data)
        while remaining:
            self._watchdog.wait_for_pipe(self._input, select.POLLOUT)
            # A pipe may accept only part of the data.
            remaining = remaining[os.write(self._input.fileno(), remaining) :]

    def kill(self) -> None:
        """Kill the process. Any thread can do this.

        If another thread is waiting for a response, it gets none.
        """
        self._process.kill()

    def close(self) -> None:
        """Kill the process and close the pipes."""
        self._process.kill()
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()
        reap_process(self._process)


def start_worker_process(module: str, *arguments: str, **options: Any) -> subprocess.Popen[bytes]:
    """Start a module in a new interpreter, like ``python -m``. Raises OSError."""
    # `Popen` waits until a pipe is closed, which a child that is forked meanwhile would keep open.
    with FORK_LOCK:
        process = subprocess.Popen(
            [sys.executable, "-m", "kvorum.common.fast_imports", module, *arguments],
            # A new session keeps a Ctrl-C in the terminal from reaching it. The sidecar's workers
            # stay in the sidecar's session, because that is what has the low priority.
            **({"process_group": 0} if os.nice(0) > 0 else {"start_new_session": True}),
            **options,
        )
        CLOSE_ON_FORK.update(filter(None, (process.stdin, process.stdout, process.stderr)))
    return process


def reap_process(process: subprocess.Popen[bytes]) -> None:
    """Wait for a killed process to exit, unless it hangs in the kernel."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(_REAP_TIMEOUT_SECONDS)


class _ProcessWatchdog:
    """Detects whether a process hangs."""

    def __init__(self, process: subprocess.Popen[bytes], module: str, stall_timeout: float) -> None:
        self._process = process
        self._module = module
        self._stall_timeout = stall_timeout
        self._last_activity: object = None
        self._idle_checks = 0  # the number of consecutive checks without progress

    def wait_for_pipe(self, pipe: IO[bytes], event: int) -> None:
        """Wait until a pipe is readable or writable. Raises WorkerStalledError."""
        poller = select.poll()
        poller.register(pipe, event)
        while not poller.poll(POLL_INTERVAL_SECONDS * 1000):
            self.check_progress()

    def check_progress(self) -> None:
        """Check the process. Call this after each `POLL_INTERVAL_SECONDS` seconds of waiting.
        Raises WorkerStalledError."""
        activity = _read_process_activity(self._process.pid)
        # Count the checks and not the time between them, during which this process may have been
        # suspended.
        self._idle_checks = self._idle_checks + 1 if activity == self._last_activity else 0
        self._last_activity = activity
        if self._idle_checks * POLL_INTERVAL_SECONDS < self._stall_timeout:
            return
        pid, seconds = self._process.pid, self._stall_timeout
        lg.warn(
            "killed a process that made no progress", module=self._module, pid=pid, seconds=seconds
        )
        self._process.kill()
        reap_process(self._process)
        raise WorkerStalledError(f"{self._module} has made no progress for {seconds:g} s")


def _read_process_activity(pid: int) -> object:
    """Return a value that shows what a process has done so far.

    It stays the same only if the process did nothing in the meantime, except wait for something
    other than the disk.
    """
    fields = read_proc_stat(pid)
    # If Linux provides no information, assume that there was progress. The same applies if the
    # process is running or waiting for a CPU (R), or waiting for the disk (D).
    if not fields or fields[0] in "RD":
        return object()
    return fields[7], fields[9], fields[11], fields[12]  # page faults and CPU time


class _WorkerPipeReader(RawIOBase):
    """This process's end of a pipe from a worker."""

    def __init__(self, pipe: IO[bytes], watchdog: _ProcessWatchdog) -> None:
        self._pipe = pipe
        self._watchdog = watchdog

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._watchdog.wait_for_pipe(self._pipe, select.POLLIN)
        return os.readv(self._pipe.fileno(), [buffer])
