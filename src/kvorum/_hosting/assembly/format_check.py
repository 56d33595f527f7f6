"""Recognizes a data directory of an earlier or a later release, without changing it."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum._common.close_on_fork import fork_lock
from kvorum._common.directory_format import describe_other_directory_format
from kvorum._common.stored_formats import describe_earlier
from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.backend.errors import DatabaseFormatError
from kvorum._member.backend.format_version import check_database_version
from kvorum._member.server.errors import DataFormatError

# `kvorum._operations.backup` has these names, too, but takes too long to import at every start.
ORIGIN_FILE: Final = "member/origin.json"
SPOOL_DIRECTORY: Final = "backup"


def check_data_format(data_dir: str) -> None:
    """Raise DataFormatError unless this release can open the data as it is."""
    if problem := describe_other_data_format(data_dir):
        raise DataFormatError(problem)


def describe_other_data_format(data_dir: str) -> str:
    """Return why this release cannot open the data as it is; empty if it can. ``data_dir`` may also
    be a directory of ``kvorum up``, ``embed.join`` or ``embed.local``, or the ``data`` in it."""
    path = Path(os.path.abspath(data_dir))
    managed = path.parent if path.name == "data" else path
    with fork_lock():  # a forked child must not inherit these files
        if problem := describe_other_directory_format(str(managed)):
            return problem
        try:
            check_database_version(path / "member" / "snap" / DB_FILE_NAME)
        except DatabaseFormatError as error:
            return str(error)
        has_earlier_files = has_earlier_origin(path) or list_earlier_uploads(path)
    return describe_earlier(str(path), str(path)) if has_earlier_files else ""


def has_earlier_origin(data_dir: Path) -> bool:
    """Whether an earlier release has recorded from which cluster the data was restored."""
    with suppress(OSError, TypeError, ValueError):
        return "ancestors" in json.loads((data_dir / ORIGIN_FILE).read_bytes())
    return False


def list_earlier_uploads(data_dir: Path) -> list[Path]:
    """Return the changes that an earlier release has not uploaded to its archive. The backups would
    take them for temporary files, and delete them."""
    try:
        paths = list((data_dir / SPOOL_DIRECTORY).glob("*+changes+*"))
    except OSError:
        return []
    if not paths:
        return []
    from kvorum._operations.backup.object_names import parse_object_name

    return sorted(path for path in paths if not parse_object_name(path.name.replace("+", "/")))
