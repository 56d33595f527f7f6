"""Starts the member's process. Other applications may come to depend on it, so it keeps as little
as possible of the one that happens to start it."""

from __future__ import annotations

import fcntl
import os
import socket
import subprocess
from contextlib import ExitStack, suppress
from typing import Final

from kvorum._common.interpreter import start_python
from kvorum._common.run_dir import RUN_DIR, check_owner, check_run_dir
from kvorum._hosting.attachment.ipc import Options

_EXCLUDED_ENV_PREFIXES: Final = ("ETCD_", "NOTIFY_SOCKET", "PYTHONOPTIMIZE", "PYTHONINSPECT")
"""Prefixes of environment variables that are meant for the application or for another server."""


def spawn_member_process(
    options: Options, *, may_yield: bool
) -> tuple[subprocess.Popen[bytes], socket.socket] | None:
    """Start the member's process, and return it with a connection to it. Raises OSError.

    With ``may_yield``, return None if one is already running or about to. Only one of them can get
    the directory anyway, but dozens that start at once would delay it until leases expire.
    """
    run_dir = os.path.join(options.data_dir, RUN_DIR)
    with suppress(FileNotFoundError, NotADirectoryError):
        check_owner(run_dir)  # for another user, anything else fails with "Permission denied"
    with ExitStack() as stack:
        locks = []
        try:
            check_run_dir(run_dir)
            fd = os.open(os.path.join(run_dir, "process.lock"), os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            locks.append(fd)  # the process keeps it until it exits
        except OSError as error:  # the process reports problems with the directory
            if may_yield and isinstance(error, BlockingIOError):
                return None
        return _spawn(options, locks)


def _spawn(options: Options, locks: list[int]) -> tuple[subprocess.Popen[bytes], socket.socket]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(_EXCLUDED_ENV_PREFIXES)
    }
    parent_socket, child_socket = socket.socketpair()
    parent_socket.settimeout(None)  # the application may have set a default
    with child_socket:
        try:
            child = start_python(
                ["-m", options.module],
                stdin=child_socket.fileno(),
                stdout=subprocess.DEVNULL,
                # Whoever reads the application's output would wait until the member stops.
                stderr=None if options.is_command else child_socket.fileno(),
                cwd=None if options.is_command else "/",
                env=environment,
                pass_fds=locks,
                # Ctrl-C must reach only the application, which needs the member to release its
                # locks.
                start_new_session=True,
            )
        except BaseException:
            parent_socket.close()
            raise
    return child, parent_socket
