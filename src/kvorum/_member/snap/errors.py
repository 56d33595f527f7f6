"""The errors of snapshot files. Each contains the file and the reason."""

from __future__ import annotations

from pathlib import Path


class SnapError(Exception):
    """Raised when a snapshot cannot be saved or loaded."""

    def __init__(self, path: Path, reason: str) -> None:
        self.path = path
        self.reason = reason
        super().__init__(f"snap: {path}: {reason}")


class NoSnapshotError(SnapError):
    """Raised when there is no readable snapshot file of the requested kind."""


class CorruptSnapshotError(SnapError):
    """Raised when a snapshot file is empty, truncated, corrupt or unreadable."""
