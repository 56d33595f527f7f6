"""The names of segments: ``<sequence>-<first index>.wal``, with both numbers as 16 hex digits.

For example, ``0000000000000002-00000000000003e9.wal`` is the third segment, created after entry
1000.
"""

from __future__ import annotations

import re
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from kvorum._common.log import get_logger
from kvorum._member.wal.errors import LogNotFoundError, MissingSegmentError

QUARANTINE_DIR_PREFIX: Final = "damaged-"
"""The prefix of subdirectories to which an operator has moved a damaged log."""
_NAME_PATTERN: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")

lg = get_logger()


class SegmentName(NamedTuple):
    """The two numbers in a segment's name. They sort in the same order as the file names."""

    sequence: int
    """0 for the first segment of a log, and one more for each further segment."""
    first_index: int
    """The index of the next entry when the segment was created. If a new leader has replaced
    earlier entries since, the segment also contains lower indexes."""

    def __str__(self) -> str:
        return f"{self.sequence:016x}-{self.first_index:016x}.wal"


def parse_segment_name(name: str) -> SegmentName | None:
    """Return the numbers in a segment's file name, or None if ``name`` belongs to another kind of
    file."""
    match = _NAME_PATTERN.fullmatch(name)
    return SegmentName(int(match[1], 16), int(match[2], 16)) if match else None


def wal_exists(directory: Path) -> bool:
    """Whether the directory contains a log.

    The first segment gets its name only when it is complete, so an interrupted `WAL.create` leaves
    no log.
    """
    try:
        return any(path.suffix == ".wal" for path in directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):  # an operator can move it at any moment
        return False


def list_segments(directory: Path) -> list[SegmentName]:
    """Return the names of all segments, oldest first. Raises `LogNotFoundError` if there are none.

    Other files are ignored. This logs a warning unless they are preallocated files, which end in
    ``.tmp``.
    """
    segments = []
    try:
        entries = [path.name for path in directory.iterdir()]
    except FileNotFoundError:
        raise LogNotFoundError(directory, "the directory does not exist") from None
    for entry in entries:
        name = parse_segment_name(entry)
        if name is not None:
            segments.append(name)
        elif not (entry.endswith(".tmp") or entry.startswith(QUARANTINE_DIR_PREFIX)):
            # Files that are prepared for the next segment end in .tmp (see preallocator.py).
            lg.warn("ignored file in WAL directory", path=entry)
    if not segments:
        raise LogNotFoundError(directory, "the directory contains no segments")
    return sorted(segments)


def select_segments_after(directory: Path, index: int) -> list[SegmentName]:
    """Return the segments with all entries after the snapshot at ``index``, oldest first.

    The first of them is the last segment whose name contains ``index`` or less. When it was
    created, the log ended at or before ``index``, so older segments contain no later entries that
    are still valid.

    Raises `LogNotFoundError` if the oldest segment starts too late, and `MissingSegmentError` if
    one is missing.
    """
    assert index >= 0, index
    names = list_segments(directory)
    start = next((i for i in range(len(names) - 1, -1, -1) if names[i].first_index <= index), None)
    if start is None:
        oldest = names[0].first_index
        reason = f"no segment contains index {index}: the oldest one starts at {oldest}"
        raise LogNotFoundError(directory, reason)
    for before, after in pairwise(names[start:]):
        if after.sequence != before.sequence + 1:
            raise MissingSegmentError(
                directory, f"a segment is missing between {before} and {after}"
            )
    return names[start:]
