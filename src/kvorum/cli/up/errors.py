"""The exception that aborts ``kvorum up``."""

from __future__ import annotations


class SetupError(Exception):
    """Raised when ``kvorum up`` cannot continue. The message tells the user the cause and the
    fix."""
