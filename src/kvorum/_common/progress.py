"""Lets long work say what it is doing, without knowing whether a command shows this.

`kvorum._cli.framework.progress_bar` listens. Without a listener, reports have no effect.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

Measure = Callable[[], float | None]
"""Returns the fraction of a phase that is done, or None if it is unknown. Another thread calls it
several times per second, so it must be quick."""

PHASE_LISTENER: Final[ContextVar[Callable[[str, Measure | None], None] | None]] = ContextVar(
    "phase_listener", default=None
)


def report_phase(label: str, measure: Measure | None = None) -> None:
    """Report that a phase, such as "Checking the database", starts. It lasts until the next one."""
    listener = PHASE_LISTENER.get()
    if listener is not None:
        listener(label, measure)


def measure_file(path: Path, expected_size: int) -> float | None:
    """Return the fraction of a file that has been written, or None if it does not exist."""
    try:
        return min(path.stat().st_size / max(expected_size, 1), 1.0)
    except OSError:
        return None
