"""The standard input, output and error of Kvorum's programs."""

from __future__ import annotations

import os
import sys


def reopen_closed_stdio() -> None:
    """Open /dev/null for each standard stream that is closed, like Go's runtime.

    Otherwise, the next opened file, such as the database, would get its number, and log lines would
    be written to it.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            # This gets the lowest free number, which is the number of the stream.
            fd = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(fd, True)
            setattr(sys, name, open(fd, mode))  # noqa: SIM115 - until the process ends


def discard_stdout() -> None:
    """Discard everything that could not be written to standard output.

    Otherwise, Python would try again when the process exits, and print an error.
    """
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def escape_for_terminal(text: str | bytes) -> str:
    """Return untrusted text, such as a key, as a single line that is safe to show in a terminal.

    Everything that is not printable is escaped: control codes, which could hide or forge lines,
    marks that reverse the direction of text, and bytes that are not valid UTF-8.
    """
    if isinstance(text, bytes):
        text = text.decode("utf-8", "surrogateescape")
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char == "\xa0" else _escape_char(char) for char in text
    )


def escape_lines_for_terminal(text: str) -> str:
    """Return a text with several lines or columns in a form that is safe to show in a terminal.

    If it contains names that may include line breaks, pass them through `escape_for_terminal`
    first.
    """
    if text.isprintable():
        return text
    return "\n".join(
        "\t".join(map(escape_for_terminal, line.split("\t"))) for line in text.split("\n")
    )


def _escape_char(char: str) -> str:
    """Return the escape sequence of a character, as in JSON and most languages."""
    code = ord(char)
    if 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code - 0xDC00:02x}"  # a byte that is not valid UTF-8
    short_escape = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}.get(char)
    return short_escape or (f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}")
