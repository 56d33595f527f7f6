"""Runs parts of Kvorum in other processes, and kills processes that hang.

Python runs only one thread at a time, so the member leaves long operations to worker processes:
writing the index, checking and sending databases, encrypting backups. A job is an ordinary function
or generator. `Worker` runs it in the other process, and passes on its results and exceptions.
It logs unexpected exceptions, crashes, and whatever the process writes to standard error.

The following rules determine how long the member waits:

- A worker can take as long as it needs while it makes progress, which means that it uses the CPU or
  waits for the disk.
- A worker that has done neither for `STALL_TIMEOUT_SECONDS` seconds, while the member was waiting
  for it, is killed. This is logged, and the caller gets an `OSError`, as if the worker had crashed.
- Time during which the member itself was not running does not count, because a suspended virtual
  machine, or a signal to the whole process group, stops both.
"""

from __future__ import annotations

import asyncio
import faulthandler
import fcntl
import os
import pickle
import select
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from threading import Lock
from typing import IO, Any, Final, ParamSpec, Self, TypeVar

from kvorum._common.close_on_fork import CLOSE_ON_FORK, fork_lock
from kvorum._common.current_process import read_proc_stat
from kvorum._common.interpreter import start_python
from kvorum._common.log import MAX_TEXT_LENGTH, format_exception_stack, get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.tuning import lower_priority, tune_malloc

STALL_TIMEOUT_SECONDS: Final = 10.0
"""How long a worker can make no progress before it counts as hanging, in seconds."""
POLL_INTERVAL_SECONDS: Final = 0.5
"""How often to check a worker's progress while waiting for it, in seconds."""
_REAP_TIMEOUT_SECONDS: Final = 5.0
"""How long to wait for a killed process to exit, in seconds.

If it hangs in the kernel, it exits later.
"""

_PIPE_BYTES: Final = 1 << 20
"""Bytes by which a generator may be ahead of its reader. This is Linux's maximum for a pipe."""
_LENGTH_BYTES: Final = 8
"""Each message is a pickle, preceded by its length."""

P = ParamSpec("P")
T = TypeVar("T")

lg = get_logger()


class WorkerError(OSError):
    """Raised when a worker could not finish a job. ``exit_code`` is set if its process has ended,
    and is negative if a signal has ended it."""

    exit_code: int | None = None


class WorkerStalledError(WorkerError):
    """Raised when a worker has made no progress and was killed."""


