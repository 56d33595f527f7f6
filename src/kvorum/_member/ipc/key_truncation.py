"""Truncates client-supplied keys and names before they are counted or stored for statistics.

Keys and user names can be megabytes long and have thousands of parts, so only their beginning is
used. Separate types let a type checker find code that passes on an untruncated name.
"""

from __future__ import annotations

import re
from typing import Final, NewType

KEY_SEPARATORS: Final = b"/:|#,;~.-_ "
"""Characters that divide keys into parts, the strongest separator first. ``/app/my-service.x`` is
divided at slashes."""
MAX_PREFIX_BYTES: Final = 256
"""Maximum number of bytes to keep of a key."""
MAX_KEY_PARTS: Final = 12
"""Maximum number of parts to keep of a key. Adding up sizes takes one step for each part."""
MAX_LABEL_CHARS: Final = 100
"""Maximum number of characters to keep of a user name or an address."""

Prefix = NewType("Prefix", bytes)
"""A short key, or the beginning of a longer one. To convert a key, always use `truncate_key`."""
Label = NewType("Label", str)
"""A user name or an address. To convert one, always use `truncate_label`."""
ROOT_PREFIX: Final = Prefix(b"")
"""The prefix of all keys."""
EMPTY_LABEL: Final = Label("")

_SEPARATOR_CLASS: Final = re.escape(KEY_SEPARATORS)
_LEADING_PARTS_PATTERN: Final = re.compile(
    rb"(?:[^%b]*+[%b]){%d}" % (_SEPARATOR_CLASS, _SEPARATOR_CLASS, MAX_KEY_PARTS)
)
_LAST_CHARACTER_PATTERN: Final = re.compile(rb"[\xc0-\xff][\x80-\xbf]*\Z")


def truncate_key(key: bytes) -> Prefix:
    """Return the key, or its beginning if it is too long."""
    if len(key) > MAX_PREFIX_BYTES:
        # Do not cut a character in half, because the text would look like binary data.
        key = _LAST_CHARACTER_PATTERN.sub(b"", key[:MAX_PREFIX_BYTES])
    parts = _LEADING_PARTS_PATTERN.match(key)
    return Prefix(key if parts is None else parts.group())


def truncate_label(name: str) -> Label:
    """Return at most the first `MAX_LABEL_CHARS` characters of a name."""
    return Label(name[:MAX_LABEL_CHARS])
