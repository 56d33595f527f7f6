"""Formats text in the same way as Go, which etcd's clients and scripts expect."""

from __future__ import annotations

from typing import Final

ESCAPES: Final = {
    '"': '\\"',
    "\\": "\\\\",
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
}
_SIZE_UNITS: Final = ("B", "kB", "MB", "GB", "TB", "PB", "EB")


def quote(text: str) -> str:
    """Return the text in quotes, with the same escapes as Go's ``%q``.

    Bytes that are not valid UTF-8 can be represented by Python's surrogate escapes.
    """
    if text.isprintable() and '"' not in text and "\\" not in text:
        return f'"{text}"'
    return f'"{text.translate(_ESCAPE_TABLE)}"'


class _EscapeTable(dict[int, str]):
    """Fills itself with the characters that are common in binary data. The others are not kept,
    because there are a million of them."""

    def __missing__(self, code: int) -> str:
        escaped = _escape_char(chr(code))
        if code < 0x800 or 0xDC80 <= code <= 0xDCFF:
            self[code] = escaped
        return escaped


_ESCAPE_TABLE: Final = _EscapeTable()


def _escape_char(char: str) -> str:
    if char in ESCAPES:
        return ESCAPES[char]
    if char.isprintable():
        return char
    code = ord(char)
    # For example, Python represents the byte 0xff as the character U+DCFF.
    if code < 0x80 or 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code & 0xFF:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def format_byte_size(size: int) -> str:
    """Format a number of bytes with a readable unit: 999 B, 2.1 GB, 25 kB."""
    if size < 10:
        return f"{size} B"
    value, unit = float(size), 0
    while value >= 1000 and unit < len(_SIZE_UNITS) - 1:
        value /= 1000
        unit += 1
    # Go's library (go-humanize) rounds twice: 13,460 bytes become 13.5 kB, and then 14 kB.
    value = int(value * 10 + 0.5) / 10
    return f"{value:.1f} {_SIZE_UNITS[unit]}" if value < 10 else f"{value:.0f} {_SIZE_UNITS[unit]}"
