"""Files that hold keys, passwords or settings, and that only their owner may read."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase

from kvorum._common.fsync import durable_rename
from kvorum._common.text_files import read_text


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


def write_gitignore(directory: str | os.PathLike[str], own: Sequence[str] = ("*",)) -> None:
    """Keep keys and data out of a Git repository, unless the directory already has a .gitignore.

    If it has anything besides the names that match ``own``, only those are ignored, so that the
    user's files never are. Errors are ignored, because the file is not worth a failed start.
    """
    path, own = os.path.join(directory, ".gitignore"), (*own, ".gitignore", "lost+found")
    with suppress(OSError):
        if os.path.lexists(path):
            return
        names = [name.removesuffix(".part") for name in os.listdir(directory)]
        is_shared = not all(any(fnmatchcase(name, one) for one in own) for name in names)
        rules = "".join(f"/{one}\n/{one}.part\n" for one in own) if is_shared else "*\n"
        write_private_file(path, f"# Written by Kvorum, whose files are private.\n{rules}")


def read_text_or_empty(path: str) -> str:
    """Return the text of a file; empty if it does not exist. Raises OSError."""
    try:
        return read_text(path)
    except FileNotFoundError:
        return ""
