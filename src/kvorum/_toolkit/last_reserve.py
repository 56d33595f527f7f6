"""Space beyond `Level.RESERVE`, for the few small writes that keep a worker under control."""

from __future__ import annotations

from typing import Final

from kvorum._toolkit.space import OVERHEAD_BYTES, Level, get_usage
from kvorum.client import Client

_LAST_SHARE: Final = 0.97
"""Of the quota. The rest is for locks, acknowledgments and the smallest commands."""
_MAX_BYTES: Final = 1 << 20
_ASSUMED_WRITERS: Final = 16
"""All workers react to a command at the same moment."""


def choose_urgent_level(db: Client, size: int) -> Level | None:
    """Return None if an urgent write may ignore the levels. Raises the client's errors."""
    usage, needed = get_usage(db), (size + OVERHEAD_BYTES) * _ASSUMED_WRITERS
    fits = size <= _MAX_BYTES and usage.unusable + needed <= _LAST_SHARE * usage.quota
    return None if fits else Level.RESERVE
