"""Sends the errors that Python would print to the log. Only for processes that Kvorum owns."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from typing import Any

from kvorum._common import log

lg = log.get_logger()


class _LogForwardingHandler(logging.Handler):
    """Writes messages from Python's ``logging`` to the member's log, mostly those of asyncio."""

    def emit(self, record: logging.LogRecord) -> None:
        write = lg.error if record.levelno >= logging.ERROR else lg.warn
        fields: dict[str, Any] = {"logger": record.name}
        if record.exc_info and record.exc_info[1]:
            fields["error"] = record.exc_info[1]
            fields["stacktrace"] = log.format_exception_stack(record.exc_info[1])
        write(record.getMessage(), **fields)


def install_error_hooks() -> None:
    """Log all warnings and unhandled exceptions, so that standard error only contains log lines."""
    root = logging.getLogger()
    root.handlers[:] = [_LogForwardingHandler(logging.WARNING)]
    logging.captureWarnings(True)
    threading.excepthook = _on_thread_exception
    sys.unraisablehook = _on_unraisable_exception


def _on_thread_exception(args: threading.ExceptHookArgs) -> None:
    name = args.thread.name if args.thread else ""
    _log_exception("exception in a thread", args.exc_value, thread=name)


def _on_unraisable_exception(args: Any) -> None:
    _log_exception("exception in a finalizer", args.exc_value, object=repr(args.object))


def _log_exception(msg: str, error: BaseException | None, **fields: object) -> None:
    stacktrace = log.format_exception_stack(error) if error else ""
    lg.error(msg, error=error, stacktrace=stacktrace, **fields)


def on_loop_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an exception that was never awaited. This is the event loop's exception handler."""
    _log_exception(context["message"], context.get("exception"))
