"""Go's notation for durations ("1h0m0.5s"), which etcd uses in flags, logs and failpoints.

As in Go, a duration is a whole number of nanoseconds, so parsing and formatting are exact.
"""

from __future__ import annotations

import re
from typing import Final

NANOSECOND: Final = 1
MICROSECOND: Final = 1_000
MILLISECOND: Final = 1_000_000
SECOND: Final = 1_000_000_000
MINUTE: Final = 60 * SECOND
HOUR: Final = 60 * MINUTE

MAX_NANOSECONDS: Final = (1 << 63) - 1
"""The longest duration in Go, which uses a signed 64-bit integer: about 292 years."""

_UNITS: Final = {
    "ns": NANOSECOND,
    "us": MICROSECOND,
    "µs": MICROSECOND,  # U+00B5, micro sign
    "μs": MICROSECOND,  # U+03BC, Greek letter mu (Go accepts both)
    "ms": MILLISECOND,
    "s": SECOND,
    "m": MINUTE,
    "h": HOUR,
}
_COMPONENT_PATTERN: Final = re.compile(r"([0-9]*)(?:\.([0-9]*))?([^0-9.]+)")


def parse_duration(text: str) -> int:
    """Return the nanoseconds in `text`: an optional sign, then numbers with units, or just 0.

    Raises ValueError, whose message contains the missing or unknown unit.
    """
    unsigned = text[1:] if text[:1] in ("+", "-") else text
    # 0 is the only number that does not need a unit.
    if unsigned == "0":
        return 0
    if not unsigned:
        raise ValueError(f'invalid duration "{text}"')
    total = sum(_parse_duration_components(text, unsigned))
    if total > MAX_NANOSECONDS:
        raise ValueError(f'invalid duration "{text}": longer than 292 years')
    return -total if text[0] == "-" else total


def _parse_duration_components(text: str, unsigned: str) -> list[int]:
    """Return the nanoseconds of each number with its unit. `text` is for the error message."""
    parts, position = [], 0
    while position < len(unsigned):
        match = _COMPONENT_PATTERN.match(unsigned, position)
        if match is None:
            raise ValueError(f'missing unit in duration "{text}" (ns, us, ms, s, m or h)')
        integer, fraction, unit = match.group(1), match.group(2) or "", match.group(3)
        if not (integer or fraction):
            raise ValueError(f'invalid duration "{text}"')
        scale = _UNITS.get(unit)
        if scale is None:
            raise ValueError(f'unknown unit "{unit}" in duration "{text}" (ns, us, ms, s, m or h)')
        # As in Go, fractions of a nanosecond are truncated.
        parts.append(
            int(integer or "0") * scale + int(fraction or "0") * scale // 10 ** len(fraction)
        )
        position = match.end()
    return parts


def format_duration(nanoseconds: int) -> str:
    """Return the shortest exact form, as in Go: 0s, 1.5µs, 100ms, 2h0m0s."""
    if nanoseconds < 0:
        return "-" + format_duration(-nanoseconds)
    if nanoseconds < SECOND:
        return _format_subsecond(nanoseconds)
    minutes, rest = divmod(nanoseconds, MINUTE)
    hours, minutes = divmod(minutes, 60)
    # As in Go, all units after the first one are included even if they are 0.
    seconds = _format_decimal(rest, SECOND) + "s"
    if hours:
        return f"{hours}h{minutes}m{seconds}"
    return f"{minutes}m{seconds}" if minutes else seconds


def _format_subsecond(nanoseconds: int) -> str:
    if nanoseconds == 0:
        return "0s"
    if nanoseconds < MICROSECOND:
        return f"{nanoseconds}ns"
    if nanoseconds < MILLISECOND:
        return _format_decimal(nanoseconds, MICROSECOND) + "µs"
    return _format_decimal(nanoseconds, MILLISECOND) + "ms"


def _format_decimal(value: int, scale: int) -> str:
    """Return ``value / scale`` as text without rounding. The scale must be a power of ten."""
    integer, rest = divmod(value, scale)
    if not rest:
        return str(integer)
    return f"{integer}.{str(rest + scale)[1:].rstrip('0')}"
