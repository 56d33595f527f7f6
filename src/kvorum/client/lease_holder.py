"""Lets the member of ``embed.local`` find out from the kernel that this process has died.

The process keeps an ``flock`` on a file whose name is part of its lease IDs. If the member can take
that lock, it revokes the leases. Unlike a process ID, this works across containers. Unlike a POSIX
record lock, it survives if the process also opens and closes the file, for example to copy it.
"""

from __future__ import annotations

import fcntl
import os
import weakref
from collections.abc import Iterator
from contextlib import suppress
from random import SystemRandom
from typing import Final

from kvorum._common.close_on_fork import fork_lock
from kvorum._common.reserved_names import HOLDER_METADATA
from kvorum._common.run_dir import HOLDERS_DIR, LEASE_COUNTER_BITS, get_holder_name
from kvorum.client.plan import Metadata

_ID_BITS: Final = 62

_holders: Final[weakref.WeakValueDictionary[str, LeaseHolder]] = weakref.WeakValueDictionary()


class _Files(dict[str, int]):
    """The descriptors by path, and the process that has opened them."""

    pid = 0


class LeaseHolder:
    """This process, as the holder of leases in one store. All of its clients share this object, so
    that the member can also drop a write that one client sent under another one's lock."""

    def __init__(self, directory: str) -> None:
        self._metadata: Metadata = ()
        self._directory = directory
        self._files = _Files()
        """There is only a second one once the first has no IDs left."""
        self._files.pid = os.getpid()
        self._ids: Iterator[int] = iter(())
        weakref.finalize(self, _delete_files, self._files).atexit = False

    @property
    def metadata(self) -> Metadata:
        """Tells the member who has sent a request."""
        self._check_for_fork()
        return self._metadata

    def _check_for_fork(self) -> None:
        """C code can fork without the hook. With its parent's IDs, the child would take the
        parent's locks for its own."""
        if self._files.pid != os.getpid():
            with fork_lock():
                if self._files.pid != os.getpid():
                    self.reset_after_fork()

    def take_lease_id(self) -> int:
        """Return the ID for a new lease. Raises OSError if no file can be locked."""
        self._check_for_fork()
        with fork_lock():
            while not ((lease_id := next(self._ids, 0)) and os.path.exists(self._path(lease_id))):
                self._lock_new_file()
            return lease_id

    def _path(self, lease_id: int) -> str:
        return os.path.join(self._directory, get_holder_name(lease_id))

    def _lock_new_file(self) -> None:
        """The member may lock the file first, and then deletes it. The caller tries again."""
        first_id = (
            1 + SystemRandom().getrandbits(_ID_BITS - LEASE_COUNTER_BITS)
        ) << LEASE_COUNTER_BITS
        fd = os.open(self._path(first_id), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        self._ids = iter(())
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(fd)
            if isinstance(error, BlockingIOError):
                return
            raise
        for path in [path for path in self._files if not os.path.exists(path)]:
            os.close(self._files.pop(path))
        self._files[self._path(first_id)] = fd
        self._metadata = tuple((HOLDER_METADATA, os.path.basename(path)) for path in self._files)
        self._ids = iter(range(first_id, first_id + (1 << LEASE_COUNTER_BITS)))

    def reset_after_fork(self) -> None:
        """Leave the locks to the parent. Closing this copy of a descriptor does not end them."""
        while self._files:
            path, fd = self._files.popitem()
            with suppress(OSError):
                if os.path.samestat(os.fstat(fd), os.stat(path)):  # a daemon reuses the number
                    os.close(fd)
        self._metadata, self._ids, self._files.pid = (), iter(()), os.getpid()


def get_lease_holder(run_dir: str) -> LeaseHolder:
    directory = os.path.join(os.path.realpath(run_dir), HOLDERS_DIR)
    with fork_lock():
        return _holders.setdefault(directory, LeaseHolder(directory))


def _delete_files(files: _Files) -> None:
    """The process lives on, so a lease that it has left to expire must not end early."""
    for path, fd in files.items() if files.pid == os.getpid() else ():
        with suppress(OSError):
            os.unlink(path)
        with suppress(OSError):
            os.close(fd)


def _reset_after_fork() -> None:
    for holder in list(_holders.values()):
        holder.reset_after_fork()


os.register_at_fork(after_in_child=_reset_after_fork)
