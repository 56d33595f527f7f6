"""The error numbers with which a system reports the problems of a disk, and other shortages."""

from __future__ import annotations

import errno
from typing import Final

DISK_FULL_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT)
SHORTAGE_ERRNOS: Final = (errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""A lack of processes, descriptors or memory, which may be over in a moment."""
BAD_SECTOR_ERRNOS: Final = (errno.EIO, errno.EBADMSG, errno.ENODATA, errno.EILSEQ)
"""The errors of a read that the drive has failed, or whose checksum the system has found wrong."""


def describe_read_error(error: OSError) -> str:
    """Return the reason for a file's damage. Raise ``error`` if it says nothing about the file."""
    if error.errno not in BAD_SECTOR_ERRNOS:
        raise error
    return (
        f"the disk cannot read a part of it ({error.strerror}). If the disk works again, just start"
        " the member again"
    )
