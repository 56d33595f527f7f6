"""Errors raised when reading bolt files. Each contains the path and the reason."""

from __future__ import annotations

from pathlib import Path


class BoltError(Exception):
    """Raised when a bolt file is invalid. ``page`` is the number of the corrupt page, if known."""

    def __init__(self, path: Path, reason: str, *, page: int | None = None) -> None:
        self.path = path
        self.reason = reason
        self.page = page
        location = f"{path}" if page is None else f"{path}: page {page}"
        super().__init__(f"bolt: {location}: {reason}")


class BoltLockedError(BoltError):
    """Raised when another process has the bolt file open for writing."""
