"""The errors of the tools, with etcdctl's exit codes."""

from __future__ import annotations

from typing import Any, Final

EXIT_ERROR: Final = 1
EXIT_BAD_CONNECTION: Final = 2
EXIT_BAD_INPUT: Final = 3
"""The exit code for invalid input, such as a transaction or the arguments of a watch."""
EXIT_UNSUPPORTED: Final = 4
"""The exit code for a value that this command does not support."""
EXIT_INTERRUPTED: Final = 5
EXIT_BAD_ARGS: Final = 128


class CommandError(Exception):
    """Raised when a command fails. The program prints ``Error: <message>`` to standard error and
    exits with this code."""

    def __init__(self, message: str, code: int = EXIT_ERROR) -> None:
        super().__init__(message)
        self.code = code


class UsageError(CommandError):
    """Raised when the command line is invalid. The usage of the last command in ``path`` is printed
    after the error."""

    path: list[Any] | None = None


def escape_braces(text: str) -> str:
    """Escape text for use in the template of an error message."""
    return text.replace("{", "{{").replace("}", "}}")
