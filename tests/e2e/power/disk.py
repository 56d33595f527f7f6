"""Disks that can lose their power, under a real file system. Needs Linux, root, FUSE and mkfs.

    program -> ext4, xfs or btrfs -> loop device -> FUSE file -> `drive`

    disk = Disk("ext4")                         # mounted at disk.path
    disk.run("some", "server")                  # this process loses its power with the disk
    moment = now()                              # for example, when a write was acknowledged
    recording = disk.unplug()                   # kills the processes, and unmounts the disk
    disk.boot(recording, moment, "sectors", 7)  # as if the power had failed at that moment

So one run can be cut at each of its `Recording.list_moments`. If other machines keep running, only
the end of the recording is consistent with them: choose that with `Disk.stall`.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import hashlib
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from harness.polling import HANG_SECONDS
from tests.e2e.power import drive
from tests.e2e.power.drive import BLOCK, LOSSES, SECTOR

MKFS_COMMANDS = {
    "ext4": ["mkfs.ext4", "-qF", "-b4096", "-Elazy_itable_init=0,lazy_journal_init=0"],
    "xfs": ["mkfs.xfs", "-qf"],
    "btrfs": ["mkfs.btrfs", "-qf"],
}
END = 1 << 62
"""Later than every moment, and beyond the end of every file."""
_LOOP_CTL_GET_FREE, _LOOP_CONFIGURE, _LO_FLAGS_AUTOCLEAR = 0x4C82, 0x4C0A, 4
_FS_IOC_FIEMAP, _MAX_EXTENTS = 0xC020660B, 500
_CLONE_NEWNS, _MS_REC_PRIVATE, _MNT_DETACH = 0x20000, 1 << 14 | 1 << 18, 2
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, action: str) -> None:
    if result:
        raise OSError(ctypes.get_errno(), f"cannot {action}: {os.strerror(ctypes.get_errno())}")


def mount(source: str, target: Path | str, kind: str, flags: int = 0, options: str = "") -> None:
    words = [str(word).encode() for word in (source, target, kind)]
    _check(_libc.mount(*words, ctypes.c_ulong(flags), options.encode()), f"mount {target}")


def is_supported() -> bool:
    return not os.geteuid() and all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control")))


class _DriveClient:
    """The connection to the `drive` process."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.disks: list[Disk] = []
        self.unused: list[int] = []
        self._lock = threading.Lock()
        fuse, clock = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK), os.memfd_create("clock")
        os.ftruncate(clock, 8)
        self.clock = drive.map_clock(clock)
        ours, theirs = socket.socketpair()
        fds = (fuse, theirs.fileno(), clock)
        # It stays outside the namespace. Otherwise, it might have to unmount its own disks.
        command = [sys.executable, "-IS", drive.__file__, *map(str, fds)]
        self._process = subprocess.Popen(command, pass_fds=fds, start_new_session=True)
        _check(_libc.unshare(_CLONE_NEWNS), "create a mount namespace")
        mount("none", "/", "", _MS_REC_PRIVATE)
        (directory / "drives").mkdir()
        options = f"fd={fuse},rootmode=40000,user_id=0,group_id=0"
        mount("power", directory / "drives", "fuse", 0, options)
        os.close(fuse)
        theirs.close()
        self._control = Connection(ours.detach())
        self._control.send("mounted")

    def call(self, *request: object) -> Any:
        with self._lock:
            self._control.send(request)
            return self._control.recv()

    def close(self) -> None:
        unplug_all()
        _libc.umount2(bytes(self.directory / "drives"), _MNT_DETACH)
        self._control.close()
        self._process.wait()


_drives: _DriveClient


@contextmanager
def start_drives() -> Iterator[None]:
    """Make `Disk` work. Call this before starting threads, because it moves the process to a mount
    namespace of its own. So the mounts vanish with the process, however it ends."""
    global _drives
    with tempfile.TemporaryDirectory(prefix="power.") as directory:
        _drives = _DriveClient(Path(directory))
        try:
            yield
        finally:
            _drives.close()


