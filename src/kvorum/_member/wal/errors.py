"""The errors of a log. Each contains the file or directory, and the reason."""

from __future__ import annotations

from pathlib import Path


class WALError(Exception):
    """Raised when the log cannot be used.

    ``offset`` is the position in the file at ``path``, in bytes.
    """

    def __init__(self, path: Path, reason: str, *, offset: int | None = None) -> None:
        self.path = path
        self.reason = reason
        self.offset = offset
        location = f"{path}" if offset is None else f"{path} at offset {offset}"
        super().__init__(f"wal: {location}: {reason}")


class WALWriteError(WALError):
    """Raised when a write, a sync or the creation of a segment fails.

    The log then refuses all writes.
    """


class SegmentLockedError(WALError):
    """Raised when a segment is locked by another process, or by another `WAL` in this process."""


class LogNotFoundError(WALError):
    """Raised when there are no segments, or when the oldest one starts after the requested
    index."""


class LogExistsError(WALError):
    """Raised when a new log is created in a directory that already contains one."""


class MissingSegmentError(WALError):
    """Raised when a segment is missing between two others."""


class CorruptLogError(WALError):
    """Raised for corruption that an interrupted write cannot cause. `repair` never removes it."""


class CRCMismatchError(CorruptLogError):
    """Raised when a record, or the start of a segment, does not continue the checksum chain."""


class UnexpectedEOFError(WALError):
    """Raised when a segment ends in the middle of a record, as after an interrupted write.

    `repair` removes such a record from the last segment. In an earlier segment, it means
    corruption.
    """


class MetadataConflictError(CorruptLogError):
    """Raised when two segments belong to different members or clusters."""


class EntryGapError(CorruptLogError):
    """Raised when entries are missing, because an index is more than one above the previous one."""


class SnapshotMismatchError(WALError):
    """Raised when the log's snapshot record at the requested index has a different term."""


class SnapshotNotFoundError(WALError):
    """Raised when the log has no record of the snapshot after which it should be read."""
