"""Fake versions of ``os``, ``pathlib``, ``fcntl``, ``shutil``, ``time`` and ``threading``. They use
the calling process's simulated disk and clock.

Only the calls that Kvorum uses are implemented. All other calls fail, so the simulation never
touches the real machine.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import PurePosixPath
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from sim.disk import Node, OpenFile, PowerLossInterrupt, SimDirectoryInode, SimFileInode
from sim.process import SimProcess
from sim.scheduler import EventScheduler

_PASSTHROUGH_PREFIXES: Final = (
    "O_",
    "SEEK_",
    "W_OK",
    "R_OK",
    "X_OK",
    "F_OK",
    "PathLike",
    "fspath",
    "strerror",
)
_PURE_PATH_FUNCTIONS: Final = (
    "join",
    "basename",
    "dirname",
    "samestat",
    "normpath",
    "isabs",
    "splitext",
)
AnyPath = str | os.PathLike[str]
FREE_SPACE_BYTES: Final = 1 << 40


class FakeStdlibModules:
    """Holds the fake modules and allocates file descriptors for one simulation."""

    def __init__(self, scheduler: EventScheduler) -> None:
        self._scheduler = scheduler
        self._last_fd = 1000
        system = self

        class Path(SimPath):
            """A path on the calling process's disk."""

            __slots__ = ()
            _system = system

        self.Path = Path
        self.os = FakeOs(self)
        self.fcntl = FakeFcntl(self)
        self.shutil = FakeShutil(self)
        self.time = FakeTime(self)
        self.threading = FakeThreading()

    @property
    def current_process(self) -> SimProcess:
        """The simulated process that is currently running. Raises `PowerLossInterrupt` if there is
        none. The garbage collector can run a process's cleanup code after the process has been
        killed, and the exception prevents that code from having any effect."""
        process = self._scheduler.current_process
        if process is None:
            raise PowerLossInterrupt
        return process

    def get_node(self, fd: int) -> Node:
        return self.get_open_file(fd).node

    def get_open_file(self, fd: int) -> OpenFile:
        try:
            return self.current_process.files[fd]
        except KeyError:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF)) from None

    def get_file_node(self, fd: int) -> SimFileInode:
        node = self.get_node(fd)
        if not isinstance(node, SimFileInode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        return node

    def open(self, path: AnyPath, flags: int) -> int:
        process = self.current_process
        name = os.fspath(path)
        disk = process.disk
        node = disk.find_node(name)
        if node is None:
            if not flags & os.O_CREAT:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            node = disk.create(name, SimFileInode(disk.allocate_inode()))
        elif flags & os.O_CREAT and flags & os.O_EXCL:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), name)
        elif flags & os.O_TRUNC and isinstance(node, SimFileInode):
            disk.trigger_pending_faults()
            node.resize(0)
        if flags & os.O_DIRECTORY and not isinstance(node, SimDirectoryInode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
        self._last_fd += 1
        process.files[self._last_fd] = OpenFile(node)
        return self._last_fd

    def open_file(self, path: AnyPath, mode: str = "r", *_: object) -> SimFile:
        """Open a simulated file, like the builtin ``open``."""
        flags = os.O_RDONLY if mode.startswith("r") else os.O_CREAT | os.O_TRUNC
        fd = self.open(path, flags)
        assert "b" in mode, "only binary files are simulated"
        return SimFile(self, fd, closefd=True)

    def close(self, fd: int) -> None:
        description = self.get_open_file(fd)
        del self.current_process.files[fd]
        if description.node.lock is description:
            description.node.lock = None

    def try_lock(self, fd: int) -> bool:
        description = self.get_open_file(fd)
        if description.node.lock not in (None, description):
            return False
        description.node.lock = description
        return True


class FakeOs:
    """Replaces the ``os`` module."""

    def __init__(self, system: FakeStdlibModules) -> None:
        self._system = system
        pure = {name: getattr(os.path, name) for name in _PURE_PATH_FUNCTIONS}
        self.path = SimpleNamespace(exists=self._exists, ismount=lambda path: False, **pure)
        self._random = Random(0)

    def urandom(self, size: int) -> bytes:
        """Return pseudorandom bytes from a sequence that is the same in every run."""
        return self._random.randbytes(size)

    def getpid(self) -> int:
        """Simulated members never fork."""
        return 1

    def __getattr__(self, name: str) -> Any:
        if name.startswith(_PASSTHROUGH_PREFIXES):
            return getattr(os, name)
        raise AttributeError(f"os.{name} is not simulated")

    def _exists(self, path: AnyPath) -> bool:
        return self._system.current_process.disk.find_node(os.fspath(path)) is not None

    def open(self, path: AnyPath, flags: int, mode: int = 0o777) -> int:
        return self._system.open(path, flags)

    def close(self, fd: int) -> None:
        self._system.close(fd)

    def fsync(self, fd: int) -> None:
        process = self._system.current_process
        process.disk.sync(self._system.get_node(fd), process.sample_sync_duration())

    fdatasync = fsync

    def pwrite(self, fd: int, data: bytes, offset: int) -> int:
        file, process = self._system.get_file_node(fd), self._system.current_process
        process.disk.trigger_pending_faults()
        process.disk.io_seconds += process.sample_write_duration()
        file.write(offset, bytes(data))
        return len(data)

    def pread(self, fd: int, count: int, offset: int) -> bytes:
        return self._system.get_file_node(fd).read(offset, count)

    def write(self, fd: int, data: bytes) -> int:
        description = self._system.get_open_file(fd)
        self.pwrite(fd, data, description.position)
        description.position += len(data)
        return len(data)

    def read(self, fd: int, count: int) -> bytes:
        description = self._system.get_open_file(fd)
        data = self.pread(fd, count, description.position)
        description.position += len(data)
        return data

    def ftruncate(self, fd: int, size: int) -> None:
        self._system.current_process.disk.trigger_pending_faults()
        self._system.get_file_node(fd).resize(size)

    def posix_fallocate(self, fd: int, offset: int, size: int) -> None:
        file = self._system.get_file_node(fd)
        if offset + size > file.size:
            self._system.current_process.disk.trigger_pending_faults()
            file.resize(offset + size)

    def posix_fadvise(self, fd: int, offset: int, size: int, advice: int) -> None:
        """Do nothing: there is no real page cache."""

    def fstat(self, fd: int) -> os.stat_result:
        return _make_stat_result(self._system.get_node(fd))

    def stat(self, path: AnyPath) -> os.stat_result:
        return _make_stat_result(self._system.current_process.disk.require_node(os.fspath(path)))

    def statvfs(self, path: AnyPath) -> SimpleNamespace:
        blocks = FREE_SPACE_BYTES // 4096
        return SimpleNamespace(f_bavail=blocks, f_blocks=2 * blocks, f_frsize=4096)

    def lseek(self, fd: int, position: int, whence: int) -> int:
        assert whence == os.SEEK_SET, "only seeking from the start is simulated"
        self._system.get_open_file(fd).position = position
        return position

    def fdopen(
        self, fd: int, mode: str = "r", buffering: int = -1, closefd: bool = True
    ) -> SimFile:
        return SimFile(self._system, fd, closefd)

    def rename(self, source: AnyPath, target: AnyPath) -> None:
        self._system.current_process.disk.rename(os.fspath(source), os.fspath(target))

    replace = rename

    def unlink(self, path: AnyPath) -> None:
        self._system.current_process.disk.remove(os.fspath(path))

    remove = unlink

    def listdir(self, path: AnyPath) -> list[str]:
        node = self._system.current_process.disk.require_node(os.fspath(path))
        assert isinstance(node, SimDirectoryInode)
        return sorted(node.entries)

    def access(self, path: AnyPath, mode: int) -> bool:
        return self._exists(path)

    def cpu_count(self) -> int:
        return 1

    fsencode = staticmethod(os.fsencode)


class SimFile:
    """A binary file object on the simulated disk, as returned by ``os.fdopen``."""

    def __init__(self, system: FakeStdlibModules, fd: int, closefd: bool) -> None:
        self._system = system
        self._fd = fd
        self._closefd = closefd
        self.closed = False

    def fileno(self) -> int:
        return self._fd

    def read(self, count: int = -1) -> bytes:
        count = self._system.get_file_node(self._fd).size if count < 0 else count
        return self._system.os.read(self._fd, count)

    def write(self, data: bytes) -> int:
        return self._system.os.write(self._fd, data)

    def truncate(self) -> None:
        self._system.os.ftruncate(self._fd, self.tell())

    def flush(self) -> None:
        """Do nothing: writes are unbuffered."""

    def tell(self) -> int:
        return self._system.get_open_file(self._fd).position

    def seek(self, position: int, whence: int = 0) -> int:
        return self._system.os.lseek(self._fd, position, whence)

    def close(self) -> None:
        if self._closefd and not self.closed:
            self._system.close(self._fd)
        self.closed = True

    def __enter__(self) -> SimFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class SimPath(PurePosixPath):
    """Replaces ``pathlib.Path``."""

    __slots__ = ()
    _system: FakeStdlibModules

    def exists(self) -> bool:
        return self._find_node() is not None

    def is_dir(self) -> bool:
        return isinstance(self._find_node(), SimDirectoryInode)

    def is_file(self) -> bool:
        return isinstance(self._find_node(), SimFileInode)

    def iterdir(self) -> Iterator[SimPath]:
        for name in self._system.os.listdir(self):
            yield self / name

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        disk = self._system.current_process.disk
        if self.exists():
            if not exist_ok:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(self))
            return
        if parents and self.parent != self:
            self.parent.mkdir(mode, parents=True, exist_ok=True)
        disk.create(str(self), SimDirectoryInode(disk.allocate_inode()))

    def touch(self, mode: int = 0o666, exist_ok: bool = True) -> None:
        flags = os.O_CREAT | (0 if exist_ok else os.O_EXCL)
        self._system.close(self._system.open(self, flags))

    def unlink(self, missing_ok: bool = False) -> None:
        if not (missing_ok and not self.exists()):
            self._system.os.unlink(self)

    def rename(self, target: AnyPath) -> None:
        self._system.os.rename(self, target)

    replace = rename

    def stat(self) -> os.stat_result:
        return self._system.os.stat(self)

    def read_bytes(self) -> bytes:
        node = self._system.current_process.disk.require_node(str(self))
        assert isinstance(node, SimFileInode)
        return node.read(0, node.size)

    def read_text(self) -> str:
        return self.read_bytes().decode()

    def write_bytes(self, data: bytes) -> int:
        fd = self._system.open(self, os.O_CREAT | os.O_TRUNC)
        self._system.os.write(fd, data)
        self._system.close(fd)
        return len(data)

    def open(self, mode: str = "r", buffering: int = -1) -> SimFile:
        return self._system.open_file(self, mode)

    def _find_node(self) -> Node | None:
        return self._system.current_process.disk.find_node(str(self))


