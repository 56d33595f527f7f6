"""The private subdirectory through which the processes of one machine share a member.

It has their sockets. With ``embed.local``, whoever can enter it has full access to the store.
"""

from __future__ import annotations

import errno
import os
import stat
from typing import Final

RUN_DIR: Final = "run"
CLIENT_SOCKET: Final = "kvorum.sock"
"""Where the member of ``embed.local`` serves etcd's API."""
HOLDERS_DIR: Final = "holders"
"""Each process that holds leases keeps a file in here locked: see `kvorum.client.lease_holder`."""
LEASE_COUNTER_BITS: Final = 24
"""The ID of such a lease is the number of that file, followed by a counter of this size."""


def get_holder_name(lease_id: int) -> str:
    """Return the name of the file in `HOLDERS_DIR` that a lease belongs to, if it has one."""
    return f"{lease_id >> LEASE_COUNTER_BITS:x}"


def check_run_dir(path: str) -> None:
    """Raise OSError unless this user owns the directory, and nobody else can enter it."""
    check_owner(path)
    mode = os.lstat(path).st_mode
    if not stat.S_ISDIR(mode):
        raise NotADirectoryError(errno.ENOTDIR, "it must be a directory, and not a link", path)
    if stat.S_IMODE(mode) & 0o077:
        raise PermissionError(errno.EPERM, "other users have access: run chmod 700 on it", path)


def check_owner(path: str) -> None:
    """Raise OSError unless this user owns a file. Even root must not use another user's store: it
    would create files that the owner cannot open."""
    while True:
        try:
            owner = os.lstat(path).st_uid
            break
        except PermissionError:  # a directory above it is probably another user's
            path = os.path.dirname(os.path.abspath(path))
    if owner != os.geteuid():
        raise PermissionError(
            errno.EPERM,
            f"it belongs to the user with the ID {owner}, but this process has the ID"
            f" {os.geteuid()}. Run all processes that share a store as the same user",
            path,
        )
