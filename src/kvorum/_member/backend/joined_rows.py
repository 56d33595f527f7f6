"""Verifies the checksums of many rows with one call, because a call costs more than a small row.

The CRC of any data that is followed by its own CRC is a constant, the *residue*. Four suitable
bytes, the *separator*, lead from there back to the value with which the CRC starts. So intact rows
that are joined by the separator also have the residue as their CRC. No later byte can undo the
difference that a corrupt row makes, unless another corrupt row happens to cancel all 32 bits. That
is as unlikely as a wrong row with the right checksum.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

_ALL_BITS: Final = 0xFFFFFFFF
_HIGHEST_BIT: Final = 0x80000000


@lru_cache(64)
def find_separator(polynomial: int, residue: int, seed: int) -> bytes:
    """Return the bytes that turn the CRC ``residue`` into ``seed``. ``polynomial`` is in the
    reflected form, and the CRC inverts its register before and after the data."""
    register = seed ^ _ALL_BITS
    for _ in range(32):  # undo the shifts of four bytes
        register = (register ^ polynomial) << 1 | 1 if register & _HIGHEST_BIT else register << 1
    return (register ^ residue ^ _ALL_BITS).to_bytes(4, "little")


def join_rows(keys: Sequence[bytes], stored: Sequence[bytes], separator: bytes) -> bytes:
    """Join at least one row. ``stored`` has the values, each with its checksum."""
    parts = [separator] * (3 * len(keys) - 1)
    parts[0::3] = keys
    parts[1::3] = stored
    return b"".join(parts)
