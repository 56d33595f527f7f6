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
import secrets
import time
from typing import Final, NamedTuple

from kvorum.commands.up.errors import Trouble
from kvorum.common.reserved import TOKEN_USERS

LIFE: Final = 3600
"""How long a token is valid, in seconds."""
HASH_BYTES: Final = 16
SECRET_BYTES: Final = 16
_EXPIRY_BYTES: Final = 4
_ID_BYTES: Final = _EXPIRY_BYTES + 8
_CHECK_BYTES: Final = 1
"""The length of the checksum, which distinguishes a damaged token from an expired one."""
_FORM: Final = "kv1"
_EARLIER_BYTES: Final = HASH_BYTES + SECRET_BYTES + _CHECK_BYTES
"""The length of the tokens that Kvorum made before they had an id."""
NO_AUTHORITY: Final = bytes(HASH_BYTES)
"""Replaces the hash in a cluster without TLS."""
NEW_TOKEN: Final = (
    "To get a new token, run this on a machine in the cluster: kvorumctl member token"
)


class Token(NamedTuple):
    address: str
    """``host:port`` for clients."""
    authority: bytes
    id: bytes
    """When the token expires, in seconds since 1970, and random bytes."""
    secret: bytes

    def __str__(self) -> str:
        body = self.authority + self.id + self.secret
        text = base64.urlsafe_b64encode(body + _check(self.address, body)).decode()
        return f"{_FORM}.{self.address}.{text}"

    def __repr__(self) -> str:
        """Omit the secret, because this text may end up in a log."""
        return f"<Token for {self.address}>"

    @property
    def has_tls(self) -> bool:
        return self.authority != NO_AUTHORITY

    @property
    def url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{self.address}"

    @property
    def user(self) -> str:
        """Also the name of the user's role, and the last part of the key that it can write."""
        return f"{TOKEN_USERS}{self.id.hex()}"

    @property
    def password(self) -> str:
        return hmac.digest(self.secret, b"password", "sha256").hex()


def new_token(address: str, authority: bytes, shared: str) -> Token:
    """Make a token. ``shared`` is a secret of the cluster's machines."""
    expiry = int(time.time()) + LIFE
    made = expiry.to_bytes(_EXPIRY_BYTES, "big") + secrets.token_bytes(_ID_BYTES - _EXPIRY_BYTES)
    return Token(address, authority, made, secret_of(made, shared))


def secret_of(token_id: bytes, shared: str) -> bytes:
    """Return the secret of the token with this id."""
    return hmac.digest(shared.encode(), b"join token " + token_id, "sha256")[:SECRET_BYTES]


def is_tokens_user(name: str) -> bool:
    """Whether a user or role belongs to a token, perhaps to one of an earlier version."""
    return name.startswith(TOKEN_USERS)


def valid_id(user: str) -> bytes | None:
    """Return the id of the token with this user. None if the token has expired, or if it is of an
    earlier version."""
    try:
        found = bytes.fromhex(user.removeprefix(TOKEN_USERS))
    except ValueError:
        return None
    is_valid = len(found) == _ID_BYTES and f"{TOKEN_USERS}{found.hex()}" == user
    return found if is_valid and not has_expired(found) else None


def has_expired(token_id: bytes) -> bool:
    return time.time() > int.from_bytes(token_id[:_EXPIRY_BYTES], "big")


def parse_token(text: str) -> Token:
    """Return the token with this text. Raises Trouble."""
    form, _, rest = text.strip().partition(".")
    address, _, encoded = rest.rpartition(".")
    if form != _FORM or not address:
        raise Trouble(
            f'This is not a join token. Join tokens start with "{_FORM}." and an address.'
            f" {NEW_TOKEN}"
        )
    try:
        data = base64.b64decode(encoded, altchars=b"-_", validate=True)
    except ValueError:
        data = b""
    body = data[:-_CHECK_BYTES]
    if data != body + _check(address, body):
        body = b""
    if len(data) == _EARLIER_BYTES and body:
        raise Trouble(
            "This join token was made by an earlier version of Kvorum, which did not protect the"
            " secrets that it sent to new members. On the machine that made the token, upgrade"
            " Kvorum and restart the member. Then get a new token there: kvorumctl member token"
        )
    if len(body) != HASH_BYTES + _ID_BYTES + SECRET_BYTES:
        raise Trouble(
            "The join token is damaged: some characters are missing or wrong. Copy the whole token"
            " again."
        )
    authority, rest_of_it = body[:HASH_BYTES], body[HASH_BYTES:]
    return Token(address, authority, rest_of_it[:_ID_BYTES], rest_of_it[_ID_BYTES:])


def _check(address: str, body: bytes) -> bytes:
    return hashlib.sha256(address.encode() + body).digest()[:_CHECK_BYTES]
