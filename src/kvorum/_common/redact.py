"""Determines which parts of command lines, variables and settings are secret.

Everything that displays them must mask them here first.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Final

REDACTED: Final = "<hidden>"
_SECRET_WORDS: Final = frozenset(
    # A username can be followed by a colon and a password.
    ("password", "passwd", "secret", "credentials", "token", "jwt", "join", "user")
)
_PUBLIC_SETTINGS: Final = frozenset(
    ("auth-token", "auth-token-ttl", "discovery-token", "initial-cluster-token")
)
"""etcd settings whose names only sound secret.

They define how tokens are created, and to which cluster a member belongs.
"""
_ROOT_ONLY_SETTINGS: Final = frozenset(("backup-to",))
"""Settings that contain no secrets, but that only root is allowed to see.

Everybody can read /debug/vars.
"""
_SECRET_PATTERN: Final = re.compile(
    # The secret keys of object stores can contain slashes.
    r"(?:(?<=s3://)|(?<=gs://)|(?<=az://))[^/:\s]+:\S+(?=@)"
    r"|(?<=://)[^/?#\s]+(?=@)"
    r"|(?:(?<=[?&]sig=)|(?<=-Signature=))[^&\s\"]+"
    r"|\bkv1\.[^\s\"',]+"
)
"""Usernames, passwords and signatures in URLs, and join tokens, in any text."""


def is_secret_setting(name: str) -> bool:
    """Whether the value of a flag, a variable or a setting must be hidden."""
    normalized = name.lstrip("-").lower().replace("_", "-").removeprefix("etcd-")
    if normalized in _PUBLIC_SETTINGS:
        return False
    return normalized in _ROOT_ONLY_SETTINGS or not _SECRET_WORDS.isdisjoint(normalized.split("-"))


def redact_setting(name: str, value: str) -> str:
    """Return the value of a flag, a variable or a setting with secrets masked."""
    return REDACTED if value and is_secret_setting(name) else redact_text(value)


def redact_text(text: str) -> str:
    """Mask the parts of a text that are always secret."""
    return _SECRET_PATTERN.sub(REDACTED, text)


def redact_arguments(arguments: Iterable[str]) -> list[str]:
    """Return a command line with secrets masked."""
    redacted = []
    flag = ""
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if flag and is_secret_setting(flag):
            redacted.append(REDACTED)
            flag = ""
        elif argument.startswith("-") and equals:
            redacted.append(f"{name}={redact_setting(name, value)}")
            flag = ""
        else:
            redacted.append(redact_text(argument))
            flag = argument if argument.startswith("-") else ""
    return redacted


def hide_secrets_from_process_list(arguments: Iterable[str]) -> None:
    """Overwrite the secrets in this process's command line, which all users of the machine can see
    with `ps`.

    Does nothing if the system does not provide the position of the command line.
    """
    arguments = list(arguments)
    secrets = [
        original.partition("=")[2] if original.startswith("-") else original
        for original, redacted in zip(arguments, redact_arguments(arguments), strict=True)
        if original != redacted
    ]
    if not secrets:
        return
    import ctypes

    try:
        with open("/proc/self/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        start, end = map(int, fields[45:47])  # arg_start and arg_end of proc(5)
    except (OSError, ValueError):  # QEMU omits these fields
        return
    line = ctypes.string_at(start, end - start) if start else b""
    for text in map(os.fsencode, secrets):
        # Each argument ends with a zero byte.
        offset = line.find(text + b"\0")
        if offset >= 0:
            ctypes.memset(start + offset, ord("x"), len(text))
