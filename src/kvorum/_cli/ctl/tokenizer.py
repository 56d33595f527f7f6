"""Splits lines of standard input into words, for transactions and interactive watches."""

from __future__ import annotations

import os
import re
from typing import Final

from kvorum._cli.framework.errors import EXIT_BAD_INPUT, CommandError
from kvorum._common.gocompat.text_format import ESCAPES

QUOTED_PATTERN: Final = r'"(?:[^"\\]|\\.)*"|`[^`]*`'
"""Matches a quoted string in Go's notation."""
_WORD_PATTERN: Final = re.compile(r'"(?:[^"\\]|\\.)*"|\'[^\']*\'|[^\s"\']\S*')
_SPACE_PATTERN: Final = re.compile(r"\s*")
_ESCAPE_PATTERN: Final = re.compile(
    rb"\\(?:x([0-9a-fA-F]{2})|([0-3][0-7]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.))", re.DOTALL
)
_SIMPLE_ESCAPES: Final = {escape[1:].encode(): char.encode() for char, escape in ESCAPES.items()}


def split_words(line: str) -> list[str]:
    """Return the words of a line. Go's escape sequences are replaced in double quotes, but not in
    single quotes."""
    words = []
    offset = len(line) - len(line.lstrip())
    while offset < len(line):
        match = _WORD_PATTERN.match(line, offset)
        if match is None:
            raise CommandError(f"missing closing quote: {line[offset:]}", EXIT_BAD_INPUT)
        word = match.group()
        words.append(
            word[1:-1] if word[0] == "'" else unquote_go_string(word) if word[0] == '"' else word
        )
        space = _SPACE_PATTERN.match(line, match.end())
        offset = space.end() if space else len(line)
    return words


def unquote_go_string(text: str) -> str:
    """Return the value of a quoted Go string. Raises `CommandError` for an escape sequence that Go
    does not have."""
    if text[0] == "`":
        return text[1:-1]
    return os.fsdecode(_ESCAPE_PATTERN.sub(_decode_escape, os.fsencode(text[1:-1])))


def _decode_escape(match: re.Match[bytes]) -> bytes:
    hex_digits, octal, short, long, letter = match.groups()
    if hex_digits or octal:
        return bytes((int(hex_digits, 16) if hex_digits else int(octal, 8),))
    if short or long:
        try:
            return chr(int(short or long, 16)).encode()
        except (ValueError, OverflowError):
            raise CommandError(
                f"invalid escape sequence: {match.group().decode()}", EXIT_BAD_INPUT
            ) from None
    if letter not in _SIMPLE_ESCAPES:
        raise CommandError(f"unknown escape sequence: {os.fsdecode(match.group())}", EXIT_BAD_INPUT)
    return _SIMPLE_ESCAPES[letter]
