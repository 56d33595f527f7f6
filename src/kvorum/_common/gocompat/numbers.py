"""Parses numbers and booleans like Go's flag package."""

from __future__ import annotations

import re
from typing import Final

_TRUE_STRINGS: Final = frozenset({"1", "t", "T", "true", "TRUE", "True"})
_FALSE_STRINGS: Final = frozenset({"0", "f", "F", "false", "FALSE", "False"})
_INT_PATTERN: Final = re.compile(
    r"([+-]?)(0[xX]|0[bB]|0[oO]|0(?=[0-9_]))?([0-9a-fA-F]+(?:_[0-9a-fA-F]+)*)"
)
_BASE_BY_PREFIX: Final = {"": 10, "0x": 16, "0b": 2, "0o": 8, "0": 8}


def parse_bool(text: str) -> bool:
    """Parse any of Go's names for true and false. Raises ValueError for other text."""
    if text in _TRUE_STRINGS:
        return True
    if text in _FALSE_STRINGS:
        return False
    raise ValueError("parse error (expected true or false)")


def parse_int(text: str, low: int, high: int) -> int:
    """Parse an integer from ``low`` to ``high``, which can be written as 0x10, 0o17, 017, 0b1
    or 1_000.

    Raises ValueError.
    """
    match = _INT_PATTERN.fullmatch(text)
    # Go does not allow any sign for unsigned numbers.
    if match is None or (match.group(1) and low >= 0):
        raise ValueError("parse error (expected a whole number)")
    try:
        # Like Go, the pattern allows single underscores between digits.
        value = int(
            match.group(3).replace("_", ""), _BASE_BY_PREFIX[(match.group(2) or "").lower()]
        )
    except ValueError:
        raise ValueError("parse error (expected a whole number)") from None
    if match.group(1) == "-":
        value = -value
    if not low <= value <= high:
        raise ValueError(f"value out of range ({low} to {high})")
    return value
