"""Join tokens, such as ``kv1.10.0.0.1:2379.Xk3...``. Each contains a server's address, the hash of
the CA that identifies the server, and an id and a secret for one new member.

The secret is derived from the id and from a secret that all machines of the cluster share. So every
member can check whether a machine has the token, although the cluster stores only the token's id.
The secret is never sent: the password of the token's user and all proofs are derived from it.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
import secrets
import time
from typing import Final, NamedTuple

from kvorum._common.reserved_names import JOIN_USER_PREFIX
from kvorum._hosting.provisioning.errors import SetupError

TOKEN_TTL_SECONDS: Final = 3600
"""How long a token is valid, in seconds."""
HASH_BYTES: Final = 16
SECRET_BYTES: Final = 16
_EXPIRY_BYTES: Final = 4
_ID_BYTES: Final = _EXPIRY_BYTES + 8
_TOKEN_USER: Final = re.compile(f"{JOIN_USER_PREFIX}[0-9a-f]{{{2 * _ID_BYTES}}}")
_CHECKSUM_BYTES: Final = 1
"""The length of the checksum, which distinguishes a corrupt token from an expired one."""
_VERSION_PREFIX: Final = "kv1"
NO_CA_HASH: Final = bytes(HASH_BYTES)
"""Replaces the hash in a cluster without TLS."""
NEW_TOKEN_HINT: Final = (
    "To get a new token, run this on a machine in the cluster: kvorumctl member token"
)


class JoinToken(NamedTuple):
    address: str
    """``host:port`` for clients."""
    ca_hash: bytes
    id: bytes
    """The expiry time as a Unix timestamp, followed by random bytes."""
    secret: bytes

    def __str__(self) -> str:
        body = self.ca_hash + self.id + self.secret
        text = base64.urlsafe_b64encode(body + _compute_checksum(self.address, body)).decode()
        return f"{_VERSION_PREFIX}.{self.address}.{text}"

    def __repr__(self) -> str:
        """Omit the secret, because this text may end up in a log."""
        return f"<JoinToken for {self.address}>"

    @property
    def has_tls(self) -> bool:
        return self.ca_hash != NO_CA_HASH

    @property
    def url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{self.address}"

    @property
    def user(self) -> str:
        """Also the name of the user's role, and the last part of the key that it can write."""
        return f"{JOIN_USER_PREFIX}{self.id.hex()}"

    @property
    def password(self) -> str:
        return hmac.digest(self.secret, b"password", "sha256").hex()


def generate_join_token(address: str, ca_hash: bytes, shared_secret: str) -> JoinToken:
    """Generate a token. ``shared_secret`` is known only to the cluster's machines."""
    expiry = int(time.time()) + TOKEN_TTL_SECONDS
    token_id = expiry.to_bytes(_EXPIRY_BYTES, "big") + secrets.token_bytes(
        _ID_BYTES - _EXPIRY_BYTES
    )
    return JoinToken(address, ca_hash, token_id, derive_token_secret(token_id, shared_secret))


def derive_token_secret(token_id: bytes, shared_secret: str) -> bytes:
    """Return the secret of the token with this id."""
    return hmac.digest(shared_secret.encode(), b"join token " + token_id, "sha256")[:SECRET_BYTES]


def is_token_user(name: str) -> bool:
    """Whether a user or role belongs to a token. The whole name must fit, because such users are
    deleted when the token expires."""
    return _TOKEN_USER.fullmatch(name) is not None


def parse_unexpired_token_id(user: str) -> bytes | None:
    """Return the id of the token with this user. None if the token has expired, or if the name is
    malformed."""
    if not is_token_user(user):
        return None
    token_id = bytes.fromhex(user.removeprefix(JOIN_USER_PREFIX))
    return None if is_token_expired(token_id) else token_id


def is_token_expired(token_id: bytes) -> bool:
    return time.time() > int.from_bytes(token_id[:_EXPIRY_BYTES], "big")


def parse_join_token(text: str) -> JoinToken:
    """Return the token with this text. Raises SetupError."""
    version, _, rest = text.strip().partition(".")
    address, _, encoded = rest.rpartition(".")
    if version != _VERSION_PREFIX or not address:
        raise SetupError(
            f'This is not a join token. Join tokens start with "{_VERSION_PREFIX}." and an address.'
            f" {NEW_TOKEN_HINT}"
        )
    try:
        data = base64.b64decode(encoded, altchars=b"-_", validate=True)
    except ValueError:
        data = b""
    body = data[:-_CHECKSUM_BYTES]
    if data != body + _compute_checksum(address, body):
        body = b""
    if len(body) != HASH_BYTES + _ID_BYTES + SECRET_BYTES:
        raise SetupError(
            "The join token is damaged: some characters are missing or wrong. Copy the whole token"
            " again."
        )
    ca_hash, id_and_secret = body[:HASH_BYTES], body[HASH_BYTES:]
    return JoinToken(address, ca_hash, id_and_secret[:_ID_BYTES], id_and_secret[_ID_BYTES:])


def _compute_checksum(address: str, body: bytes) -> bytes:
    return hashlib.sha256(address.encode() + body).digest()[:_CHECKSUM_BYTES]
