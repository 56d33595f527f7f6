"""The errors of the tools, with etcdctl's exit codes."""

from __future__ import annotations

from typing import Any, Final

EXIT_ERROR: Final = 1
"""The command failed: for example, no server responded, the server refused the request, a flag is
unknown, or ``verify`` found damage. A write that timed out may still have taken effect."""
EXIT_BAD_CONNECTION: Final = 2
"""There are no endpoints, the password is wrong, or ``lease keep-alive --once`` did not find the
lease."""
EXIT_BAD_INPUT: Final = 3
"""The input is invalid, such as a transaction, an interactive watch, or a file to import."""
EXIT_UNSUPPORTED: Final = 4
"""The command does not support a flag's value, such as the output format."""
EXIT_INTERRUPTED: Final = 5
"""The command did not finish: the server canceled a watch, a snapshot could not be saved, or you
did not confirm a change."""
EXIT_BAD_ARGS: Final = 128
"""Arguments are missing, invalid or in conflict, or an ``ETCDCTL_`` variable is invalid."""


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
