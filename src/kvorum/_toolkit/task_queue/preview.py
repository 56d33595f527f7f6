"""Lets a consumer of very short tasks claim the next ones without joining the queue's line."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import Final

from kvorum.client import Entry

PREVIEW_SIZE: Final = 4
_VALID_SECONDS: Final = 0.05
"""After this, a message with a higher priority must get its chance to come first."""
_PAUSE_SECONDS: Final = 2.0
"""After a conflict. Consumers that compete for a queue need its line."""


class Preview:
    """The tickets that were next in one queue, when a claim used up the consumer's room."""

    def __init__(self) -> None:
        self._tickets: list[Entry] = []
        self._expires_at = self._paused_until = -inf

    @property
    def is_wanted(self) -> bool:
        return monotonic() >= self._paused_until

    def keep(self, tickets: list[Entry]) -> None:
        self._tickets, self._expires_at = tickets, monotonic() + _VALID_SECONDS

    def take(self) -> list[Entry]:
        tickets, self._tickets = self._tickets, []
        return tickets if monotonic() < self._expires_at else []

    def pause(self) -> None:
        """Call this if another consumer was faster, or is waiting in the line."""
        self._paused_until = monotonic() + _PAUSE_SECONDS
