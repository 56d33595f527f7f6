"""Recognize the backups of other releases, which a restore must not skip. This module does no I/O.

A later release either keeps the start of the names, up to the revision, or stores an object
``CLUSTER/format-VERSION``. `kvorum._hosting.upgrade` knows the rest of the earlier names.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

from kvorum._common.stored_formats import ARCHIVE, describe_earlier, describe_later
from kvorum._operations.backup.object_names import BackupObject

_START_PATTERN: Final = re.compile(
    r"\w{16}/\d{8}T\d{6}Z-\w{8}/(?:full/|changes/\d{20}-)(\d{20})"
    r"(?:-\w{8}(?=-))?(?:-(\d{8}T\d{6}Z))?",
    re.ASCII,
)
_EARLIER_END_PATTERN: Final = re.compile(
    r"-(?:\w{8}|\d+-\d+-\w{4})-\w{8}(?:-[\w-]{128,136})?\.(?:db|pb)\.zst(?:\.age)?", re.ASCII
)
_MARKER_PATTERN: Final = re.compile(r"\w{16}/format-(\d{1,9})", re.ASCII)
_UPLOAD_MARK: Final = "#"
"""In the names of the files that earlier releases have left behind after an interrupted upload."""


class ForeignObject(NamedTuple):
    """An object with data, as far as its name shows. ``start`` is that name up to its time."""

    time: float
    last: int
    name: str
    start: str
    is_earlier: bool
    stored_at: float


def parse_foreign_name(name: str, stored_at: float) -> ForeignObject | None:
    """Parse a name that is not of today's format. Return None if it is not a backup's."""
    if (match := _START_PATTERN.match(name)) is None or _UPLOAD_MARK in name:
        return None
    time = stored_at
    with suppress(ValueError):
        time = datetime.fromisoformat(match[2] or "").timestamp()
    is_earlier = _EARLIER_END_PATTERN.fullmatch(name, match.end()) is not None
    return ForeignObject(time, int(match[1]), name, match[0], is_earlier, stored_at)


def is_later_marker(name: str) -> bool:
    match = _MARKER_PATTERN.fullmatch(name)
    return match is not None and int(match[1]) > ARCHIVE.version


def derive_nonce(earlier_name: str) -> str:
    """Return the RANDOM in the name of an object's converted copy."""
    return f"{zlib.crc32(earlier_name.encode()) & 0xFFFF:04x}"


def identify_copy(backup: BackupObject) -> tuple[str, str]:
    """Return the start of a name of today's format, and its RANDOM."""
    match = _START_PATTERN.match(backup.name)
    assert match is not None, backup.name
    return match[0], backup.display_name.rpartition("-")[2][:4]


def exclude_copied(
    foreign: Sequence[ForeignObject], backups: Iterable[BackupObject]
) -> list[ForeignObject]:
    """Leave out the objects that are also among these backups: those that were converted, but that
    a bucket does not let anybody delete, and stray copies of a backup under another name."""
    if not foreign:
        return []
    copies = {identify_copy(backup) for backup in backups if backup.has_data}
    starts = {start for start, _ in copies} | {one.start for one in foreign if one.is_earlier}

    def is_copied(one: ForeignObject) -> bool:
        if one.is_earlier:
            return (one.start, derive_nonce(one.name)) in copies
        return one.start in starts

    return [one for one in foreign if not is_copied(one)]


def describe_foreign(foreign: ForeignObject, url: str) -> str:
    what = f"the backup {foreign.start}..."
    return describe_earlier(what, url) if foreign.is_earlier else describe_later(what)
