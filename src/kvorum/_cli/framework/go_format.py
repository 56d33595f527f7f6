"""Formats values like etcd's tools, which are written in Go.

In strings, bytes that are not UTF-8 are represented by Python's surrogate escapes
(``decode("utf-8", "surrogateescape")``). `runner.main` configures the output so that the original
bytes are written.
"""

from __future__ import annotations

from typing import Any, Final

_HTML_ESCAPES: Final = {ord(char): f"\\u{ord(char):04x}" for char in "<>&\u2028\u2029"}


def decode_lossless(data: bytes) -> str:
    """Return a string that will be written as exactly these bytes."""
    return data.decode("utf-8", "surrogateescape")


def encode_lossless(text: str) -> bytes:
    """Return the bytes of a string, such as a word of the command line."""
    return text.encode("utf-8", "surrogateescape")


def to_go_json(value: Any) -> str:
    """Return a value as Go's encoding/json writes it: with bytes in base64, and with escapes for
    characters that are special in HTML."""
    from json import dumps

    text = dumps(value, ensure_ascii=False, separators=(",", ":"), default=_encode_base64)
    return text.encode("utf-8", "replace").decode().translate(_HTML_ESCAPES)


def _encode_base64(value: object) -> str:
    from binascii import b2a_base64

    assert isinstance(value, bytes | bytearray), type(value)
    return b2a_base64(value, newline=False).decode()
