"""What is worth trying: names, sizes, counts and bursts, in one place for all doors.

The first of each is the simplest, because a finding is shrunk towards it.
"""

from __future__ import annotations

from typing import Final

MANY_PREFIX: Final = b"many/"
"""Below this name a filled database has tens of thousands of small keys."""
LARGE_PREFIX: Final = b"large/"
"""Below this one it has a hundred values of a megabyte."""
NUMBER_PLACEHOLDER: Final = b"000000"
"""Names that hardly differ: each call of a burst has its own number in this place."""

NAMES: Final = (
    *(b"a", b"b", b"", b"c", b"\0", "\u20ac".encode(), b"a\nb", b"\xff", b"\xc3(", b"a/b"),
    *(MANY_PREFIX, LARGE_PREFIX, NUMBER_PLACEHOLDER, b"a/" + NUMBER_PLACEHOLDER, b"a\r\x1b[2K"),
)
FILLER_PATTERNS: Final = (b"x", b"/", b"/a", b"\x01", b"\xff", b".1", b"a:")
"""What long names and values consist of, over and over: letters, separators, and bytes that no text
has."""
LENGTHS: Final = (100, 5_000, 20_000, 70_000, 1_400_000, 1_600_000)
"""Bytes. A request may have 1.5 MiB."""

NUMBERS: Final = (0, 1, 2, 3, 7, -1, 2**31, 2**63 - 1, -(2**63))
LIST_LENGTHS: Final = (1, 2, 3, 20, 95, 130, 3_000)
"""Elements of a list."""
BURST_SIZES: Final = (1, 3, 30, 300)
"""Calls at once."""
