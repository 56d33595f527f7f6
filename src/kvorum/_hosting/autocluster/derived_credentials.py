"""Derives the cluster's CA, password and keys for backups from the secret that all nodes share.

Anyone who can connect receives a certificate, and can use it to test guesses of the secret. So the
derivation is slow, and `kvorum.embed.join` rejects short secrets. The salt is constant because the
nodes share nothing else before their first connection.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from kvorum._common.private_files import write_private_file
from kvorum._hosting.provisioning.ca import create_ca
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import load_ca
from kvorum._hosting.provisioning.member_dir import MemberDir

if TYPE_CHECKING:
    from kvorum._operations.backup.signing import SigningKey

_SCRYPT_SALT: Final = b"kvorum embed.join 1"
_SCRYPT_COST: Final = 1 << 15
"""scrypt's N (RFC 7914): each guess takes 32 MiB and about 0.1 s. Never change this or the salt,
because nodes of different releases must derive the same keys."""
_KEY_BYTES: Final = 31
"""Every number of this size is below the order of P-256, so it is a valid private key."""
_PASSWORD_BYTES: Final = 16
_SIGNING_KEY_BYTES: Final = 32
_AGE_KEY_BYTES: Final = 32
"""These come last, because a longer result of scrypt starts with the shorter one."""


class DerivedCredentials:
    """What a secret, given in hexadecimal, stands for."""

    def __init__(self, secret: str) -> None:
        derived = hashlib.scrypt(
            bytes.fromhex(secret),
            salt=_SCRYPT_SALT,
            n=_SCRYPT_COST,
            r=8,
            p=1,
            maxmem=2 * 1024 * _SCRYPT_COST,
            dklen=_KEY_BYTES + _PASSWORD_BYTES + _SIGNING_KEY_BYTES + _AGE_KEY_BYTES,
        )
        derived, self._age_seed = derived[:-_AGE_KEY_BYTES], derived[-_AGE_KEY_BYTES:]
        self.ca_key = ec.derive_private_key(
            int.from_bytes(derived[:_KEY_BYTES]) + 1, ec.SECP256R1()
        )
        self.password = derived[_KEY_BYTES:-_SIGNING_KEY_BYTES].hex()
        """The password of the machines' user."""
        self._signing_seed = derived[-_SIGNING_KEY_BYTES:]

    @property
    def signing_key(self) -> SigningKey:
        # Most nodes never need these.
        from kvorum._operations.backup.compression_encryption import encode_private_key
        from kvorum._operations.backup.signing import SigningKey

        key = ed25519.Ed25519PrivateKey.from_private_bytes(self._signing_seed)
        return SigningKey(key, age_key=encode_private_key(self._age_seed))

    @property
    def recipient(self) -> str:
        """The public key for encrypted backups. Raises `SetupError` if a library is missing."""
        from kvorum._operations.backup.compression_encryption import list_recipients
        from kvorum._operations.backup.errors import BackupError

        try:
            return list_recipients("", [self.signing_key.age_key])[0]
        except BackupError as error:
            raise SetupError(str(error)) from None


def install_ca(
    member_dir: MemberDir, credentials: Sequence[DerivedCredentials], *, is_bound: bool
) -> None:
    """Write the CA's files, so that the first of the credentials signs, and all are trusted. Raises
    `SetupError` if the directory ``is_bound`` to a cluster that has none of these secrets.

    Each node signs its own certificate for a CA. They are interchangeable because they have the
    same name and key.
    """
    cas, existing = [create_ca(one.ca_key) for one in credentials], load_ca(member_dir)
    accepted, trusted = [one.ca_key.public_key() for one in credentials], []
    if existing.certificate:
        try:
            certificates = x509.load_pem_x509_certificates(existing.certificate.encode())
        except ValueError:
            raise SetupError(f"{member_dir.ca_cert_file} is damaged: delete it") from None
        trusted = [certificate.public_key() for certificate in certificates]
    if is_bound and trusted and not any(key in trusted for key in accepted):
        raise SetupError(
            f"{member_dir.path} belongs to a cluster with a different secret: pass that secret, or"
            " add it to fallback_secrets for one start if it has been changed"
        )
    if trusted != accepted or existing.key != cas[0].key:
        write_private_file(member_dir.ca_cert_file, "".join(ca.certificate for ca in cas))
        write_private_file(member_dir.ca_key_file, cas[0].key)
