"""Keeps a member's sockets, locks and pipes out of the processes that the program forks.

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

from kvorum.common.config import ServerConfig
from kvorum.common.forks import NO_FORK, PRIVATE
from kvorum.common.net.urls import EVERYWHERE
from kvorum.member.api.listeners import Listeners

PATIENCE: Final = 2.0
"""Seconds that a stopping member waits for children that have not replaced their descriptors yet.
A child that was forked by C code may never do so."""
_POLL: Final = 0.005
"""Seconds between two checks for such children."""
_DESCRIPTORS: Final = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
_PATH_MAX: Final = 1024
"""The size of the buffer that F_GETPATH fills on macOS, in bytes."""

_claims: Final[set[Claim]] = set()


class Claim:
    """The directories and addresses of a member, from before it opens them until `release`."""

    def __init__(self, config: Callable[[], ServerConfig], listeners: Iterable[Listeners]) -> None:
        self._config = config
        self._listeners = tuple(listeners)
        self._process = os.getpid()
        # Children inherit this pipe, and give it up last. Once the member has closed its own end,
        # the end of the file therefore means that no child holds anything.
        with NO_FORK:
            self._reading, self._writing = os.pipe()
            os.set_blocking(self._reading, False)
            _claims.add(self)

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one in which the member runs."""
        return self._process != os.getpid()

    async def release(self) -> None:
        """Wait until no child holds anything. Call this after the member has closed everything."""
        try:
            await asyncio.sleep(0)  # asyncio closes connections in the next turn of the loop
        finally:
            with NO_FORK:
                _claims.discard(self)
                os.close(self._writing)
            for listeners in self._listeners:
                listeners.addresses.clear()
            try:
                await _until_closed(self._reading)
            finally:
                os.close(self._reading)

    def directories(self) -> Iterator[str]:
        """Yield the real paths of the directories that contain only the member's files."""
        config = self._config()
        # A new log is created in a temporary directory, which is then renamed.
        temporary = config.wal_path.rstrip("/") + ".tmp"
        for path in (config.member_dir, config.snap_dir, config.wal_path, temporary):
            yield os.path.realpath(path)

    def has_rival(self) -> bool:
        """Whether another member in this process has claimed one of these directories."""
        own = set(self.directories())
        return any(own.intersection(other.directories()) for other in _claims - {self})

    def addresses(self) -> Iterator[Any]:
        """Yield the addresses to which the member's sockets are bound."""
        for listeners in self._listeners:
            yield from listeners.addresses

    def pipe(self) -> tuple[int, int]:
        return self._reading, self._writing


async def _until_closed(pipe: int) -> None:
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        try:
            os.read(pipe, 1)
            return
        except BlockingIOError:
            await asyncio.sleep(_POLL)


def _after_fork() -> None:
    """In a new child, give up everything that belongs to the members of the parent."""
    claims = list(_claims)
    _claims.clear()
    if not claims:
        return
    found = [*_private(), *_claimed(claims), *(end for claim in claims for end in claim.pipe())]
    PRIVATE.clear()
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor in found:
        os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)


def _private() -> Iterator[int]:
    for one in list(PRIVATE):
        # A closed file raises ValueError, and a closed socket returns -1.
        with suppress(ValueError):
            if one.fileno() >= 0:
                yield one.fileno()


def _claimed(claims: list[Claim]) -> Iterator[int]:
    """Yield the descriptors of files in the claimed directories, and of sockets with the claimed
    addresses. These include accepted connections."""
    directories = tuple(f"{path}/" for claim in claims for path in claim.directories())
    addresses = [address for claim in claims for address in claim.addresses()]
    for name in os.listdir(_DESCRIPTORS) if os.path.isdir(_DESCRIPTORS) else ():
        # For example, the descriptor that was used to list the others is already closed.
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                local = _local_address(int(name))
                if any(_covers(address, local) for address in addresses):
                    yield int(name)
            elif f"{_path(int(name))}/".startswith(directories):
                yield int(name)


def _path(descriptor: int) -> str:
    """Return the real path of an open file. Raises OSError."""
    if sys.platform == "darwin":
        return os.fsdecode(
            fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(_PATH_MAX)).split(b"\0")[0]
        )
    return os.readlink(f"{_DESCRIPTORS}/{descriptor}")


def _local_address(descriptor: int) -> Any:
    """Return the local address of a stream socket, or None for other types. Raises OSError."""
    # With a default timeout, Python would make the socket non-blocking, in the parent too. A new
    # child has no other thread that could notice the change of the default.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        borrowed = socket.socket(fileno=descriptor)
    finally:
        socket.setdefaulttimeout(timeout)
    try:
        is_stream = borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
        return borrowed.getsockname() if is_stream else None
    finally:
        borrowed.detach()


def _covers(bound: Any, local: Any) -> bool:
    """Whether a socket with the address ``local`` belongs to a listener that is ``bound``."""
    if isinstance(bound, tuple) and isinstance(local, tuple) and bound[0] in EVERYWHERE:
        return bound[1:2] == local[1:2]
    return bool(bound == local)


os.register_at_fork(
    before=NO_FORK.acquire, after_in_parent=NO_FORK.release, after_in_child=NO_FORK.release
)
os.register_at_fork(after_in_child=_after_fork)
