"""Keeps a member's sockets, locks and pipes out of the processes that the application forks.

A child inherits every descriptor. It would keep the member's ports and files locked after the
member has stopped, and keep connections open that nobody serves. So each child replaces these
descriptors with /dev/null before it does anything else. Closing them would not be safe: the
member's objects still exist in the child, and could later close a number that was reused.

Files are recognized by their directory, and sockets by their local address. This also finds the
descriptors that LMDB and the event loop open, and those that were opened a moment before the fork.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from kvorum._common.close_on_fork import CLOSE_ON_FORK, fork_lock
from kvorum._member.api.listeners import ListenerGroup
from kvorum._member.config import ServerConfig
from kvorum._wire.net.urls import WILDCARD_TO_LOOPBACK

RELEASE_TIMEOUT_SECONDS: Final = 2.0
"""Seconds that a stopping member waits for children that have not replaced their descriptors yet.
A child that was forked by C code may never do so."""
_POLL_INTERVAL_SECONDS: Final = 0.005
"""Seconds between two checks for such children."""
_FD_DIRECTORY: Final = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
_PATH_MAX: Final = 1024
"""The size of the buffer that F_GETPATH fills on macOS, in bytes."""

_guards: Final[set[CloseOnForkGuard]] = set()


class CloseOnForkGuard:
    """Keeps a member's files and sockets out of forked children, from before the member opens them
    until `release`."""

    def __init__(
        self, get_config: Callable[[], ServerConfig], listeners: Iterable[ListenerGroup]
    ) -> None:
        self._get_config = get_config
        self._listeners = tuple(listeners)
        self._owner_pid = os.getpid()
        # Children inherit this pipe, and drop it last. Once the member has closed the write end,
        # EOF therefore means that no child holds any of its descriptors.
        with fork_lock():
            self._read_fd, self._write_fd = os.pipe()
            os.set_blocking(self._read_fd, False)
            _guards.add(self)

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one in which the member runs."""
        return self._owner_pid != os.getpid()

    async def release(self) -> None:
        """Wait until no child holds anything. Call this after the member has closed everything."""
        try:
            await asyncio.sleep(0)  # asyncio closes connections in the next loop iteration
        finally:
            with fork_lock():
                _guards.discard(self)
                os.close(self._write_fd)
            for listeners in self._listeners:
                listeners.addresses.clear()
            try:
                await _wait_for_pipe_eof(self._read_fd)
            finally:
                os.close(self._read_fd)

    def iter_directories(self) -> Iterator[str]:
        """Yield the real paths of the directories that contain only the member's files."""
        config = self._get_config()
        # A new log is created in a temporary directory, which is then renamed.
        temporary = config.wal_path.rstrip("/") + ".tmp"
        for path in (config.member_dir, config.snap_dir, config.wal_path, temporary):
            yield os.path.realpath(path)

    def has_directory_conflict(self) -> bool:
        """Whether another member in this process uses one of these directories."""
        directories = set(self.iter_directories())
        return any(directories.intersection(other.iter_directories()) for other in _guards - {self})

    def iter_addresses(self) -> Iterator[Any]:
        """Yield the addresses to which the member's sockets are bound."""
        for listeners in self._listeners:
            yield from listeners.addresses

    def get_pipe_fds(self) -> tuple[int, int]:
        return self._read_fd, self._write_fd


async def _wait_for_pipe_eof(pipe: int) -> None:
    deadline = time.monotonic() + RELEASE_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            os.read(pipe, 1)
            return
        except BlockingIOError:
            await asyncio.sleep(_POLL_INTERVAL_SECONDS)


def _drop_inherited_fds() -> None:
    """In a new child, drop all descriptors that belong to the parent's members."""
    guards = list(_guards)
    _guards.clear()
    if not guards:
        return
    fds = [
        *_iter_private_fds(),
        *_iter_guarded_fds(guards),
        *(fd for guard in guards for fd in guard.get_pipe_fds()),
    ]
    CLOSE_ON_FORK.clear()
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in fds:
        os.dup2(devnull, fd, inheritable=False)
    os.close(devnull)


def _iter_private_fds() -> Iterator[int]:
    for file in list(CLOSE_ON_FORK):
        # A closed file raises ValueError, and a closed socket returns -1.
        with suppress(ValueError):
            if file.fileno() >= 0:
                yield file.fileno()


def _iter_guarded_fds(guards: list[CloseOnForkGuard]) -> Iterator[int]:
    """Yield the descriptors of files in the guarded directories, and of sockets with the guarded
    addresses. These include accepted connections."""
    directories = tuple(f"{path}/" for guard in guards for path in guard.iter_directories())
    addresses = [address for guard in guards for address in guard.iter_addresses()]
    for name in os.listdir(_FD_DIRECTORY) if os.path.isdir(_FD_DIRECTORY) else ():
        # For example, the descriptor that was used to list the others is already closed.
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                local = _get_local_address(int(name))
                if any(_matches_listener_address(address, local) for address in addresses):
                    yield int(name)
            elif f"{_get_fd_path(int(name))}/".startswith(directories):
                yield int(name)


def _get_fd_path(fd: int) -> str:
    """Return the real path of an open file. Raises OSError."""
    if sys.platform == "darwin":
        return os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(_PATH_MAX)).split(b"\0")[0])
    return os.readlink(f"{_FD_DIRECTORY}/{fd}")


def _get_local_address(fd: int) -> Any:
    """Return the local address of a stream socket, or None for other types. Raises OSError."""
    # With a default timeout, Python would make the socket non-blocking, in the parent too. A new
    # child has no other thread that could notice the change of the default.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        borrowed = socket.socket(fileno=fd)
    finally:
        socket.setdefaulttimeout(timeout)
    try:
        is_stream = borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
        return borrowed.getsockname() if is_stream else None
    finally:
        borrowed.detach()


def _matches_listener_address(bound: Any, local: Any) -> bool:
    """Whether a socket with the address ``local`` belongs to a listener that is ``bound``."""
    if isinstance(bound, tuple) and isinstance(local, tuple) and bound[0] in WILDCARD_TO_LOOPBACK:
        return bound[1:2] == local[1:2]
    return bool(bound == local)


os.register_at_fork(after_in_child=_drop_inherited_fds)
