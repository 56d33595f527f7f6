"""Tests that JSON Web Tokens support etcd's options and claims, and that forged tokens are
rejected."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from typing import Any

import jwt as pyjwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from kvorum._common.types import Principal
from kvorum._member.auth.jwt import (
    SIGN_METHODS,
    JwtKeys,
    JwtOptions,
    JwtOptionsError,
    JwtTokenProvider,
    VerifyOnlyKeyError,
)

NOW = 1_800_000_000.0
HMAC_SECRET = b"-----BEGIN RSA PRIVATE KEY----- any bytes will do, as in etcd"


def to_pem_pair(key: Any) -> tuple[bytes, bytes]:
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return private, public


RSA_KEYS, OTHER_RSA_KEYS = (to_pem_pair(rsa.generate_private_key(65537, 2048)) for _ in range(2))
EC_KEYS = {
    size: to_pem_pair(ec.generate_private_key(curve))
    for size, curve in {"256": ec.SECP256R1(), "384": ec.SECP384R1(), "512": ec.SECP521R1()}.items()
}
ED25519_KEYS = to_pem_pair(ed25519.Ed25519PrivateKey.generate())


def get_key_pair(method: str) -> tuple[bytes, bytes]:
    if method.startswith("HS"):
        return HMAC_SECRET, b""
    if method.startswith("ES"):
        return EC_KEYS[method[2:]]
    return ED25519_KEYS if method == "EdDSA" else RSA_KEYS


def make_token_provider(method: str, *, verify_only: bool = False) -> JwtTokenProvider:
    private, public = get_key_pair(method)
    private = b"" if verify_only else private
    return JwtTokenProvider(JwtKeys.load(method, public=public, private=private), ttl=300)


@pytest.mark.parametrize("method", sorted(SIGN_METHODS))
def test_signed_token_is_valid_until_expiry(method: str) -> None:
    tokens = make_token_provider(method)
    token = tokens.sign("ann", 7, NOW)
    assert tokens.find_principal(token, 99, NOW) == Principal("ann", 7)
    assert tokens.find_principal(token, 99, NOW + 299) == Principal("ann", 7)
    assert tokens.find_principal(token, 99, NOW + 300) is None
    header, claims, _ = token.split(".")
    assert decode_segment(header) == f'{{"alg":"{method}","typ":"JWT"}}'
    assert decode_segment(claims) == '{"exp":1800000300,"revision":7,"username":"ann"}'
    if not method.startswith("HS"):
        assert make_token_provider(method, verify_only=True).find_principal(
            token, 1, NOW
        ) == Principal("ann", 7)
        with pytest.raises(VerifyOnlyKeyError):
            make_token_provider(method, verify_only=True).sign("ann", 7, NOW)


def decode_segment(segment: str) -> str:
    return base64.urlsafe_b64decode(segment + "=" * (-len(segment) % 4)).decode()


CLAIMS = {"username": "root", "revision": 7, "exp": NOW + 300}


@pytest.mark.slow
def test_claims_are_validated() -> None:
    tokens = make_token_provider("RS256")

    def verify_claims(overrides: dict[str, Any]) -> Principal | None:
        claims = {name: value for name, value in (CLAIMS | overrides).items() if value is not None}
        return tokens.find_principal(pyjwt.encode(claims, RSA_KEYS[0], "RS256"), 1, NOW)

    root = Principal("root", 7)
    valid: list[dict[str, Any]] = [
        {"exp": None},  # never expires, as in etcd
        {"iat": NOW + 9},
        {"nbf": NOW},
        {"revision": 7.0},
        {"other": [1]},
    ]
    for overrides in valid:
        assert verify_claims(overrides) == root, overrides
    invalid: list[dict[str, Any]] = [
        {"exp": NOW},
        {"exp": "never"},
        {"exp": True},
        {"nbf": NOW + 1},
        {"username": None},
        {"username": 5},
        {"revision": None},
        {"revision": "7"},
        {"revision": -1},
        {"revision": 2**64},
        {"revision": True},
    ]
    for overrides in invalid:
        assert verify_claims(overrides) is None, overrides


def test_forged_tokens_are_rejected() -> None:
    tokens = make_token_provider("RS256")
    valid = pyjwt.encode(CLAIMS, RSA_KEYS[0], "RS256")
    header, claims, signature = valid.split(".")
    other_claims = pyjwt.encode(CLAIMS | {"username": "eve"}, RSA_KEYS[0], "RS256").split(".")[1]
    unsigned = f"{encode_segment({'alg': 'none', 'typ': 'JWT'})}.{claims}"
    confused = f"{encode_segment({'alg': 'HS256', 'typ': 'JWT'})}.{claims}"
    mac = hmac.new(RSA_KEYS[1], confused.encode(), hashlib.sha256).digest()
    forged = [
        f"{unsigned}.",
        f"{unsigned}.{signature}",
        # This token is signed with HMAC, using the public key as the secret.
        f"{confused}.{base64.urlsafe_b64encode(mac).decode().rstrip('=')}",
        pyjwt.encode(CLAIMS, OTHER_RSA_KEYS[0], "RS256"),
        pyjwt.encode(CLAIMS, RSA_KEYS[0], "RS512"),
        pyjwt.encode(CLAIMS, RSA_KEYS[0], "PS256"),
        f"{header}.{other_claims}.{signature}",
        f"{header}.{claims}.",
        f"{header}.{claims}.{signature[:-4]}",
        f"{header}.{claims}",
        f"{valid}.{signature}",
        f"{valid}=",
        f"{header}.{claims}.{signature}\u00e9",
        "..",
        "",
        "[]." * 2,
        f"{encode_segment([])}.{claims}.{signature}",
        f"{base64.urlsafe_b64encode(b'[' * 100_000).decode()}.{claims}.{signature}",
    ]
    for token in forged:
        assert tokens.find_principal(token, 1, NOW) is None, token[:80]
    assert tokens.find_principal(valid, 1, NOW) == Principal("root", 7)


def encode_segment(value: Any) -> str:
    return base64.urlsafe_b64encode(json.dumps(value).encode()).decode().rstrip("=")


def test_key_rotation_invalidates_old_tokens() -> None:
    tokens = make_token_provider("RS256")
    token = tokens.sign("ann", 7, NOW)
    assert tokens.find_principal(token, 1, NOW) is not None
    tokens.set_keys(JwtKeys.load("RS256", public=b"", private=OTHER_RSA_KEYS[0]))
    assert tokens.find_principal(token, 1, NOW) is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("jwt", 'unknown sign-method ""'),
        ("jwt,sign-method=none", 'unknown sign-method "none"'),
        ("jwt,sign-method", "expected name=value"),
        ("jwt,sign-method=HS256=", "expected name=value"),
        ("jwt,sign-method=HS256,sign-method=HS256", "specified twice"),
        ("jwt,sign-method=HS256,ttl=soon", "ttl"),
    ],
)
def test_invalid_options_are_rejected(options: str, message: str) -> None:
    with pytest.raises(JwtOptionsError, match=message):
        JwtOptions.parse(options)


def test_invalid_keys_are_rejected() -> None:
    encrypted = ed25519.Ed25519PrivateKey.generate().private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")
    )
    cases: list[tuple[str, bytes, bytes, str]] = [
        ("HS256", b"", b"", "requires priv-key"),
        ("RS256", b"", b"", "requires priv-key, or pub-key"),
        ("RS256", RSA_KEYS[1], OTHER_RSA_KEYS[0], "does not match"),
        ("RS256", b"junk", b"", "pub-key"),
        ("RS256", b"", b"junk", "priv-key"),
        ("EdDSA", b"", encrypted, "priv-key"),
        ("RS256", EC_KEYS["256"][1], b"", "cannot be used with RS256"),
        ("ES256", EC_KEYS["384"][1], b"", "cannot be used with ES256"),
        ("EdDSA", b"", RSA_KEYS[0], "cannot be used with EdDSA"),
    ]
    for method, public, private, message in cases:
        with pytest.raises(JwtOptionsError, match=message):
            JwtKeys.load(method, public=public, private=private)
