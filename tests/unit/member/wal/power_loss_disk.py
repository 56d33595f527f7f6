"""A simulated disk that loses power after a given number of system calls."""

from __future__ import annotations

import os
import random
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

SECTOR_BYTES = 512


class SimulatedPowerLoss(BaseException):
    """Raised when the power is cut. It derives from `BaseException` so that ``except Exception``
    handlers get no chance to clean up, just as in a real power loss."""


class UnsyncedWrite(NamedTuple):
    path: Path
    offset: int
    before: bytes
    after: bytes


class PowerLossDisk:
    """Intercepts the current thread's system calls that modify the disk, and tracks which changes a
    power loss could undo.

    Any sector that was written after a file's last sync can be lost. A rename can also be lost,
    unless the directory was synced afterward.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, steps: int) -> None:
        self.remaining_steps = steps
        self._thread = threading.get_ident()
        self._unsynced: list[UnsyncedWrite] = []
        self._renames: list[tuple[Path, Path]] = []
        self._originals: dict[str, Callable[..., Any]] = {}
        self._patch = monkeypatch
        for name in ("pwrite", "ftruncate", "fdatasync", "fsync", "rename", "posix_fallocate"):
            self._intercept_syscall(name)

    def _intercept_syscall(self, name: str) -> None:
        original = self._originals[name] = getattr(os, name)
        record = getattr(self, f"_record_{name}", None)

        def wrapper(*args: Any) -> Any:
            if threading.get_ident() != self._thread:
                return original(*args)
            if self.remaining_steps == 0:
                raise SimulatedPowerLoss
            self.remaining_steps -= 1
            if record is not None:
                record(*args)
            return original(*args)

        self._patch.setattr(os, name, wrapper)

    def restore_syscalls(self) -> None:
        for name, original in self._originals.items():
            self._patch.setattr(os, name, original)

    def _record_pwrite(self, fd: int, data: bytes, offset: int) -> None:
        before = os.pread(fd, len(data), offset)
        before += bytes(len(data) - len(before))
        self._unsynced.append(UnsyncedWrite(_get_fd_path(fd), offset, before, data))

    def _record_fdatasync(self, fd: int) -> None:
        path = _get_fd_path(fd)
        self._unsynced = [write for write in self._unsynced if write.path != path]

    def _record_fsync(self, fd: int) -> None:
        self._record_fdatasync(fd)
        path = _get_fd_path(fd)
        self._renames = [rename for rename in self._renames if rename[1].parent != path]

    def _record_rename(self, source: Path, target: Path) -> None:
        self._renames.append((Path(source), Path(target)))
        for i, write in enumerate(self._unsynced):
            if write.path == source:
                self._unsynced[i] = write._replace(path=Path(target))

    def copy_surviving_files(self, root: Path, copy: Path, seed: int | None) -> None:
        """Copy the directory ``root`` to ``copy``, keeping only what survives the power loss.

        A random subset of the unsynced changes is lost. If ``seed`` is None, nothing is lost.
        """
        shutil.copytree(root, copy)
        if seed is None:
            return
        rng = random.Random(seed)
        for write in self._unsynced:
            _revert_random_sectors(copy / write.path.relative_to(root), write, rng)
        for source, target in reversed(self._renames):
            if rng.random() < 0.5:
                (copy / target.relative_to(root)).rename(copy / source.relative_to(root))


def _revert_random_sectors(path: Path, write: UnsyncedWrite, rng: random.Random) -> None:
    content = bytearray(path.read_bytes())
    loss_rate = rng.random()
    start = 0
    while start < len(write.after):
        end = min(start + SECTOR_BYTES - (write.offset + start) % SECTOR_BYTES, len(write.after))
        if rng.random() < loss_rate:
            content[write.offset + start : write.offset + end] = write.before[start:end]
        start = end
    path.write_bytes(content)


def _get_fd_path(fd: int) -> Path:
    return Path(os.readlink(f"/proc/self/fd/{fd}"))
