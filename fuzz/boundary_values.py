"""Edge-case names, sizes, counts and burst sizes, shared by all fuzz targets.

The first value in each tuple must be the simplest, because the shrinker moves toward the first
value when it minimizes a failing case.
"""

from __future__ import annotations

from typing import Final

MANY_PREFIX: Final = b"many/"
"""A populated database has tens of thousands of small keys under this prefix."""
LARGE_PREFIX: Final = b"large/"
"""A populated database has a hundred 1 MB values under this prefix."""
NUMBER_PLACEHOLDER: Final = b"000000"
"""Each call in a burst replaces this placeholder with its own sequence number, so the calls use
names that are nearly identical."""

NAMES: Final = (
    *(b"a", b"b", b"", b"c", b"\0", "\u20ac".encode(), b"a\nb", b"\xff", b"\xc3(", b"a/b"),
    *(MANY_PREFIX, LARGE_PREFIX, NUMBER_PLACEHOLDER, b"a/" + NUMBER_PLACEHOLDER, b"a\r\x1b[2K"),
)
FILLER_PATTERNS: Final = (b"x", b"/", b"/a", b"\x01", b"\xff", b".1", b"a:")
"""Patterns that are repeated to build long names and values: letters, separators and binary
bytes."""
LENGTHS: Final = (100, 5_000, 20_000, 70_000, 1_400_000, 1_600_000)
"""Lengths in bytes. The request size limit is 1.5 MiB."""

NUMBERS: Final = (0, 1, 2, 3, 7, -1, 2**31, 2**63 - 1, -(2**63))
LIST_LENGTHS: Final = (1, 2, 3, 20, 95, 130, 3_000)
"""The possible lengths of a repeated field."""
BURST_SIZES: Final = (1, 3, 30, 300)
"""The possible sizes of a burst, which is a group of concurrent calls."""
