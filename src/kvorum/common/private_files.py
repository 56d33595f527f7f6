"""Files that hold keys, passwords or settings, and that only their owner may read."""

from __future__ import annotations

import os
from contextlib import suppress

from kvorum.common.fsync import durable_rename
from kvorum.common.text_files import read_text


def make_private_directory(path: str) -> None:
    """Create a directory that only its owner can access, unless it exists. The same goes for
    missing parents, because one of them may be a data directory."""
    if path and not os.path.isdir(path):
        make_private_directory(os.path.dirname(path))
        with suppress(FileExistsError):
            os.mkdir(path, 0o700)


def write_private_file(path: str, content: str | bytes) -> None:
    """Write a file atomically, even if the machine fails. Only its owner can read it."""
    directory = os.path.dirname(path) or "."
    make_private_directory(directory)
    temp_path = f"{path}.part"
    # The directory's owner may have put a link there, which root must not write through.
    with suppress(FileNotFoundError):
        os.unlink(temp_path)
    with open(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        # If root edits the files of a service, the service's user must still be able to read them.
        owner = os.stat(directory)
        if os.geteuid() == 0 and owner.st_uid != 0:
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
        file.write(content.encode() if isinstance(content, str) else content)
    durable_rename(temp_path, path)


def read_text_or_empty(path: str) -> str:
    """Return the text of a file; empty if it does not exist. Raises OSError."""
    try:
        return read_text(path)
    except FileNotFoundError:
        return ""
