"""Reaches Unix sockets at paths of any length."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_MAX_PATH_BYTES: Final = 103
"""The limit of ``bind`` and ``connect`` on macOS. Linux allows four more."""


@contextmanager
def shorten_socket_path(path: str) -> Iterator[str]:
    """Provide another path to the same socket, if this one is too long to bind or connect to. The
    socket's own name must be short. Raises OSError."""
    directory, name = os.path.split(path)
    if len(os.fsencode(path)) <= _MAX_PATH_BYTES or not directory:
        yield path
    elif sys.platform == "linux" and os.path.isdir("/proc/self/fd"):
        fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{fd}/{name}"
        finally:
            os.close(fd)
    else:
        from tempfile import TemporaryDirectory

        # Not in TMPDIR, which may be just as long.
        with TemporaryDirectory(prefix="kvorum-", dir="/tmp") as links:
            os.symlink(os.path.abspath(directory), f"{links}/to")
            yield f"{links}/to/{name}"
