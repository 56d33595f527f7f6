"""Runs the sidecar: ``python -m kvorum._operations.sidecar FD``. FD is this process's end of the
connection to the server."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from contextlib import suppress
from typing import Final

from kvorum._common import log
from kvorum._common.current_process import LIBC, release_memory_to_os
from kvorum._common.error_hooks import install_error_hooks
from kvorum._common.tuning import limit_memory_growth, lower_priority
from kvorum._member.ipc import to_server
from kvorum._member.ipc.connection import ProcessConnection
from kvorum._operations.sidecar.ipc_handlers import SidecarIpcHandlers

NICENESS: Final = 10
"""Gives priority to the server process."""
STARTUP_CPU_SECONDS: Final = 1.0
"""Seconds of CPU time that the process may use before its session gets the low priority. It loads
most of its modules for the first request, and an operator may be waiting for that."""
MAX_MEMORY_BYTES: Final = 1 << 30
"""How much memory this process may allocate after its start. Mapped files do not count."""
TRIM_INTERVAL_SECONDS: Final = 15.0
"""How often freed memory is returned to the system. The C library would keep it."""
_PR_SET_PDEATHSIG: Final = 1
"""The option PR_SET_PDEATHSIG of prctl(2)."""


class _LogForwarder:
    """Sends log lines to the server process, which writes them to the member's log."""

    dropped = 0

    def __init__(self, connection: ProcessConnection) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()

    def write(self, line: bytes, level: str) -> None:
        self._loop.call_soon_threadsafe(lambda: self._connection.notify(to_server.LOG, line))

    def close(self) -> None: ...


async def _run_sidecar(fd: int) -> None:
    loop, closed, sidecar = asyncio.get_running_loop(), asyncio.Event(), SidecarIpcHandlers()
    connection = ProcessConnection(loop, sidecar.get_handlers(), closed.set)
    sidecar.server = connection
    await loop.create_connection(lambda: connection, sock=socket.socket(fileno=fd))
    log.redirect_log(_LogForwarder(connection))
    install_error_hooks()
    _trim_periodically()
    await closed.wait()
    # Nothing here has to be finished, and a thread could delay the exit.
    os._exit(0)


def _trim_periodically() -> None:
    release_memory_to_os()
    asyncio.get_running_loop().call_later(TRIM_INTERVAL_SECONDS, _trim_periodically)


def _lower_session_priority(*_: object) -> None:
    """Give this session a low priority. Many kernels divide the CPU among sessions first, and apply
    a process's priority only within its session ("The autogroup feature" in sched(7))."""
    if os.getsid(0) == os.getpid():
        with suppress(OSError), open("/proc/self/autogroup", "w") as autogroup:
            autogroup.write(str(NICENESS))


def main(fd: str) -> None:
    lower_priority(NICENESS)
    limit_memory_growth(MAX_MEMORY_BYTES)
    # systemd sends this to all processes of a service, but the server needs the final backup first.
    signal.signal(signal.SIGTERM, lambda *_: None)
    if sys.platform == "linux":
        # If this process loops forever, it does not notice that the server has exited.
        LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        signal.signal(signal.SIGPROF, _lower_session_priority)
        with suppress(OSError):
            signal.setitimer(signal.ITIMER_PROF, STARTUP_CPU_SECONDS)
    asyncio.run(_run_sidecar(int(fd)))


if __name__ == "__main__":
    main(sys.argv[1])
