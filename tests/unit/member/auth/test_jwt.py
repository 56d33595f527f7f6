"""JSON web tokens: etcd's options and claims, and every known way to forge one."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from typing import Any

import jwt as reference
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from kvorum.common.types import Principal
from kvorum.member.auth.jwt import METHODS, BadOptions, JwtKeys, JwtOptions, JwtTokens, VerifyOnly

NOW = 1_800_000_000.0
SECRET = b"-----BEGIN RSA PRIVATE KEY----- any bytes will do, as in etcd"


def pem(key: Any) -> tuple[bytes, bytes]:
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return private, public


RSA, OTHER_RSA = (pem(rsa.generate_private_key(65537, 2048)) for _ in range(2))
EC = {
    size: pem(ec.generate_private_key(curve))
    for size, curve in {"256": ec.SECP256R1(), "384": ec.SECP384R1(), "512": ec.SECP521R1()}.items()
}
ED = pem(ed25519.Ed25519PrivateKey.generate())


def key_for(method: str) -> tuple[bytes, bytes]:
    if method.startswith("HS"):
        return SECRET, b""
    if method.startswith("ES"):
        return EC[method[2:]]
    return ED if method == "EdDSA" else RSA


def tokens_of(method: str, *, verify_only: bool = False) -> JwtTokens:
    private, public = key_for(method)
    private = b"" if verify_only else private
    return JwtTokens(JwtKeys.load(method, public=public, private=private), ttl=300)


@pytest.mark.parametrize("method", sorted(METHODS))
def test_what_was_signed_is_recognized(method: str) -> None:
    tokens = tokens_of(method)
    token = tokens.sign("ann", 7, NOW)
    assert tokens.find(token, 99, NOW) == Principal("ann", 7)
    assert tokens.find(token, 99, NOW + 299) == Principal("ann", 7)
    assert tokens.find(token, 99, NOW + 300) is None
    head, claims, _ = token.split(".")
    assert decoded(head) == f'{{"alg":"{method}","typ":"JWT"}}'
    assert decoded(claims) == '{"exp":1800000300,"revision":7,"username":"ann"}'
    if not method.startswith("HS"):
        assert tokens_of(method, verify_only=True).find(token, 1, NOW) == Principal("ann", 7)
        with pytest.raises(VerifyOnly):
            tokens_of(method, verify_only=True).sign("ann", 7, NOW)


def decoded(segment: str) -> str:
    return base64.urlsafe_b64decode(segment + "=" * (-len(segment) % 4)).decode()


CLAIMS = {"username": "root", "revision": 7, "exp": NOW + 300}


@pytest.mark.slow
def test_claims() -> None:
    tokens = tokens_of("RS256")

    def find(changes: dict[str, Any]) -> Principal | None:
        claims = {name: value for name, value in (CLAIMS | changes).items() if value is not None}
        return tokens.find(reference.encode(claims, RSA[0], "RS256"), 1, NOW)

    root = Principal("root", 7)
    good: list[dict[str, Any]] = [
        {"exp": None},  # valid for ever, as in etcd
        {"iat": NOW + 9},
        {"nbf": NOW},
        {"revision": 7.0},
        {"other": [1]},
    ]
    for changes in good:
        assert find(changes) == root, changes
    bad: list[dict[str, Any]] = [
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
    for changes in bad:
        assert find(changes) is None, changes


def test_forged_tokens() -> None:
    tokens = tokens_of("RS256")
    good = reference.encode(CLAIMS, RSA[0], "RS256")
    head, claims, signature = good.split(".")
    other_claims = reference.encode(CLAIMS | {"username": "eve"}, RSA[0], "RS256").split(".")[1]
    unsigned = f"{encoded({'alg': 'none', 'typ': 'JWT'})}.{claims}"
    confused = f"{encoded({'alg': 'HS256', 'typ': 'JWT'})}.{claims}"
    mac = hmac.new(RSA[1], confused.encode(), hashlib.sha256).digest()
    forged = [
        f"{unsigned}.",
        f"{unsigned}.{signature}",
        f"{confused}.{base64.urlsafe_b64encode(mac).decode().rstrip('=')}",  # the public key as key
        reference.encode(CLAIMS, OTHER_RSA[0], "RS256"),
        reference.encode(CLAIMS, RSA[0], "RS512"),
        reference.encode(CLAIMS, RSA[0], "PS256"),
        f"{head}.{other_claims}.{signature}",
        f"{head}.{claims}.",
        f"{head}.{claims}.{signature[:-4]}",
        f"{head}.{claims}",
        f"{good}.{signature}",
        f"{good}=",
        f"{head}.{claims}.{signature}\u00e9",
        "..",
        "",
        "[]." * 2,
        f"{encoded([])}.{claims}.{signature}",
        f"{base64.urlsafe_b64encode(b'[' * 100_000).decode()}.{claims}.{signature}",
    ]
    for token in forged:
        assert tokens.find(token, 1, NOW) is None, token[:80]
    assert tokens.find(good, 1, NOW) == Principal("root", 7)


def encoded(value: Any) -> str:
    return base64.urlsafe_b64encode(json.dumps(value).encode()).decode().rstrip("=")


def test_other_keys_end_the_tokens_of_the_former_ones() -> None:
    tokens = tokens_of("RS256")
    token = tokens.sign("ann", 7, NOW)
    assert tokens.find(token, 1, NOW) is not None
    tokens.use(JwtKeys.load("RS256", public=b"", private=OTHER_RSA[0]))
    assert tokens.find(token, 1, NOW) is None


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("jwt", 'unknown sign-method ""'),
        ("jwt,sign-method=none", 'unknown sign-method "none"'),
        ("jwt,sign-method", "expected name=value"),
        ("jwt,sign-method=HS256=", "expected name=value"),
        ("jwt,sign-method=HS256,sign-method=HS256", "specified twice"),
        ("jwt,sign-method=HS256,ttl=soon", "ttl"),
    ],
)
def test_options_that_are_no_good(options: str, why: str) -> None:
    with pytest.raises(BadOptions, match=why):
        JwtOptions.parse(options)


def test_keys_that_are_no_good() -> None:
    encrypted = ed25519.Ed25519PrivateKey.generate().private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")
    )
    cases: list[tuple[str, bytes, bytes, str]] = [
        ("HS256", b"", b"", "requires priv-key"),
        ("RS256", b"", b"", "requires priv-key, or pub-key"),
        ("RS256", RSA[1], OTHER_RSA[0], "does not match"),
        ("RS256", b"junk", b"", "pub-key"),
        ("RS256", b"", b"junk", "priv-key"),
        ("EdDSA", b"", encrypted, "priv-key"),
        ("RS256", EC["256"][1], b"", "cannot be used with RS256"),
        ("ES256", EC["384"][1], b"", "cannot be used with ES256"),
        ("EdDSA", b"", RSA[0], "cannot be used with EdDSA"),
    ]
    for method, public, private, why in cases:
        with pytest.raises(BadOptions, match=why):
            JwtKeys.load(method, public=public, private=private)
