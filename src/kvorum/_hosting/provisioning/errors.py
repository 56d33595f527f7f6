"""The exception that aborts the setup of a member."""

from __future__ import annotations


class SetupError(Exception):
    """Raised when a member cannot be set up. The message tells the user the cause and the fix."""


class ModeError(SetupError):
    """Raised when a command does not apply to what has created a directory."""
