"""Derives the cluster's CA and password from the secret that all copies share.

Anyone who can connect receives a certificate, and can use it to test guesses of the secret. So the
derivation is slow, and `kvorum.embed.join` rejects short secrets. The salt is constant because the
copies share nothing else before their first connection.
"""

from __future__ import annotations

import hashlib
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from kvorum.commands.up.authority import make_authority
from kvorum.commands.up.certificates import authority_of
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home, write

_SALT: Final = b"kvorum embed.join 1"
_COST: Final = 1 << 15
"""scrypt's N (RFC 7914): each guess takes 32 MiB and about 0.1 s. Never change this or the salt,
because copies of different releases must derive the same keys."""
_KEY_BYTES: Final = 31
"""Every number of this size is below the order of P-256, so it is a valid private key."""
_PASSWORD_BYTES: Final = 16


def install(home: Home, secret: str, *, is_bound: bool) -> str:
    """Write the CA's files, and return the password of the machines' user. Raises Trouble if the
    directory ``is_bound`` to a cluster that has another secret.

    Each copy signs its own certificate for the CA. They are interchangeable because they have the
    same name and key.
    """
    derived = hashlib.scrypt(
        bytes.fromhex(secret),
        salt=_SALT,
        n=_COST,
        r=8,
        p=1,
        maxmem=2 * 1024 * _COST,
        dklen=_KEY_BYTES + _PASSWORD_BYTES,
    )
    key = ec.derive_private_key(int.from_bytes(derived[:_KEY_BYTES]) + 1, ec.SECP256R1())
    authority, present = make_authority(key), authority_of(home)
    if present.key != authority.key or not present.certificate:
        if is_bound and present.key not in ("", authority.key):
            raise Trouble(
                f"{home.folder} belongs to a cluster with a different secret: pass the secret that"
                " the cluster was created with"
            )
        write(home.authority, authority.certificate)
        write(home.authority_key, authority.key)
    return derived[_KEY_BYTES:].hex()
