"""Shows the progress of long commands on standard error, if it is a terminal.

A thread draws the line, so that the time keeps ticking while the command waits. Other packages
describe their work with `kvorum._common.progress.report_phase`.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import TYPE_CHECKING, Final

from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.progress import PHASE_LISTENER, Measure

if TYPE_CHECKING:
    from rich.table import Table

DELAY_SECONDS: Final = 1.0
"""Seconds after the start, or after other output, until the line appears."""
_BAR_WIDTH: Final = 20
_REDRAW_INTERVAL_SECONDS: Final = 0.1
"""Seconds between two updates of the line."""
_DEFAULT_COLUMNS: Final = 80
_ERASE_LINE: Final = "\r\x1b[K"

_running_bars: Final[list[ProgressBar]] = []


class ProgressBar:
    """A progress line with the elapsed time. Until `set_phase` is called, it shows what `advance`
    has counted, such as "3,000 keys, 1,000/s". ``label`` names what is counted."""

    def __init__(self, label: str = "", unit: str = "") -> None:
        self.done = 0
        self._label = label
        self._unit = unit
        self._remaining: int | None = None
        self._phase: tuple[str, Measure | None] | None = None
        self._started_at = self._counting_since = monotonic()
        self._hidden_until = self._started_at + DELAY_SECONDS
        self._needs_thread = sys.stderr.isatty()
        self._is_drawn = False
        self._lock = threading.Lock()
        self._closed = threading.Event()

    def set_phase(self, label: str, measure: Measure | None = None) -> None:
        """Show what the command is doing, and with ``measure``, how far it has come."""
        self._phase = label, measure
        self._start()

    def advance(self, amount: int, remaining: int | None = None) -> None:
        """Add to the amount that is done. ``remaining`` is None if it is unknown."""
        if self._phase is not None:
            self._phase, self._counting_since = None, monotonic()
        self.done += amount
        self._remaining = remaining
        self._start()

    def erase(self) -> None:
        """Remove the line for a moment, so that something else can be printed."""
        with self._lock:
            self._hidden_until = monotonic() + DELAY_SECONDS
            if self._is_drawn:
                self._is_drawn = False
                _write(_ERASE_LINE)

    def close(self) -> None:
        """Remove the line, so that only the result remains on the screen."""
        self._closed.set()
        self.erase()
        if self in _running_bars:
            _running_bars.remove(self)

    def _start(self) -> None:
        if self._needs_thread:
            # Imported here because it loads asyncio, which commands in a pipe may not need.
            from kvorum._common.supervision import keep_running, start_thread

            self._needs_thread = False
            _running_bars.append(self)
            _erase_before_log_lines()
            start_thread("progress", self._draw_until_closed, on_failure=keep_running)

    def _draw_until_closed(self) -> None:
        if self._closed.wait(DELAY_SECONDS):
            return
        from rich.console import Console  # quick commands never need it

        console = Console(stderr=True)
        while not self._closed.wait(_REDRAW_INTERVAL_SECONDS):
            # A line that wraps could not be erased. rich would trust $COLUMNS over the terminal.
            console.size = _get_columns() - 1, 1
            with console.capture() as capture:
                console.print(self._render(monotonic()))
            line = capture.get().rstrip()
            with self._lock:
                if monotonic() >= self._hidden_until and not self._closed.is_set():
                    self._is_drawn = True
                    _write(f"{_ERASE_LINE}{line}")

    def _render(self, now: float) -> Table:
        """Return the line for a time on the monotonic clock."""
        from rich import progress_bar
        from rich.table import Table
        from rich.text import Text

        if (phase := self._phase) is not None:
            text, measure = phase
            fraction = measure() if measure else None
        else:
            text, fraction = self._describe_count(now - self._counting_since)
        minutes, seconds = divmod(int(now - self._started_at), 60)
        line = Table.grid(padding=(0, 2))
        cells: list[Text | progress_bar.ProgressBar] = [Text(f"{minutes}:{seconds:02}")]
        if fraction is not None:
            bar = progress_bar.ProgressBar(1, fraction, width=_BAR_WIDTH)
            cells += bar, Text(f"{fraction:4.0%}")
        for _ in cells:
            line.add_column(no_wrap=True, overflow="crop")  # only the label is shortened
        line.add_row(*cells, Text(text, no_wrap=True, overflow="crop"))
        return line

    def _describe_count(self, elapsed: float) -> tuple[str, float | None]:
        done, remaining = self.done, self._remaining
        rate = done / max(elapsed, 0.001)
        text = f"{self._format_amount(done)} {self._label}, {self._format_amount(round(rate))}/s"
        if remaining is None:
            return text, None
        eta = f", {remaining / rate:.0f} s left" if rate else ""
        return f"{text}{eta}", done / max(done + remaining, 1)

    def _format_amount(self, number: int) -> str:
        return format_byte_size(number) if self._unit == "B" else f"{number:,}{self._unit}"


@contextmanager
def show_progress(label: str, measure: Measure | None = None) -> Iterator[None]:
    """Show a phase, and then the phases that the work in the block reports. A nested block uses the
    line of the outer one. Call `erase_progress` before printing anything in the block."""
    if (listener := PHASE_LISTENER.get()) is not None:
        listener(label, measure)
        yield
        return
    bar = ProgressBar()
    token = PHASE_LISTENER.set(bar.set_phase)
    try:
        bar.set_phase(label, measure)
        yield
    finally:
        bar.close()
        PHASE_LISTENER.reset(token)


def erase_progress() -> None:
    """Remove the progress line for a moment, if there is one. Any thread may call this."""
    for bar in tuple(_running_bars):
        bar.erase()


class _ErasingLogSink:
    """Removes the progress line before the next sink writes a log line to the terminal."""

    dropped = 0

    def write(self, line: bytes, level: str) -> None:
        erase_progress()

    def close(self) -> None: ...


def _erase_before_log_lines() -> None:
    from kvorum._common.log import get_log_core
    from kvorum._common.log_sinks import StdioLogSink

    core = get_log_core()
    # Subclasses write to files.
    if [type(sink) for sink in core.sinks] == [StdioLogSink]:
        core.sinks = [_ErasingLogSink(), *core.sinks]


def _get_columns() -> int:
    with suppress(OSError):
        return os.get_terminal_size(2).columns or _DEFAULT_COLUMNS
    return _DEFAULT_COLUMNS


def _write(text: str) -> None:
    # The work must continue if the terminal is closed.
    with suppress(OSError):
        os.write(2, text.encode())
