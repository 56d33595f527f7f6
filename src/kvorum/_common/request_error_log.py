"""Reports errors that occur while serving a client, once and in a consistent format.

They do not affect other clients. The call or connection is ended, and the member continues.
"""

from __future__ import annotations

from typing import Final

from kvorum._common.errors import ErrorReporter
from kvorum._common.log import get_logger
from kvorum._common.metrics.types import Counter

MAX_LOGGED_CHARS: Final = 200
"""How many characters of a path or an error are logged, because clients can choose them."""

lg = get_logger()


def log_request_error(operation: str, error: BaseException) -> None:
    """An `ErrorReporter` that writes a line to the log."""
    lg.error(
        "failed to serve a client",
        served=operation[:MAX_LOGGED_CHARS],
        error=format_truncated_error(error),
        raised_at=_get_raise_location(error),
    )


def format_truncated_error(error: BaseException) -> str:
    """Return the ``repr`` of an exception.

    Long arguments, such as keys of a megabyte, are truncated first.
    """
    arguments = (
        arg[:MAX_LOGGED_CHARS] if isinstance(arg, str | bytes) else arg for arg in error.args
    )
    return f"{type(error).__name__}({', '.join(map(repr, arguments))})"[:MAX_LOGGED_CHARS]


def make_counting_error_reporter(counter: Counter) -> ErrorReporter:
    """Create an `ErrorReporter` that logs the error and increments ``counter``."""

    def report_error(operation: str, error: BaseException) -> None:
        counter.value += 1
        log_request_error(operation, error)

    return report_error


def _get_raise_location(error: BaseException) -> str:
    """Return the file and line where the exception was raised."""
    frame = error.__traceback__
    if frame is None:
        return ""
    while frame.tb_next is not None:
        frame = frame.tb_next
    return f"{frame.tb_frame.f_code.co_filename}:{frame.tb_lineno}"
