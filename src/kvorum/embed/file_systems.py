"""Keeps ``embed.local`` off file systems that several machines can mount.

Only a file lock keeps a second member out of a directory. On such a file system, each machine may
have its own locks, so two members would write the same files and give out the same locks.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum.client.errors import InvalidRequest

SINGLE_MACHINE_VARIABLE: Final = "KVORUM_SINGLE_MACHINE"
"""If this is 1, the user promises that no other machine uses the directory. Unlike an argument, it
also reaches the stores that frameworks open."""

_NETWORK_TYPES: Final = (
    *("nfs", "nfs4", "cifs", "smb3", "smbfs", "afpfs", "afs", "coda", "davfs", "ncpfs", "webdav"),
    *("acfs", "beegfs", "ceph", "cvfs", "gfs", "gfs2", "gpfs", "lustre", "ocfs2", "orangefs"),
    *("panfs", "pvfs2", "wekafs"),
)
"""9p and virtiofs are left out, because sandboxes such as gVisor and Kata have nothing else."""
_FUSE_TYPES: Final = ("fuse", "fusefs", "macfuse", "osxfuse")
"""Anything can be behind these, often a bucket. ``fuseblk`` is different: it has a local disk."""
_SANDBOX_FUSE_SUBTYPES: Final = (
    *("fuse-overlayfs", "nydus-overlayfs", "virtiofs"),
    *("grpcfuse", "osxfs"),  # what Docker Desktop uses instead of virtiofs
)
_MOUNT_TABLE: Final = "/proc/self/mountinfo"
_DARWIN_STATFS_BYTES: Final = 2168
_DARWIN_TYPE_NAME: Final = slice(72, 88)
"""The position of ``f_fstypename`` in ``struct statfs``."""


def check_not_shared(directory: str) -> None:
    """Raise InvalidRequest if other machines may be able to mount a store's directory."""
    if os.environ.get(SINGLE_MACHINE_VARIABLE) == "1":
        return
    for path in (directory, os.path.join(directory, "data")):  # which may be a link or a mount
        if is_shared_type(kind := find_file_system_type(path)):
            raise InvalidRequest(
                f"{path} is on a file system that several machines can mount ({kind}), where"
                " embed.local could give out the same lock twice and damage its data: choose a"
                " directory on a local disk, or call embed.join. Only if no other machine ever uses"
                f" this directory, set the environment variable {SINGLE_MACHINE_VARIABLE}=1"
            )


def is_shared_type(kind: str) -> bool:
    """Whether several machines can mount a type of file system, such as ``fuse.s3fs``."""
    name, _, subtype = kind.partition(".")
    return subtype not in _SANDBOX_FUSE_SUBTYPES if name in _FUSE_TYPES else name in _NETWORK_TYPES


def find_file_system_type(path: str) -> str:
    """Return the type of the file system on which a directory is, or would be created; empty if
    the system does not tell."""
    real_path = Path(os.path.realpath(path))
    for directory in (real_path, *real_path.parents):
        with suppress(OSError):
            # Without the dot, an automounter would not mount the directory.
            return _read_type(os.path.join(directory, "."))
    return ""


def _read_type(path: str) -> str:
    """Raises OSError."""
    device = os.stat(path).st_dev
    if sys.platform == "darwin":
        return _read_darwin_type(path)
    # Unlike a mount point's path, the device also identifies bind mounts and stacked mounts.
    number = f"{os.major(device)}:{os.minor(device)}"
    with open(_MOUNT_TABLE, encoding="ascii", errors="replace") as mounts:
        for mount in mounts:
            if mount.split(" ")[2] == number:
                return mount.partition(" - ")[2].split(" ")[0]
    return ""  # such as a subvolume of Btrfs


def _read_darwin_type(path: str) -> str:
    import ctypes

    libc, result = ctypes.CDLL(None), ctypes.create_string_buffer(_DARWIN_STATFS_BYTES)
    # On Intel processors, the plain name belongs to an older structure.
    statfs = getattr(libc, "statfs$INODE64", libc.statfs)
    if statfs(os.fsencode(path), result):
        return ""
    return result.raw[_DARWIN_TYPE_NAME].partition(b"\0")[0].decode(errors="replace")
