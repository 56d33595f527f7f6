"""Reads passwords and tokens from files and from standard input."""

from __future__ import annotations

import re
import sys
from typing import Final

from kvorum._common.text_files import UnreadableTextError, decode_text, read_text

_COMMENT: Final = re.compile(r"\s*#(.*\s|$)")
"""A generated password may start with #, too, but it has no spaces."""


def read_password_file(path: str) -> list[str]:
    """Return the passwords in a file, one per line, without comment lines. Raises OSError, also if
    there are none, or if a line could be either."""
    passwords = {
        number: line
        for number, line in enumerate(read_text(path).split("\n"), 1)
        if line.strip() and not _COMMENT.match(line)
    }
    for number, line in passwords.items():
        if " # " in line or (line.startswith("#") and len(passwords) > 1):
            raise UnreadableTextError(
                path, f'line {number} may have a comment. Give comments their own line, after "# "'
            )
    if not passwords:
        raise UnreadableTextError(path, "there is no password, only comments or blank lines")
    return list(passwords.values())


def read_password_line() -> str:
    """Return the next line of standard input, without its end. Raises `UnreadableTextError`."""
    line = decode_text(sys.stdin.buffer.readline(), "standard input").rstrip("\r\n")
    if _COMMENT.match(line) and not sys.stdin.isatty():
        raise UnreadableTextError("standard input", "the line is a comment. Remove it")
    return line
