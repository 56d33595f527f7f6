"""Turns the files that people edit into text."""

from __future__ import annotations

import errno
import os
import re
from typing import Final

UTF16_PATTERN: Final = re.compile(rb"(?:[ -~]\0){4}")
"""ASCII text in UTF-16, which is also valid UTF-8 unless it has a byte order mark."""


class UnreadableTextError(OSError, ValueError):
    """Raised for a file that can be opened, but not understood. It is also an OSError, so that
    callers report it like any other file that they cannot read."""

    def __init__(self, source: str, reason: str) -> None:
        super().__init__(errno.EILSEQ, reason, source)

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def decode_text(data: bytes, source: str) -> str:
    """Return UTF-8 text without its byte order mark, and with LF after each line. ``source`` names
    it in the `UnreadableTextError`."""
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = None
    if text is None or UTF16_PATTERN.search(data):
        raise UnreadableTextError(
            source, "this is not UTF-8 text. If it is UTF-16, as from PowerShell, save it as UTF-8"
        )
    return re.sub(r"\r\n?", "\n", text)


def read_text(path: str | os.PathLike[str]) -> str:
    """Return a file's text: see `decode_text`. Raises OSError."""
    with open(path, "rb") as file:
        return decode_text(file.read(), os.fspath(path))
