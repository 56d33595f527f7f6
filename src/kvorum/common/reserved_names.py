"""The names of the keys, users and roles that Kvorum creates for itself."""

from __future__ import annotations

from typing import Final

KEY_PREFIX: Final = "kvorum/"
"""The prefix of all such keys."""
JOIN_USER_PREFIX: Final = "kvorum-join-"
"""The prefix of the user and the role that each join token has."""
AUTOPILOT_PAUSED_ROLE: Final = "kvorum-autopilot-paused"
"""The autopilot is paused while this role exists."""


def is_reserved_key(key: bytes, range_end: bytes = b"") -> bool:
    """Whether this is a single reserved key, and not a range or an application's key."""
    return not range_end and key.startswith(KEY_PREFIX.encode())
