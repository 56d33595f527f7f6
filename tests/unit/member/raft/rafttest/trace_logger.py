"""Collects the output of a trace. This consists of the lines that the harness prints and any Raft
log messages at or above the current log level."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

LOG_LEVELS = ("DEBUG", "INFO", "WARN", "ERROR", "FATAL", "NONE")


class TraceLogger:
    """A Raft logger that writes to the trace output. Level NONE suppresses all output."""

    def __init__(self) -> None:
        self.level = 0
        self._chunks: list[str] = []

    def set_level(self, name: str) -> None:
        if name.upper() not in LOG_LEVELS:
            raise ValueError(f"log levels must be either of [{' '.join(LOG_LEVELS)}]")
        self.level = LOG_LEVELS.index(name.upper())

    @property
    def quiet(self) -> bool:
        return self.level == len(LOG_LEVELS) - 1

    def write(self, text: str) -> None:
        if not self.quiet:
            self._chunks.append(text)

    def take_output(self) -> str:
        text, self._chunks = "".join(self._chunks), []
        return text

    @contextmanager
    def indented(self) -> Iterator[None]:
        outer, self._chunks = self._chunks, []
        try:
            yield
        finally:
            inner = "".join(self._chunks).splitlines()
            self._chunks = outer + [f"  {line}\n" for line in inner]

    def _log(self, level: int, msg: str) -> None:
        if self.level <= level:
            self._chunks.append(f"{LOG_LEVELS[level]} {msg}\n")

    def debug(self, msg: str, /) -> None:
        # etcd logs these messages at INFO, so the traces expect that level.
        self._log(1 if msg.startswith("entry at index") else 0, msg)

    def info(self, msg: str, /) -> None:
        self._log(1, msg)

    def warn(self, msg: str, /) -> None:
        self._log(2, msg)

    def error(self, msg: str, /) -> None:
        self._log(3, msg)