def unplug_all() -> None:
    for disk in _drives.disks:
        if disk.is_mounted:
            disk.unplug()


def now() -> int:
    """Return the current moment. What a program has synced by now must survive a cut at this
    moment, or at a later one."""
    return _drives.clock[0]


class Recording:
    """What a disk was asked to do while it had power."""

    def __init__(self, number: int, events: list[tuple[int, int]]) -> None:
        self.number, self.end = number, now()
        self._flushes = [moment for moment, size in events if not size]

    def list_moments(self, start: int) -> list[int]:
        """Return the worst moments for a cut: just before each flush ends, and the last one."""
        return [*(moment for moment in self._flushes if moment >= start), self.end]

    def __del__(self) -> None:
        _drives.unused.append(self.number)


class Disk:
    """A file system at ``path``, and the processes of its machine."""

    def __init__(
        self, kind: str, megabytes: int = 1024, options: str = "", mkfs: Sequence[str] = ()
    ) -> None:
        self.kind, self.is_mounted = kind, False
        self.path = _drives.directory / f"disk{len(_drives.disks)}"
        self.path.mkdir()
        self._size, self._options = megabytes << 20, "nouuid" if kind == "xfs" else options
        self._number = _drives.call("create", self._size)
        self._children: list[subprocess.Popen[bytes]] = []
        _drives.disks.append(self)
        self._mount([*MKFS_COMMANDS[kind], *mkfs])

    def _mount(self, mkfs: Sequence[str] = ()) -> None:
        image_path = _drives.directory / "drives" / str(self._number)
        with open(image_path, "r+b", 0) as image, open("/dev/loop-control", "rb", 0) as loops:
            config = struct.pack("<II52xI240x", image.fileno(), SECTOR, _LO_FLAGS_AUTOCLEAR)
            while not self.is_mounted:
                number = fcntl.ioctl(loops, _LOOP_CTL_GET_FREE)
                with suppress(FileExistsError):  # a container's /dev does not get new devices
                    os.mknod(f"/dev/loop{number}", 0o60600, os.makedev(7, number))
                with open(f"/dev/loop{number}", "r+b", 0) as loop:
                    try:
                        fcntl.ioctl(loop, _LOOP_CONFIGURE, config)
                    except OSError as error:
                        if error.errno == errno.EBUSY:
                            continue  # another program was faster
                        raise
                    if mkfs:
                        subprocess.run([*mkfs, loop.name], check=True, capture_output=True)
                    mount(loop.name, self.path, self.kind, 0, self._options)
                    self.is_mounted = True

    def run(self, *command: object, **options: Any) -> subprocess.Popen[bytes]:
        """Start a process on this disk's machine. Its descendants belong to the machine, too."""
        env = {**os.environ, **options.pop("env", {}), "POWERED_BY": str(self.path)}
        self._children.append(subprocess.Popen(list(map(str, command)), env=env, **options))
        return self._children[-1]

    def list_processes(self) -> list[int]:
        mark, found = f"POWERED_BY={self.path}".encode(), []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                if os.path.samefile(f"/proc/{pid}/ns/mnt", "/proc/self/ns/mnt") and (
                    mark in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
                ):
                    found.append(int(pid))
        return found

    def send_signal(self, number: int) -> None:
        for pid in self.list_processes():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def sync(self) -> None:
        subprocess.run(["sync", "--file-system", self.path], check=True)

    def set_faults(
        self,
        flush_seconds: float = 0.0,
        after: int = 0,
        at: list[tuple[int, int]] | None = None,
        **failing: int,
    ) -> None:
        """Set how long a flush takes, and how many requests of the kinds ``read``, ``write`` and
        ``flush`` fail; -1 is all. Only requests for the extents in ``at`` count, and the first
        ``after`` of them still succeed."""
        changes = {"failing": failing, "failing_after": after, "failing_at": at}
        _drives.call("change", self._number, changes | {"flush_seconds": flush_seconds})

    @staticmethod
    def locate(path: Path, start: int = 0, end: int = END) -> list[tuple[int, int]]:
        """Return where these bytes of a file are on the drive. Not for btrfs, which has another
        layer of addresses."""
        request = struct.pack("<2Q4I", start, end - start, 0, 0, _MAX_EXTENTS, 0)
        response = bytearray(request + bytes(56 * _MAX_EXTENTS))
        with open(path, "rb", 0) as file:
            fcntl.ioctl(file, _FS_IOC_FIEMAP, response)
        count = struct.unpack_from("<I", response, 20)[0]
        extents = [struct.unpack_from("<3Q", response, 32 + 56 * n) for n in range(count)]
        return [
            (address + max(start - offset, 0), address + min(end - offset, size))
            for offset, address, size in extents
            if address
        ]

    def fill(self, leave: int = 0) -> None:
        """Use all space but ``leave`` bytes, for a file called "filler"."""
        with open(self.path / "filler", "ab", 0) as file:
            for step in (1 << 26, 1 << 22, 1 << 18, BLOCK):
                with suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step)
            with suppress(OSError):  # btrfs needs space even for this
                file.truncate(max(0, os.fstat(file.fileno()).st_size - leave))

    def stall(self, after: int = 0) -> None:
        """Finish only this many more flushes, so that nothing else becomes durable."""
        _drives.call("change", self._number, {"stall_in": after})

    @property
    def has_stalled(self) -> bool:
        return _drives.call("report", self._number)[0]

    @property
    def failed_requests(self) -> int:
        return _drives.call("report", self._number)[1]

    def unplug(self) -> Recording:
        """Cut the power. To cut several disks at once, `stall` all of them first."""
        self.stall()
        self.send_signal(signal.SIGSTOP)  # so that no process sees another one die
        self.send_signal(signal.SIGKILL)
        recording = Recording(self._number, _drives.call("switch_off", self._number))
        deadline = time.monotonic() + HANG_SECONDS
        while self.is_mounted and _libc.umount2(bytes(self.path), 0):
            _check(time.monotonic() > deadline, f"unmount {self.path}")
            self.send_signal(signal.SIGKILL)
            time.sleep(0.02)
        self.is_mounted = False
        while self._children:
            self._children[-1].kill()
            self._children.pop().wait()
        return recording

    def boot(
        self, recording: Recording, moment: int | None = None, loss: str = "all", seed: int = 0
    ) -> None:
        """Mount what a cut at this moment would have left. The file system runs its own recovery,
        but there is no fsck."""
        assert not self.is_mounted
        assert loss in LOSSES
        while _drives.unused:
            _drives.call("forget", _drives.unused.pop())
        cut = recording.end if moment is None else moment, loss, seed
        self._number = _drives.call("create", self._size, recording.number, *cut)
        self._mount()

    def hash_files(self, *ignored: str) -> str:
        """Hash all names, and the content of the files whose names do not end in ``ignored``."""
        digest = hashlib.sha1()
        for path in sorted(self.path.rglob("*")):
            digest.update(bytes(path))
            if path.is_file() and not path.name.endswith(ignored):
                digest.update(b"%d" % path.stat().st_size)
                for offset, data in _read_extents(path):
                    if stripped := data.lstrip(b"\0"):
                        start = offset + len(data) - len(stripped)
                        digest.update(b"%d %b" % (start, stripped.rstrip(b"\0")))
        return digest.hexdigest()


def _read_extents(path: Path) -> list[tuple[int, bytes]]:
    """Return the offsets and the content of the parts of a file that are not holes."""
    extents, end = [], 0
    with open(path, "rb", 0) as file:
        fd = file.fileno()
        # Find all of them first, because a read makes holes look like data.
        with suppress(OSError):  # raised after the last data
            while True:
                start = os.lseek(fd, end, os.SEEK_DATA)
                extents.append((start, end := os.lseek(fd, start, os.SEEK_HOLE)))
        return [(start, os.pread(fd, end - start, start)) for start, end in extents]
