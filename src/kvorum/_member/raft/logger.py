"""The logger interface that the raft core uses. Kvorum's logger implements it."""

from __future__ import annotations

from typing import Protocol


class RaftLogger(Protocol):
    """A logger for complete lines of text. Normal requests do not log anything here."""

    def debug(self, msg: str, /) -> None: ...

    def info(self, msg: str, /) -> None: ...

    def warn(self, msg: str, /) -> None: ...

    def error(self, msg: str, /) -> None: ...


class NullLogger:
    """Drops all lines."""

    def debug(self, msg: str, /) -> None:
        pass

    info = warn = error = debug
