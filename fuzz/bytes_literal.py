"""Formats bytes as compact Python expressions for reproducers."""

from __future__ import annotations

import base64
import re
import zlib
from typing import Final

_REPEAT_PATTERN: Final = re.compile(rb"(.{1,40}?)\1{9,}", re.DOTALL)
MAX_READABLE_BYTES: Final = 20_000
"""Data up to this size is shown as literals. Anything longer is compressed."""


def format_bytes_literal(data: bytes) -> str:
    """Return a Python expression for `data`, collapsing repeats and compressing long data."""
    if len(data) <= MAX_READABLE_BYTES:
        return " + ".join(_collapse_repeats(data))
    compressed = base64.b85encode(zlib.compress(data, 9))
    return f"zlib.decompress(base64.b85decode({compressed!r}))"


def _collapse_repeats(data: bytes) -> list[str]:
    parts, end = [], 0
    for match in _REPEAT_PATTERN.finditer(data):
        if match.start() > end:
            parts.append(repr(data[end : match.start()]))
        parts.append(f"{match[1]!r} * {len(match[0]) // len(match[1])}")
        end = match.end()
    return parts if end == len(data) and parts else [*parts, repr(data[end:])]
