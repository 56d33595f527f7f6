"""Checks the arguments of calls before anything is sent. Errors name the argument."""

from __future__ import annotations

from typing import Final, SupportsIndex

LOWEST: Final = -(2**63)
HIGHEST: Final = 2**63 - 1
"""The limits of etcd's signed 64-bit numbers: revisions, versions, leases and lifetimes."""
_LONGEST: Final = HIGHEST / 10**9
"""Seconds. This is 292 years, because etcd counts nanoseconds."""


def whole(name: str, value: SupportsIndex, least: int = 0, most: int = HIGHEST) -> int:
    """Return the value as an integer. Raises TypeError or ValueError if it is not one in this
    range."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(f"{name} must be a whole number, not {value!r}")
    number = value.__index__()
    if number < least:
        raise ValueError(f"{name} must be at least {least}, not {value}")
    if number > most:
        raise ValueError(f"{name} must be at most {most}, not {value}")
    return number


def seconds(name: str, value: float, *, some: bool = False) -> float:
    """Return a duration in seconds, which must be finite, and above 0 if ``some`` is set. Where an
    argument may be unlimited, the caller passes None instead of calling this."""
    try:
        fits = 0 <= value <= _LONGEST and (value + 0.0 > 0 or not some)
    except TypeError:
        raise TypeError(f"{name} must be a number of seconds, not {value!r}") from None
    if not fits:
        least = "above 0" if some else "0 or more"
        raise ValueError(f"{name} must be {least} seconds, and less than 292 years, not {value}")
    return value


def text(name: str, value: str) -> str:
    """Return the text. The error does not show the value, because it may be a password."""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be text, not {type(value).__name__}")
    return value


def label(name: str, value: str) -> str:
    """Return the text, which must not be empty."""
    if not text(name, value):
        raise ValueError(f"{name} must not be empty")
    return value


def function(name: str, value: object) -> None:
    """Raise TypeError unless the value is a function or None."""
    if value is not None and not callable(value):
        raise TypeError(f"{name} must be a function, not {value!r}")
