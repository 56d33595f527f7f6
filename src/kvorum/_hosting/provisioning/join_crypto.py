"""Protects the request of a joining machine and the response to it, which are stored in keys of the
cluster.

Keys keep their history, and users with broad roles can read and write all of them. So the response
is encrypted for a key pair that the new machine creates for this purpose and then deletes, and both
sides prove that they know the token's secret. Nobody can decrypt the response later, not even with
the token.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from typing import Any, Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

_KEY_BYTES: Final = 32
"""The length of public and private keys (RFC 7748)."""
_MAX_REQUEST_BYTES: Final = 4096
"""The maximum length of a request, in bytes. Anyone who can write all keys can store longer
values."""
_MAX_MACHINE_CHARS: Final = 300
"""The maximum length of a machine's description. A host name has at most 253 characters."""
_NONCE: Final = bytes(12)
"""The nonce. It can always be the same because each encryption uses a new key."""


class JoinRequest(NamedTuple):
    """The request that a new machine writes to the key of its token."""

    public_key: bytes
    machine: str
    """The machine's name and address, in human-readable form."""

    @property
    def response_key_suffix(self) -> str:
        """The last component of the key that holds the response."""
        return hashlib.sha256(self.public_key).hexdigest()[:32]

    def encode_signed(self, secret: bytes) -> str:
        """Return the request's text, with a proof that its author knows the token's secret."""
        return f"{self._compute_hmac(secret)} {self.public_key.hex()} {self.machine}"

    def _compute_hmac(self, secret: bytes) -> str:
        return hmac.digest(
            secret, b"request " + self.public_key + self.machine.encode(), "sha256"
        ).hex()


def generate_private_key() -> str:
    return X25519PrivateKey.generate().private_bytes_raw().hex()


def make_join_request(private_key: str, machine: str) -> JoinRequest:
    return JoinRequest(
        _load_private_key(private_key).public_key().public_bytes_raw(), machine[:_MAX_MACHINE_CHARS]
    )


def parse_join_request(value: bytes, secret: bytes) -> JoinRequest:
    """Return the request in a key. Raises ValueError unless its author knows the token's secret."""
    if len(value) > _MAX_REQUEST_BYTES:
        raise ValueError("the request is too long")
    signature, _, rest = value.decode().partition(" ")
    public_key, _, machine = rest.partition(" ")
    request = JoinRequest(bytes.fromhex(public_key), machine)
    if not hmac.compare_digest(request._compute_hmac(secret).encode(), signature.encode()):
        raise ValueError("the sender does not have the token")
    return request


def encrypt_join_response(content: Any, request: JoinRequest, secret: bytes) -> str:
    """Encrypt a JSON value for the machine that made the request. Raises ValueError if its public
    key is unsafe."""
    ephemeral_key = X25519PrivateKey.generate()
    shared_key = ephemeral_key.exchange(X25519PublicKey.from_public_bytes(request.public_key))
    public_key = ephemeral_key.public_key().public_bytes_raw()
    cipher = _derive_cipher(shared_key, secret, request.public_key + public_key)
    ciphertext = cipher.encrypt(_NONCE, json.dumps(content).encode(), None)
    return base64.b64encode(public_key + ciphertext).decode()


def decrypt_join_response(value: bytes, private_key: str, secret: bytes) -> Any:
    """Decrypt a value. Raises ValueError unless it was encrypted for this key by somebody who knows
    the token's secret."""
    data = base64.b64decode(value, validate=True)
    public_key, ciphertext = data[:_KEY_BYTES], data[_KEY_BYTES:]
    key = _load_private_key(private_key)
    shared_key = key.exchange(X25519PublicKey.from_public_bytes(public_key))
    cipher = _derive_cipher(shared_key, secret, key.public_key().public_bytes_raw() + public_key)
    try:
        return json.loads(cipher.decrypt(_NONCE, ciphertext, None))
    except InvalidTag:
        raise ValueError("the response was not encrypted for this machine") from None


def _load_private_key(text: str) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(bytes.fromhex(text))


def _derive_cipher(shared_key: bytes, secret: bytes, public_keys: bytes) -> AESGCM:
    """Both public keys are part of the derivation, as in HPKE (RFC 9180, section 4.1)."""
    info = b"kvorum join answer" + public_keys
    return AESGCM(HKDF(SHA256(), _KEY_BYTES, salt=secret, info=info).derive(shared_key))
