"""Derives the cluster's CA and password from the secret that all nodes share.

Anyone who can connect receives a certificate, and can use it to test guesses of the secret. So the
derivation is slow, and `kvorum.embed.join` rejects short secrets. The salt is constant because the
nodes share nothing else before their first connection.
"""

from __future__ import annotations

import hashlib
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from kvorum.cli.up.ca import create_ca
from kvorum.cli.up.errors import SetupError
from kvorum.cli.up.member_certificate import load_ca
from kvorum.cli.up.member_dir import MemberDir, write_private_file

_SCRYPT_SALT: Final = b"kvorum embed.join 1"
_SCRYPT_COST: Final = 1 << 15
"""scrypt's N (RFC 7914): each guess takes 32 MiB and about 0.1 s. Never change this or the salt,
because nodes of different releases must derive the same keys."""
_KEY_BYTES: Final = 31
"""Every number of this size is below the order of P-256, so it is a valid private key."""
_PASSWORD_BYTES: Final = 16


def install_derived_credentials(member_dir: MemberDir, secret: str, *, is_bound: bool) -> str:
    """Write the CA's files, and return the password of the machines' user. Raises `SetupError` if
    the directory ``is_bound`` to a cluster that has another secret.

    Each node signs its own certificate for the CA. They are interchangeable because they have the
    same name and key.
    """
    derived = hashlib.scrypt(
        bytes.fromhex(secret),
        salt=_SCRYPT_SALT,
        n=_SCRYPT_COST,
        r=8,
        p=1,
        maxmem=2 * 1024 * _SCRYPT_COST,
        dklen=_KEY_BYTES + _PASSWORD_BYTES,
    )
    key = ec.derive_private_key(int.from_bytes(derived[:_KEY_BYTES]) + 1, ec.SECP256R1())
    ca, existing = create_ca(key), load_ca(member_dir)
    if existing.key != ca.key or not existing.certificate:
        if is_bound and existing.key not in ("", ca.key):
            raise SetupError(
                f"{member_dir.path} belongs to a cluster with a different secret: pass the secret"
                " that the cluster was created with"
            )
        write_private_file(member_dir.ca_cert_file, ca.certificate)
        write_private_file(member_dir.ca_key_file, ca.key)
    return derived[_KEY_BYTES:].hex()
