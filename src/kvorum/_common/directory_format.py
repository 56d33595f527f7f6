"""Records and recognizes the version of a directory of ``kvorum up``, ``embed.join`` or
``embed.local``.

`MARKER_FILE` has the name and the version of the format, such as ``join 2``. It is hidden, because
releases that do not know it refuse other unknown files. A directory without it is recognized by the
files that it has.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from kvorum._common import stored_formats
from kvorum._common.member_env_file import CLIENT_ENV_FILE
from kvorum._common.private_files import write_private_file
from kvorum._common.stored_formats import StoredFormat, describe_earlier, describe_later

MARKER_FILE: Final = ".kvorum-format"
EARLIER_STATE_FILE: Final = "copy.json"
"""Only version 1 of ``embed.join`` and ``embed.local`` has this file."""
EARLIER_SECRET_FILE: Final = "local.secret"
"""Only version 1 of ``embed.local`` has this file."""
_VERSIONS: Final = dict(
    (stored_formats.UP_DIRECTORY, stored_formats.JOIN_DIRECTORY, stored_formats.LOCAL_DIRECTORY)
)


def record_directory_format(directory: str, format: StoredFormat) -> None:
    """Write the marker unless it is up to date. It is optional, so errors are ignored."""
    with suppress(OSError):
        if _read_marker(directory) != format:
            path = os.path.join(directory, MARKER_FILE)
            write_private_file(path, f"{format.name} {format.version}\n")


def describe_unknown_directory(directory: str) -> str:
    """Return the error if a directory is, or may be, from a later release; otherwise empty."""
    try:
        found = _read_marker(directory)
    except ValueError:
        path = os.path.join(directory, MARKER_FILE)
        return f"{path} is damaged: only if no later release has used {directory}, delete this file"
    except OSError:
        return ""  # whoever opens the other files reports this
    is_later = found is not None and found.version > _VERSIONS.get(found.name, 0)
    return describe_later(directory) if is_later else ""


def is_earlier_directory(directory: str) -> bool:
    """Whether version 1 of ``embed.join`` or ``embed.local`` has written a directory. A user's own
    file may have the same name, so one of the files that go with it must exist, too."""

    def has_any(*names: str) -> bool:
        return any(os.path.exists(os.path.join(directory, name)) for name in names)

    has_earlier_file = has_any(EARLIER_STATE_FILE, EARLIER_SECRET_FILE)
    return has_earlier_file and has_any(CLIENT_ENV_FILE, "tls/authority.pem", MARKER_FILE)


def describe_other_directory_format(directory: str) -> str:
    """Return why this release cannot open a directory as it is; empty if it can."""
    if problem := describe_unknown_directory(directory):
        return problem
    is_earlier = is_earlier_directory(directory)
    return describe_earlier(directory, os.path.abspath(directory)) if is_earlier else ""


def _read_marker(directory: str) -> StoredFormat | None:
    """Later releases may add words. Raises ValueError and OSError."""
    try:
        with open(os.path.join(directory, MARKER_FILE), encoding="ascii") as file:
            name, version, *_ = file.read().split()
    except FileNotFoundError:
        return None
    return StoredFormat(name, int(version))
