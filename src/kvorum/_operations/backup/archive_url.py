"""Compares the URLs of archives, which can be spelled in several ways."""

from __future__ import annotations

from contextlib import suppress
from os.path import samefile
from typing import Any, Final

from kvorum._operations.backup.object_store import open_store

_FILE_SCHEME: Final = "file://"


def is_same_archive(first: str, second: str) -> bool:
    """Whether two URLs name the same place. This sends no request. Raises BackupError."""
    if first.rstrip("/") == second.rstrip("/"):
        return True
    if first.startswith(_FILE_SCHEME) and second.startswith(_FILE_SCHEME):
        with suppress(OSError):
            return samefile(first.removeprefix(_FILE_SCHEME), second.removeprefix(_FILE_SCHEME))
    if not all(url and not url.startswith(_FILE_SCHEME) for url in (first, second)):
        return False
    one: Any = open_store(first, None)
    other: Any = open_store(second, None)
    if type(one) is not type(other) or not hasattr(one, "config"):
        return False
    # Only some spellings have a region or an account. The others take it from the environment.
    shared = one.config.keys() & other.config.keys()
    return one.prefix == other.prefix and all(
        one.config[key] == other.config[key] for key in shared
    )
