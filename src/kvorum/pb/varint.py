"""Tables for protobuf's varints: 14 bits of a number take one lookup instead of a loop.

Records, log entries and replies use these two tables. They are shared because they must be computed
at every start. Hot modules assign them to names of their own, which compiled code can access
faster.
"""

from __future__ import annotations

from struct import unpack
from typing import Final

_FINAL_BYTES: Final = [bytes((bits,)) for bits in range(0x80)]
_CONTINUATION_BYTES: Final = [bytes((bits | 0x80,)) for bits in range(0x80)]


def _build_byte_pairs(high_bytes: list[bytes]) -> tuple[bytes, ...]:
    """Return every pair of a continuation byte and one of ``high_bytes``."""
    # Cutting the pairs out of one string takes half the time of concatenating them.
    data = b"".join([high.join(_CONTINUATION_BYTES) + high for high in high_bytes])
    return unpack("2s" * (len(data) // 2), data)


SHORT_VARINTS: Final = (*_FINAL_BYTES, *_build_byte_pairs(_FINAL_BYTES[1:]))
"""The complete varint of each number below 2**14."""

VARINT_PREFIXES: Final = _build_byte_pairs(_CONTINUATION_BYTES)
"""The first two bytes of the varint of a larger number, by its lowest 14 bits."""
