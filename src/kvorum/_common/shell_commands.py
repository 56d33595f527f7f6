"""Formats the commands that Kvorum suggests, so that they can be pasted into a shell."""

from __future__ import annotations

import os
import shlex


def format_command(*words: str | os.PathLike[str]) -> str:
    """Return a command line on which each of these words is one argument, whatever it contains.

    The result is always one printable line, so escaping it for a terminal does not change it.
    """
    return " ".join(_quote(os.fspath(word)) for word in words)


def format_replace_command(*member_names: str) -> str:
    """Return the command that replaces a member, optionally with a second one."""
    end_of_flags = ["--"] if any(name.startswith("-") for name in member_names) else []
    return format_command("kvorumctl", "member", "replace", *end_of_flags, *member_names)


def _quote(word: str) -> str:
    if word.isprintable():
        return shlex.quote(word)
    return f"$'{''.join(map(_escape, word))}'"


def _escape(char: str) -> str:
    # Quotes become numbers, too, because in a shell without $'...', \' would end the word.
    if char.isprintable() and char not in "'\\":
        return char
    return "".join(f"\\{byte:03o}" for byte in char.encode("utf-8", "surrogateescape"))
