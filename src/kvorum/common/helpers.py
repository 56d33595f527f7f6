"""Runs parts of Kvorum in other processes, and kills processes that hang.

Python runs only one thread at a time, so the member leaves long operations to helper processes:
writing the index, checking and sending databases, encrypting backups. The following rules determine
how long it waits for them:

- A helper can take as long as it needs while it makes progress, which means that it uses the CPU or
  waits for the disk.
- A helper that has done neither for `PATIENCE` seconds, while the member was waiting for it, is
  killed. This is logged, and the caller gets an `OSError`, as if the helper had crashed.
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

from kvorum.common.forks import NO_FORK, PRIVATE
from kvorum.common.log import get_logger
from kvorum.common.process import stat_fields

PATIENCE: Final = 10.0
"""How long a helper can make no progress before it counts as hanging, in seconds."""
NETWORK_PATIENCE: Final = 300.0
"""The same for a helper that waits for servers on the network, whose timeouts are shorter than
this."""
LOOK: Final = 0.5
"""The time between two checks of a helper that somebody is waiting for, in seconds."""
_REAP: Final = 5.0
"""How long to wait for a killed process to exit, in seconds.

If it hangs in the kernel, it exits later.
"""

lg = get_logger()


class HelperHangs(TimeoutError):
    """Raised when a helper has made no progress and was killed."""


class Finished(NamedTuple):
    """The result of a helper.

    ``reason`` is the last line that it wrote to standard error. If there was a traceback, this is
    the error message.
    """

    code: int
    output: bytes
    reason: str


def run(
    module: str,
    *arguments: str,
    stopping: Callable[[], bool] = lambda: False,
    patience: float = PATIENCE,
) -> Finished:
    """Run a module in a new interpreter, and wait until it exits.

    It is killed soon after ``stopping`` returns true. Raises HelperHangs if it made no progress for
    ``patience`` seconds, and OSError if it cannot be started.
    """
    process = start(
        module,
        *arguments,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    watch = _Watch(process, module, patience)
    while True:
        try:
            output, error = process.communicate(timeout=LOOK)
        except subprocess.TimeoutExpired:
            if stopping():
                process.kill()
            else:
                watch.look()
        else:
            reason = error.decode(errors="replace").strip().rpartition("\n")[2]
            return Finished(process.returncode, output, reason)


class Helper:
    """A helper that receives requests and sends responses over pipes.

    Reading from ``output`` and calling `write` wait as long as the helper makes progress, and raise
    `HelperHangs` if it does not. Only one thread at a time can do this, or close the helper.
    """

    def __init__(self, module: str, *arguments: str, buffer: int = 1 << 16, pipe: int = -1) -> None:
        """Start the helper. Raises OSError if this fails.

        ``buffer`` is the number of bytes to read at a time. ``pipe`` is the number of bytes that
        the helper can write before they are read.
        """
        self._process = process = start(
            module,
            *arguments,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            pipesize=pipe,
        )
        self.pid = process.pid
        self._watch = _Watch(process, module, PATIENCE)
        assert process.stdin is not None
        assert process.stdout is not None
        self._input = process.stdin
        os.set_blocking(self._input.fileno(), False)
        self.output = BufferedReader(_PatientPipe(process.stdout, self._watch), buffer)

    def write(self, data: bytes) -> None:
        """Send all of ``data``. Raises OSError, for example if the helper has exited."""
        rest = memoryview(data)
        while rest:
            self._watch.wait(self._input, select.POLLOUT)
            # A pipe may accept only part of the data.
            rest = rest[os.write(self._input.fileno(), rest) :]

    def kill(self) -> None:
        """Kill the process. Any thread can do this.

        If another one is waiting for a response, it gets none.
        """
        self._process.kill()

    def close(self) -> None:
        """Kill the process and close the pipes."""
        self._process.kill()
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()
        reap(self._process)


def start(module: str, *arguments: str, **options: Any) -> subprocess.Popen[bytes]:
    """Start a module in a new interpreter, like ``python -m``. Raises OSError."""
    # `Popen` waits until a pipe is closed, which a child that is forked meanwhile would keep open.
    with NO_FORK:
        process = subprocess.Popen(
            [sys.executable, "-m", "kvorum.common.fast_imports", module, *arguments],
            # A new session keeps a Ctrl-C in the terminal from reaching it. The sidecar's helpers
            # stay in the sidecar's session, because that is what has the low priority.
            **({"process_group": 0} if os.nice(0) > 0 else {"start_new_session": True}),
            **options,
        )
        PRIVATE.update(filter(None, (process.stdin, process.stdout, process.stderr)))
    return process


def reap(process: subprocess.Popen[bytes]) -> None:
    """Wait for a killed process to exit, unless it hangs in the kernel."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(_REAP)


class _Watch:
    """Detects whether a process hangs."""

    def __init__(self, process: subprocess.Popen[bytes], module: str, patience: float) -> None:
        self._process = process
        self._module = module
        self._patience = patience
        self._last: object = None
        self._in_vain = 0  # the number of consecutive checks without progress

    def wait(self, pipe: IO[bytes], event: int) -> None:
        """Wait until a pipe is readable or writable. Raises HelperHangs."""
        ready = select.poll()
        ready.register(pipe, event)
        while not ready.poll(LOOK * 1000):
            self.look()

    def look(self) -> None:
        """Check the process. Call this after each `LOOK` seconds of waiting. Raises HelperHangs."""
        seen = _work_done(self._process.pid)
        # Count the checks and not the time between them, during which this process may have been
        # suspended.
        self._in_vain = self._in_vain + 1 if seen == self._last else 0
        self._last = seen
        if self._in_vain * LOOK < self._patience:
            return
        pid, seconds = self._process.pid, self._patience
        lg.warn(
            "killed a process that made no progress", module=self._module, pid=pid, seconds=seconds
        )
        self._process.kill()
        reap(self._process)
        raise HelperHangs(f"{self._module} has made no progress for {seconds:g} s")


def _work_done(pid: int) -> object:
    """Return a value that shows what a process has done so far.

    It stays the same only if the process did nothing in the meantime, except wait for something
    other than the disk.
    """
    fields = stat_fields(pid)
    # If Linux provides no information, assume that there was progress. The same applies if the
    # process is running or waiting for a CPU (R), or waiting for the disk (D).
    if not fields or fields[0] in "RD":
        return object()
    return fields[7], fields[9], fields[11], fields[12]  # page faults and CPU time


class _PatientPipe(RawIOBase):
    """This process's end of a pipe from a helper."""

    def __init__(self, pipe: IO[bytes], watch: _Watch) -> None:
        self._pipe = pipe
        self._watch = watch

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._watch.wait(self._pipe, select.POLLIN)
        return os.readv(self._pipe.fileno(), [buffer])
