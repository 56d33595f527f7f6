"""The names of the keys, users, roles and leases that Kvorum creates for itself."""

from __future__ import annotations

from typing import Final

JOIN_KEY_PREFIX: Final = "kvorum/join/"
"""The prefix of the keys in which a joining machine and the members exchange messages."""
ADMIN_USER: Final = "kvorum"
"""The user that the members' machines share. It has the role ``root``, so that the password of the
user ``root`` can be changed without updating the machines."""
INSTANCE_METADATA: Final = "kvorum-instance"
"""The gRPC metadata in which a client of ``embed.join`` sends its instance's address."""
HOLDER_METADATA: Final = "kvorum-holder"
"""The gRPC metadata in which a client of ``embed.local`` names the file that its process locks."""
SETTING_ROLE_PREFIX: Final = "kvorum-config:"
"""The prefix of the roles that store the cluster's settings."""
JOIN_USER_PREFIX: Final = "kvorum-join-"
"""The prefix of the user and the role that each join token has."""
NO_AUTH_ROLE_PREFIX: Final = "kvorum-no-auth-"
"""The prefix of the role that records that ``kvorum up --no-auth`` was applied to a cluster."""
AUTOPILOT_PAUSED_ROLE: Final = "kvorum-autopilot-paused"
"""The autopilot is paused while this role exists."""
UNTIL_RESTORE_TTL: Final = 8_765_432_109
"""``snapshot restore`` revokes the leases with exactly this TTL, which is 278 years. Without that,
a client could not tell a cluster that was restored with the same ID from one that has restarted."""


def is_reserved_key(key: bytes, range_end: bytes = b"") -> bool:
    """Whether this is a single reserved key, and not a range or an application's key."""
    return not range_end and key.startswith(JOIN_KEY_PREFIX.encode())


def describe_author(user: str, address: str) -> str:
    """Return how to name the author of a change. Only the address tells apart those who share
    `ADMIN_USER`."""
    return f"{user} at {address}" if user == ADMIN_USER and address else user