class FakeFcntl:
    """Replaces the ``fcntl`` module. It only supports locks that belong to an open file (``flock``
    and OFD locks)."""

    F_WRLCK = 1
    F_OFD_SETLK = 37
    LOCK_EX, LOCK_SH, LOCK_NB, LOCK_UN = 2, 1, 4, 8

    def __init__(self, system: FakeStdlibModules) -> None:
        self._system = system

    def flock(self, fd: int, operation: int) -> None:
        """Lock a file exclusively, even if a shared lock was requested. In a simulation, no lock
        ever needs to be shared."""
        if not self._system.try_lock(fd):
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    def fcntl(self, fd: int, command: int, argument: object) -> None:
        assert command == self.F_OFD_SETLK
        self.flock(fd, self.LOCK_EX)


class FakeShutil:
    """Replaces the ``shutil`` module."""

    def __init__(self, system: FakeStdlibModules) -> None:
        self._system = system

    def rmtree(self, path: AnyPath, ignore_errors: bool = False) -> None:
        directory = self._system.Path(path)
        if ignore_errors and not directory.exists():
            return
        for child in directory.iterdir():
            if child.is_dir():
                self.rmtree(child)
            else:
                child.unlink()
        self._system.os.unlink(directory)

    def copyfile(self, source: AnyPath, target: AnyPath) -> None:
        self._system.Path(target).write_bytes(self._system.Path(source).read_bytes())


