"""Shows the progress of long commands on standard error, if it is a terminal."""

from __future__ import annotations

import sys
from time import monotonic
from typing import Final

from kvorum.common.gocompat.text_format import format_byte_size

_BAR_WIDTH: Final = 30
_REDRAW_INTERVAL_SECONDS: Final = 0.1
"""Seconds between two updates of the line."""


class ProgressBar:
    """A progress line, such as "3,000 keys, 1,000/s". ``label`` names what is counted."""

    def __init__(self, label: str, unit: str) -> None:
        self.done = 0
        self._label = label
        self._unit = unit
        self._started_at = monotonic()
        self._drawn_at = 0.0
        self._is_visible = sys.stderr.isatty()

    def advance(self, amount: int, remaining: int | None = None) -> None:
        """Add to the amount that is done. ``remaining`` is None if it is unknown."""
        self.done += amount
        now = monotonic()
        if self._is_visible and now - self._drawn_at >= _REDRAW_INTERVAL_SECONDS:
            self._drawn_at = now
            sys.stderr.write(f"\r\x1b[K{self.format_line(now - self._started_at, remaining)}")
            sys.stderr.flush()

    def format_line(self, elapsed: float, remaining: int | None) -> str:
        rate = self.done / max(elapsed, 0.001)
        text = (
            f"{self._format_amount(self.done)} {self._label}, {self._format_amount(round(rate))}/s"
        )
        if remaining is None:
            return text
        fraction = self.done / max(self.done + remaining, 1)
        filled = int(fraction * _BAR_WIDTH)
        eta = f", {remaining / rate:.0f} s left" if rate else ""
        return f"[{'#' * filled}{'.' * (_BAR_WIDTH - filled)}] {fraction:4.0%}  {text}{eta}"

    def _format_amount(self, number: int) -> str:
        return format_byte_size(number) if self._unit == "B" else f"{number:,}{self._unit}"

    def close(self) -> None:
        """Remove the line, so that only the result remains on the screen."""
        if self._drawn_at:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
            self._drawn_at = 0.0
