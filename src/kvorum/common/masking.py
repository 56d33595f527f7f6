"""Determines which parts of command lines, variables and settings are secret.

Everything that displays them must mask them here first.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Final

HIDDEN: Final = "<hidden>"
_SECRET_WORDS: Final = frozenset(
    # A username can be followed by a colon and a password.
    ("password", "passwd", "secret", "credentials", "token", "jwt", "join", "user")
)
_PUBLIC: Final = frozenset(
    ("auth-token", "auth-token-ttl", "discovery-token", "initial-cluster-token")
)
"""etcd settings whose names only sound secret.

They define how tokens are created, and to which cluster a member belongs.
"""
_FOR_ROOT: Final = frozenset(("backup-to",))
"""Settings that contain no secrets, but that only root is allowed to see.

Everybody can read /debug/vars.
"""
_SECRET_TEXT: Final = re.compile(
    # The secret keys of object stores can contain slashes.
    r"(?:(?<=s3://)|(?<=gs://)|(?<=az://))[^/:\s]+:\S+(?=@)"
    r"|(?<=://)[^/?#\s]+(?=@)"
    r"|(?:(?<=[?&]sig=)|(?<=-Signature=))[^&\s\"]+"
    r"|\bkv1\.[^\s\"',]+"
)
"""Usernames, passwords and signatures in URLs, and join tokens, in any text."""


def is_secret(name: str) -> bool:
    """Whether the value of a flag, a variable or a setting must be hidden."""
    plain = name.lstrip("-").lower().replace("_", "-").removeprefix("etcd-")
    if plain in _PUBLIC:
        return False
    return plain in _FOR_ROOT or not _SECRET_WORDS.isdisjoint(plain.split("-"))


def masked(name: str, value: str) -> str:
    """Return the value of a flag, a variable or a setting with secrets masked."""
    return HIDDEN if value and is_secret(name) else without_secrets(value)


def without_secrets(text: str) -> str:
    """Mask the parts of a text that are always secret."""
    return _SECRET_TEXT.sub(HIDDEN, text)


def masked_arguments(arguments: Iterable[str]) -> list[str]:
    """Return a command line with secrets masked."""
    shown = []
    flag = ""
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if flag and is_secret(flag):
            shown.append(HIDDEN)
            flag = ""
        elif argument.startswith("-") and equals:
            shown.append(f"{name}={masked(name, value)}")
            flag = ""
        else:
            shown.append(without_secrets(argument))
            flag = argument if argument.startswith("-") else ""
    return shown


def hide_from_process_list(arguments: Iterable[str]) -> None:
    """Overwrite the secrets in this process's command line, which all users of the machine can see
    with `ps`.

    Does nothing if the system does not provide the position of the command line.
    """
    arguments = list(arguments)
    secret = [
        given.partition("=")[2] if given.startswith("-") else given
        for given, shown in zip(arguments, masked_arguments(arguments), strict=True)
        if given != shown
    ]
    if not secret:
        return
    import ctypes

    try:
        with open("/proc/self/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
    except OSError:
        return
    start, end = map(int, fields[45:47])  # arg_start and arg_end of proc(5)
    line = ctypes.string_at(start, end - start) if start else b""
    for text in map(os.fsencode, secret):
        # Each argument ends with a zero byte.
        at = line.find(text + b"\0")
        if at >= 0:
            ctypes.memset(start + at, ord("x"), len(text))
