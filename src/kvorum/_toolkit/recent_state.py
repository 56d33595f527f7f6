"""Lets a recipe write without reading first, as long as no other process gets in its way."""

from __future__ import annotations

from time import monotonic
from typing import Final, Generic, TypeVar

T = TypeVar("T")

_MAX_AGE_SECONDS: Final = 1.0
"""After a lost response, the history since the state is needed, and may have been compacted."""
_CONFLICT_PAUSE_SECONDS: Final = 10.0
"""How long to read first after a conflict, because a write that fails costs more than a read."""


class RecentState(Generic[T]):
    """What the last call has left behind. It may be out of date, so a write that relies on it needs
    a condition. After a conflict, it is only kept for ``contended_seconds``."""

    def __init__(self, contended_seconds: float = 0.0) -> None:
        self._contended_seconds = contended_seconds
        self._kept: tuple[T, float] | None = None
        self._paused_until = 0.0

    @property
    def is_contended(self) -> bool:
        return monotonic() < self._paused_until

    def peek(self) -> T | None:
        kept = self._kept
        return kept[0] if kept is not None and monotonic() < kept[1] else None

    def take(self) -> T | None:
        state, self._kept = self.peek(), None
        return state

    def keep(self, state: T) -> None:
        seconds = self._contended_seconds if self.is_contended else _MAX_AGE_SECONDS
        self._kept = (state, monotonic() + seconds) if seconds else None

    def record_conflict(self) -> None:
        self._paused_until = monotonic() + _CONFLICT_PAUSE_SECONDS
