"""Sends the members' logs to Python's ``logging``."""

from __future__ import annotations

import json
import logging
from typing import Final

from kvorum._common import log

_LEVELS: Final = logging.getLevelNamesMapping()


def log_to(logger: logging.Logger | None) -> None:
    """Send the logs of all members in this process to ``logger``. With None, they go to standard
    error again, or to the member's ``log_outputs``.

    The member's ``log_level`` applies before the logger's own level. The record's message is the
    log message, followed by its fields. ``record.fields`` contains the fields as a dictionary.
    """
    if not isinstance(logger, logging.Logger | None):
        raise TypeError(
            f'log_to requires a logger, such as logging.getLogger("kvorum"), not {logger!r}'
        )
    log.redirect_log(_StdlibLoggingSink(logger) if logger else None)


class _StdlibLoggingSink:
    def __init__(self, logger: logging.Logger) -> None:
        self.dropped = 0
        self._logger = logger

    def write(self, line: bytes, level: str) -> None:
        try:
            self._forward_to_logger(line, level)
        # The error comes from the application's logger, filters or handlers. The member must
        # continue.
        except Exception:
            self.dropped += 1

    def _forward_to_logger(self, line: bytes, level: str) -> None:
        level_number = _LEVELS.get(level.upper(), logging.CRITICAL)
        if not self._logger.isEnabledFor(level_number):
            return
        fields = json.loads(line)
        _, _, caller, msg = (fields.pop(name) for name in ("level", "ts", "caller", "msg"))
        path, _, line_number = caller.rpartition(":")
        text = f"{msg} {json.dumps(fields, ensure_ascii=False)}" if fields else msg
        record = logging.LogRecord(
            self._logger.name, level_number, path, int(line_number), text, None, None
        )
        record.fields = fields
        self._logger.handle(record)

    def close(self) -> None:
        """Do nothing, because the logger belongs to the application."""