class Worker:
    """A process that runs jobs, one at a time. It starts with the first one, and exits when it is
    closed or its parent is gone. A job must be a function of a module. Its arguments and results
    are pickled.

    Exceptions of the types in ``raises`` are raised again in the caller. Any other failure is an
    OSError, usually `WorkerError`, and the job may or may not have been completed. The process is
    killed soon after ``should_stop`` returns true. ``niceness`` lowers its priority.
    """

    def __init__(
        self,
        *,
        raises: tuple[type[Exception], ...] = (),
        should_stop: Callable[[], bool] = lambda: False,
        niceness: int = 0,
        stall_timeout: float | None = None,
        pass_fds: tuple[int, ...] = (),
    ) -> None:
        self.process: subprocess.Popen[bytes] | None = None
        self._raises = raises
        self._should_stop = should_stop
        self._niceness = niceness
        self._stall_timeout = stall_timeout or STALL_TIMEOUT_SECONDS
        self._pass_fds = pass_fds
        self._pipes: tuple[IO[bytes], ...] = ()  # for requests, responses and standard error
        self._module = ""
        self._is_killed = False
        self._pipe_lock = Lock()  # keeps `close` away from pipes that another thread is using

    def call(self, job: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function, and wait for its result."""
        self._submit(job, args, kwargs)
        result: T = self._receive()[1]
        return result

    def iterate(
        self, job: Callable[P, Iterator[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Iterator[T]:
        """Run a generator, and yield its items. It pauses while nobody reads them."""
        self._submit(job, args, kwargs)
        while True:
            kind, item = self._receive()
            if kind == "return":
                return
            yield item

    async def call_and_close(self, job: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `call`, for the event loop. Even if this is canceled, the process is gone
        afterwards."""
        try:
            return await asyncio.to_thread(lambda: self.call(job, *args, **kwargs))
        finally:
            self.kill()
            await run_in_thread_to_completion(self.close)

    def kill(self) -> None:
        """Kill the process without waiting. Any thread can do this. Current and later jobs fail."""
        self._is_killed = True
        if self.process is not None:
            self.process.kill()

    def close(self) -> None:
        """Kill the process, and wait until it has exited. Any thread can do this."""
        self.kill()
        with self._pipe_lock:
            if self.process is not None:
                self._log_stderr()
                for pipe in self._pipes:
                    pipe.close()
                reap_process(self.process)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _submit(self, job: Callable[..., Any], args: object, kwargs: object) -> None:
        remaining = memoryview(_encode_message((job, args, kwargs, self._raises)))
        with self._pipe_lock:
            if self.process is None and not self._is_killed:
                self._start(job.__module__)
            self._raise_if_stopped()
            requests, _, _ = self._pipes
            while remaining:
                self._wait_for_pipe(requests, select.POLLOUT)
                try:
                    remaining = remaining[os.write(requests.fileno(), remaining) :]
                except BrokenPipeError:
                    raise self._report_exit() from None

    def _start(self, module: str) -> None:
        self._module = module
        # Not standard output, to which a library or a site's customization may print.
        with fork_lock():
            read_fd, write_fd = os.pipe()
            responses = open(read_fd, "rb", buffering=0)  # noqa: SIM115 - closed by `close`
            CLOSE_ON_FORK.add(responses)
            try:
                self.process = start_worker_process(
                    __name__,
                    str(write_fd),
                    str(self._niceness),
                    module,  # only for `ps`
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    bufsize=0,
                    pass_fds=(write_fd, *self._pass_fds),
                )
            except OSError:
                responses.close()
                raise
            finally:
                os.close(write_fd)
        assert self.process.stdin is not None
        assert self.process.stderr is not None
        self._pipes = self.process.stdin, responses, self.process.stderr
        os.set_blocking(self.process.stderr.fileno(), False)
        os.set_blocking(self.process.stdin.fileno(), False)
        _enlarge_pipe(responses)

    def _receive(self) -> tuple[str, Any]:
        """Return the next message: "yield" or "return", and the value."""
        with self._pipe_lock:
            self._raise_if_stopped()
            size = int.from_bytes(self._read(_LENGTH_BYTES), "little")
            kind, value = pickle.loads(self._read(size))
        if kind == "raise":
            raise _restore_exception(*value)
        if kind == "fail":
            error, stack = value
            lg.warn("a worker's job failed", module=self._module, error=error, stacktrace=stack)
            raise WorkerError(error)
        return kind, value

    def _read(self, size: int) -> bytes:
        _, responses, _ = self._pipes
        parts: list[bytes] = []
        while size:
            self._wait_for_pipe(responses, select.POLLIN)
            parts.append(os.read(responses.fileno(), size))
            if not parts[-1]:
                raise self._report_exit()
            size -= len(parts[-1])
        return b"".join(parts)

    def _report_exit(self) -> WorkerError:
        assert self.process is not None
        reap_process(self.process)
        error = WorkerError(f"{self._module} has exited with code {self.process.returncode}")
        error.exit_code = self.process.returncode
        self._log_stderr()
        if not self._is_killed:
            lg.warn("a worker exited unexpectedly", module=self._module, exit_code=error.exit_code)
        return error

    def _log_stderr(self) -> None:
        """Log new output, or only its end if it is long, because a traceback comes last."""
        _, _, stderr = self._pipes
        if stderr.closed:
            return
        with suppress(BlockingIOError):
            if output := os.read(stderr.fileno(), _PIPE_BYTES)[-MAX_TEXT_LENGTH:]:
                lg.warn("a worker wrote to standard error", module=self._module, output=output)

    def _raise_if_stopped(self) -> None:
        if self._is_killed or self._should_stop():
            self.kill()
            raise WorkerError("the worker process was stopped")

    def _wait_for_pipe(self, pipe: IO[bytes], event: int) -> None:
        """Wait until a pipe is readable or writable. Raises WorkerError."""
        assert self.process is not None
        poller = select.poll()
        poller.register(pipe, event)
        # Count the checks and not the time, during which this process may have been suspended.
        idle_checks, last_activity = 0, None
        while not poller.poll(POLL_INTERVAL_SECONDS * 1000):
            self._log_stderr()  # a full pipe blocks the worker
            self._raise_if_stopped()
            activity = _read_process_activity(self.process.pid)
            idle_checks = idle_checks + 1 if activity == last_activity else 0
            last_activity = activity
            if idle_checks * POLL_INTERVAL_SECONDS >= self._stall_timeout:
                self._kill_stalled(self.process.pid)

    def _kill_stalled(self, pid: int) -> None:
        module, seconds = self._module, self._stall_timeout
        lg.warn("killed a process that made no progress", module=module, pid=pid, seconds=seconds)
        self.kill()
        raise WorkerStalledError(f"{module} has made no progress for {seconds:g} s")


def start_worker_process(module: str, *arguments: str, **options: Any) -> subprocess.Popen[bytes]:
    """Start a module in a new interpreter, like ``python -m``. Raises OSError."""
    is_low_priority = False
    with suppress(OSError):
        is_low_priority = os.getpriority(os.PRIO_PROCESS, 0) > 0
    # `Popen` waits until a pipe is closed, which a child that is forked meanwhile would keep open.
    with fork_lock():
        process = start_python(
            ["-m", module, *arguments],
            # A new session keeps a Ctrl-C in the terminal from reaching it. The sidecar's workers
            # stay in the sidecar's session, because that is what has the low priority.
            process_group=0 if is_low_priority else None,
            start_new_session=not is_low_priority,
            **options,
        )
        CLOSE_ON_FORK.update(filter(None, (process.stdin, process.stdout, process.stderr)))
    return process


def reap_process(process: subprocess.Popen[bytes]) -> None:
    """Wait for a killed process to exit, unless it hangs in the kernel."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(_REAP_TIMEOUT_SECONDS)


def _enlarge_pipe(pipe: IO[bytes]) -> None:
    if sys.platform == "linux":
        with suppress(OSError):  # a user's pipes have a limited total size
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)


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


def _encode_message(message: object) -> bytes:
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return len(data).to_bytes(_LENGTH_BYTES, "little") + data


def _restore_exception(
    error_type: type[Exception], args: tuple[Any, ...], attributes: dict[str, Any]
) -> Exception:
    """Unlike pickle, this does not call ``__init__``, whose parameters may differ from ``args``."""
    error = error_type.__new__(error_type, *args)
    for name, value in attributes.items():
        setattr(error, name, value)
    return error


# In the worker process


def _run_job(request: bytes) -> Iterator[tuple[str, Any]]:
    """Yield the messages for `Worker._receive`."""
    expected: tuple[type[Exception], ...] = ()
    try:
        job, args, kwargs, expected = pickle.loads(request)
        result = job(*args, **kwargs)
        if isinstance(result, Iterator):
            for item in result:
                yield "yield", item
            result = None
        yield "return", result
    except expected as error:
        # An exception class that mypyc has compiled has no `__dict__`.
        yield "raise", (type(error), error.args, getattr(error, "__dict__", {}))
    except Exception as error:
        yield "fail", (f"{type(error).__name__}: {error}", format_exception_stack(error))


def main(response_fd: int, niceness: int) -> None:
    """Run jobs until the parent closes its pipes, or exits."""
    lower_priority(niceness)
    tune_malloc()
    faulthandler.enable()
    requests = sys.stdin.buffer
    # The parent takes the end of this pipe for the exit, so a traceback must come before it.
    with open(response_fd, "wb", closefd=False) as responses:
        while size := int.from_bytes(requests.read(_LENGTH_BYTES), "little"):
            for message in _run_job(requests.read(size)):
                responses.write(_encode_message(message))
                responses.flush()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
