"""Errors in settings. Each type has its own exit code."""

from __future__ import annotations

from kvorum._common.redact import redact_text


class _SettingsError(ValueError):
    def __init__(self, text: str) -> None:
        super().__init__(redact_text(text))  # it may quote a URL


class FlagError(_SettingsError):
    """Raised when the command line cannot be parsed. The program prints the usage and exits with
    code 2."""


class ConfigError(_SettingsError):
    """Raised when a member cannot run with the settings. The program exits with code 1."""
