"""Values that the backend compresses. It stores both repeated and random bytes as they are."""

from __future__ import annotations

import random


def make_compressible_value(number: int, size: int = 6000) -> bytes:
    """Return a value that shrinks to its first quarter, which remains readable in the database."""
    return random.Random(number).randbytes(size // 4) * 4
