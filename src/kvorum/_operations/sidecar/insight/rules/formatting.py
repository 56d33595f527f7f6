"""Format numbers and names for people. A no-break space separates a number from its unit."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

_NUMBER_WORDS: Final = (
    "no",
    "one",
    "two",
    "three",
    "four",
    "five",
    "six",
    "seven",
    "eight",
    "nine",
)
_SIZE_UNITS: Final = (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10))
_TIME_UNITS: Final = (("years", 365 * 86400), ("days", 86400), ("h", 3600), ("min", 60), ("s", 1))
_MIN_UNIT_COUNT: Final = 2
"""An age uses the largest unit of which it has at least this many: 47 h, and then 2 days."""


def spell_number(count: int) -> str:
    """Spell out a small number: ``three``."""
    return _NUMBER_WORDS[count] if count < len(_NUMBER_WORDS) else f"{count:,}"


def format_member_count(count: int) -> str:
    return f"{spell_number(count)} member{'' if count == 1 else 's'}"


def is_or_are(count: int) -> str:
    return "is" if count == 1 else "are"


def join_names(names: Iterable[str], conjunction: str = "and") -> str:
    """Join names: ``n1, n2 and n3``."""
    *first, last = names
    return f"{', '.join(first)} {conjunction} {last}" if first else last


def format_as_sentence(text: str) -> str:
    """Add a capital letter at the start and a period at the end."""
    return f"{text[:1].upper()}{text[1:]}."


def format_duration(value: float) -> str:
    """Format a duration: ``331 ms``."""
    if value >= 1:
        return f"{value:.3g}\xa0s" if value < 100 else f"{value:,.0f}\xa0s"
    return f"{value * 1000:.0f}\xa0ms" if value >= 0.001 else "under 1\xa0ms"


def format_age(value: float) -> str:
    """Format a time span in a single unit: ``64 days``."""
    for unit, scale in _TIME_UNITS:
        if value >= _MIN_UNIT_COUNT * scale:
            return f"{int(value // scale):,}\xa0{unit}"
    return f"{max(0, int(value))}\xa0s"


def format_size(value: float) -> str:
    """Format a size on disk: ``4.9 GiB``."""
    for unit, scale in _SIZE_UNITS:
        if value >= scale:
            amount = f"{value / scale:.1f}" if value < 100 * scale else f"{value / scale:,.0f}"
            return f"{amount.removesuffix('.0')}\xa0{unit}"
    return f"{value:.0f}\xa0bytes"


def format_traffic_bytes(value: float) -> str:
    """Format an amount of network traffic: ``62 MB`` or ``1.4 MB``."""
    amount, unit = (value / 1e6, "MB") if value >= 999_500 else (value / 1e3, "kB")
    digits = 1 if amount < 9.95 else 0
    return f"{amount:,.{digits}f}\xa0{unit}"


def format_percent(fraction: float) -> str:
    return f"{fraction:.0%}"


def format_fraction(fraction: float) -> str:
    """Format a share, in words if possible: ``half``."""
    for word, exact in (("all", 1.0), ("half", 0.5), ("a third", 1 / 3)):
        if abs(fraction - exact) < 0.04:
            return word
    return format_percent(fraction)


def median_low(values: Sequence[float]) -> float:
    """Like `statistics.median_low`, whose import would slow down every run of ``doctor``."""
    return sorted(values)[(len(values) - 1) // 2]


def format_prefix(prefix: bytes) -> str:
    """Return a key prefix for use in advice. Clients choose their keys, and must not be able to
    pass one off as a suggested command, so backticks are escaped."""
    return prefix.decode("utf-8", "replace").replace("`", r"\x60")
