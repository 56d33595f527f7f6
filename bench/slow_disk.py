"""A disk with slow syncs, for ``--everyday`` and for the autopilot's tests.

A custom FUSE file system (``slowfs.c``) adds the delay. Intercepting libc calls would not work,
because etcd bypasses libc and Kvorum can have the kernel run its syncs asynchronously. The files
are stored in memory, so the speed of the real disk does not affect the results.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path
from typing import Final

from bench.loadgen.socket_loop import LoadError

SLOWFS_SOURCE: Final = Path(__file__).with_name("slowfs.c")
BUILD_DIR: Final = Path(__file__).resolve().parent.parent / "build"
TMPFS_DIR: Final = Path("/dev/shm")


class SlowDisk:
    """A file system mounted at ``path``, with an adjustable sync delay."""

    def __init__(self, path: Path) -> None:
        program = build_slowfs()
        self.path = path
        self._backing_dir = Path(
            tempfile.mkdtemp(prefix="slow-disk-", dir=TMPFS_DIR if TMPFS_DIR.is_dir() else None)
        )
        self._delay_file = self._backing_dir / "pace"
        self.set_sync_delay(0)
        files = self._backing_dir / "files"
        files.mkdir()
        path.mkdir(parents=True)
        # slowfs daemonizes once it is mounted, and exits after `unmount`.
        if subprocess.run([program, files, self._delay_file, path]).returncode:
            shutil.rmtree(self._backing_dir)
            raise LoadError(f"cannot mount a slow disk at {path}")

    def set_sync_delay(self, sync_ms: int) -> None:
        self._delay_file.write_text(f"{sync_ms:6}")

    def unmount(self) -> None:
        """Unmount lazily, so that open files remain usable, and delete the data."""
        subprocess.run(["fusermount3", "-u", "-z", self.path], check=True)
        shutil.rmtree(self._backing_dir)


@cache
def build_slowfs() -> Path:
    """Compile slowfs and return its path. Raises LoadError if a build dependency is missing."""
    program = BUILD_DIR / "slowfs"
    BUILD_DIR.mkdir(exist_ok=True)
    try:
        pkg_config = subprocess.run(
            ["pkg-config", "--cflags", "--libs", "fuse3"],
            capture_output=True,
            text=True,
            check=True,
        )
        flags = pkg_config.stdout.split()
        # Another test worker may be building or starting the program at the same time.
        output = program.with_suffix(f".{os.getpid()}")
        subprocess.run(["cc", "-O1", "-o", output, SLOWFS_SOURCE, *flags], check=True)
        output.replace(program)
    except (OSError, subprocess.CalledProcessError) as error:
        message = "slow disks need a C compiler, pkg-config, FUSE and its headers (libfuse3-dev)"
        raise LoadError(f"{message}: {error}") from error
    return program
