"""Recognizes secrets that may be public: a command or a template that nothing has expanded, the
path of the file with the real secret, or a vault that was not decrypted.

Such a secret only keeps a new cluster from being created. An existing cluster needs it to run, and
an archive to be restored. Only the application knows whether it has passed text, and what a path
means, and only the member's process knows whether it creates a cluster. So the application sends
the *problem* with its options. A problem never contains a part of the secret.
"""

from __future__ import annotations

import os
import re
from typing import Final

from kvorum._hosting.attachment.secret_text import EXACT_PREFIX, GENERATE_COMMAND

REFUSAL_PREFIX: Final = "no cluster was created, because "

_BINARY: Final = re.compile("[\x00-\x08\x0e-\x1f\udc80-\udcff]")
"""What `os.fsdecode` makes of random bytes, but not of text."""
_FORBIDDEN: Final = {r"\$": "a dollar sign", "[{}]": "a brace", r"\s": "whitespace"}
_PLACEHOLDER: Final = re.compile(r"\$\(.+\)|\$\{.+\}|\{\{.+\}\}|^\$ANSIBLE_VAULT;")
_VARIABLE: Final = re.compile(r"\$(?:[A-Z_][A-Z\d_]*|[a-z]+_[a-z\d_]+)")
_REFERENCE: Final = re.compile(
    r"%\w+%|<[\w-]+>|ENC\[.+\]|[a-z]+://.+|vault:.+|(?:/[a-z._-]+){2,}[a-z\d._-]*"
)
"""The placeholders of Windows and of tutorials, what sops has not decrypted, the address of a
secret in a password manager, and a path that is not mounted. No random text has these forms."""


def find_secret_problem(name: str, secret: str | bytes) -> str:
    """Return why a secret may be public; empty if there is no reason."""
    if isinstance(secret, bytes):
        return ""
    text = os.fsdecode(os.fsencode(secret).strip())
    if text.startswith(EXACT_PREFIX) or _BINARY.search(text):
        return ""
    for pattern, found in _FORBIDDEN.items():
        if re.search(pattern, text):
            return f"{name} contains {found}"
    if _REFERENCE.fullmatch(text):
        return f"{name} is a placeholder or a reference"
    # Base64 can start with a slash, so that alone proves nothing.
    return f"{name} is the path of a file" if os.path.exists(os.path.expanduser(text)) else ""


def find_password_problem(name: str, password: str) -> str:
    """Like `find_secret_problem`, but people choose passwords with spaces and dollar signs, and
    short ones that may happen to be a file's name."""
    if _PLACEHOLDER.search(password) or _VARIABLE.fullmatch(password):
        return f"{name} contains a variable, a command or a template"
    is_path = "/" in password and os.path.isfile(os.path.expanduser(password))
    return f"{name} is the path of a file" if is_path else ""


def describe_refusal(problem: str) -> str:
    return (
        f"{REFUSAL_PREFIX}{problem}, so it may be public text that should have been replaced. Pass"
        f" a random value, which this command prints: {GENERATE_COMMAND}. Only if the cluster's"
        f' secret is random already, put "{EXACT_PREFIX}" before it'
    )
