"""Sign the objects in an archive, and verify signatures.

Without signatures, anyone with write access to an archive could decide what a restore returns. Only
names are signed, because the name of an object describes it and contains a digest of its content.
So a listing shows which objects are authentic before any of them is read.
"""

from __future__ import annotations

import hashlib
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from functools import lru_cache
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from kvorum._common.text_files import read_text
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.object_names import SIGNATURE_LENGTH, SIGNER_LENGTH

NO_KEY: Final = ""
"""Among trusted keys, this stands for the objects without a signature."""
ANY_KEY: Final = "*"
"""Among trusted keys, this stands for all signatures, which are then not verified."""
_DOMAIN_PREFIX: Final = b"kvorum backup "
"""Prefix of every signed text, so that signatures made for other purposes are not valid here."""
_DIGEST_BYTES: Final = 24
"""Bytes of the SHA-256 to use in names, because some file systems allow only 255 characters."""
_PUBLIC_KEY_PATTERN: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
_AGE_KEY_LABEL: Final = "Decrypts the backups: "
"""Starts a line after the PEM block of a key file, which other readers ignore."""


def is_public_key(text: str) -> bool:
    """Whether a string has the form of a public key."""
    return _PUBLIC_KEY_PATTERN.fullmatch(text) is not None


class SigningKey:
    """An Ed25519 key pair. ``public_key`` is the public key in hexadecimal, and ``path`` the file
    that it was read from, if any.

    A key from the secret of ``embed.join`` comes with ``age_key``, an age private key. If what it
    signs is encrypted, then for that key, so that the secret is enough for a restore.
    """

    def __init__(self, key: Ed25519PrivateKey, path: str = "", *, age_key: str = "") -> None:
        self.age_key = age_key
        self._key = key
        self.path = path
        self.public_key = key.public_key().public_bytes_raw().hex()

    @classmethod
    def load(cls, path: Path) -> SigningKey:
        """Read a private key file, as written by ``openssl genpkey -algorithm ed25519``. Raises
        BackupError."""
        try:
            pem, _, age_key = read_text(path).partition(_AGE_KEY_LABEL)
            key = load_pem_private_key(pem.encode(), None)
        except OSError as error:
            raise BackupError(f"cannot read {path}: {error.strerror}") from None
        except (TypeError, ValueError, UnsupportedAlgorithm):
            raise BackupError(
                f"{path} does not contain an unencrypted private key in PEM format"
            ) from None
        if not isinstance(key, Ed25519PrivateKey):
            raise BackupError(
                f"{path} does not contain an Ed25519 key. Create one: openssl genpkey -algorithm"
                " ed25519 -out FILE"
            )
        return cls(key, str(path), age_key=age_key.strip())

    @classmethod
    def from_secret(cls, secret: str) -> SigningKey:
        """Derive a key from a secret that is too long to guess."""
        seed = hashlib.sha256(_DOMAIN_PREFIX + secret.encode()).digest()
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    def encode(self) -> bytes:
        """Return the content of a file for `load`."""
        pem = self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return pem + f"{_AGE_KEY_LABEL}{self.age_key}\n".encode() if self.age_key else pem

    def sign_name(self, name: str) -> str:
        """Add a signature to a name, which must already have a digest."""
        stem, dot, extension = name.partition(".")
        stem += f"-{self.public_key[:SIGNER_LENGTH]}"
        signature = self._key.sign(_DOMAIN_PREFIX + f"{stem}{dot}{extension}".encode())
        return f"{stem}-{_encode_base64url(signature)}{dot}{extension}"


def encode_digest(hasher: hashlib._Hash) -> str:
    """Return a SHA-256 in the form that is used in names."""
    return _encode_base64url(hasher.digest()[:_DIGEST_BYTES])


def is_signed_by(name: str, key: str) -> bool:
    """Whether this name was signed with this key."""
    stem, dot, extension = name.partition(".")
    return _verify_signature(
        f"{stem[: -SIGNATURE_LENGTH - 1]}{dot}{extension}", stem[-SIGNATURE_LENGTH:], key
    )


def _verify_signature(text: str, signature: str, key: str) -> bool:
    data = urlsafe_b64decode(f"{signature}==")
    # The last base64 character has unused bits. If they could vary, an attacker could give other
    # content a second valid name for the same object.
    if _encode_base64url(data) != signature:
        return False
    try:
        _parse_public_key(key).verify(data, _DOMAIN_PREFIX + text.encode())
    except (InvalidSignature, ValueError):
        return False
    return True


@lru_cache(maxsize=16)
def _parse_public_key(key: str) -> Ed25519PublicKey:
    return Ed25519PublicKey.from_public_bytes(bytes.fromhex(key))


def _encode_base64url(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")
