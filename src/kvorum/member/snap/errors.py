"""The errors of snapshot files. Each contains the file and the reason."""

from __future__ import annotations

from pathlib import Path


class SnapError(Exception):
    """Raised when a snapshot cannot be saved or loaded."""

    def __init__(self, path: Path, why: str) -> None:
        self.path = path
        self.why = why
        super().__init__(f"snap: {path}: {why}")


class NoSnapshot(SnapError):
    """Raised when there is no readable snapshot file of the requested kind."""


class BrokenSnapshot(SnapError):
    """Raised when a snapshot file is empty, truncated, damaged or unreadable."""