class FakeTime:
    """Replaces the ``time`` module."""

    def __init__(self, system: FakeStdlibModules) -> None:
        self._system = system

    def time(self) -> float:
        return self._system.current_process.wall_time()

    def time_ns(self) -> int:
        return int(self.time() * 1e9)

    def monotonic(self) -> float:
        process = self._system.current_process
        return process.to_local_time(process.scheduler.now)

    def perf_counter(self) -> float:
        """Return the simulated time plus the total time spent on I/O. Simulated time stands still
        during an event, so the I/O time is added to keep the counter moving."""
        process = self._system.current_process
        return process.scheduler.now + process.disk.io_seconds

    def perf_counter_after_step(self) -> float:
        """Like `perf_counter`, for code that works in steps until a deadline. Each step takes a
        millisecond, so that even small requests are interrupted."""
        self._system.current_process.disk.io_seconds += 0.001
        return self.perf_counter()

    process_time = thread_time = perf_counter

    def strftime(self, *arguments: Any) -> str:
        return time.strftime(*arguments)

    def sleep(self, seconds: float) -> None:
        """Do nothing. Only worker threads sleep, and their jobs already take simulated time."""


class FakeThreading:
    """Replaces the ``threading`` module. A thread runs to completion as soon as it is started."""

    class Thread:
        def __init__(
            self, target: Callable[[], None], name: str = "", daemon: bool = False
        ) -> None:
            self._target = target

        def start(self) -> None:
            self._target()

        def join(self, timeout: float | None = None) -> None:
            """Do nothing: the thread finished during ``start``."""

    class Event:
        def __init__(self) -> None:
            self._set = False

        def set(self) -> None:
            self._set = True

        def is_set(self) -> bool:
            return self._set

    class Lock:
        """A lock that never blocks, because the simulation is single-threaded."""

        def __init__(self) -> None:
            self._held = False

        def acquire(self, blocking: bool = True) -> bool:
            if self._held:
                assert not blocking, "deadlock: the lock is already held"
                return False
            self._held = True
            return True

        def release(self) -> None:
            self._held = False

        def __enter__(self) -> None:
            self.acquire()

        def __exit__(self, *_: object) -> None:
            self.release()

    class RLock(Lock):
        def acquire(self, blocking: bool = True) -> bool:
            return True


def _make_stat_result(node: Node) -> os.stat_result:
    is_file = isinstance(node, SimFileInode)
    mode = (stat.S_IFREG if is_file else stat.S_IFDIR) | 0o600
    size = node.size if isinstance(node, SimFileInode) else 0
    return os.stat_result((mode, node.inode, 1, 1, 0, 0, size, 0, 0, 0))
