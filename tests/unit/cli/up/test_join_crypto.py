"""Tests that a machine needs the join token to send a join request, and that only the sender can
decrypt the response."""

from __future__ import annotations

import base64

import pytest

from kvorum._hosting.provisioning.join_crypto import (
    decrypt_join_response,
    encrypt_join_response,
    generate_private_key,
    make_join_request,
    parse_join_request,
)

SECRET = b"of the token"
PRIVATE_KEY = generate_private_key()
REQUEST = make_join_request(PRIVATE_KEY, "n2 at 10.0.0.2:2379")


def test_request_and_response_round_trip() -> None:
    received = parse_join_request(REQUEST.encode_signed(SECRET).encode(), SECRET)
    assert received == REQUEST
    assert decrypt_join_response(
        encrypt_join_response(["payload"], received, SECRET).encode(), PRIVATE_KEY, SECRET
    ) == ["payload"]


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\xff",
        b"[" * 4096,
        REQUEST.encode_signed(b"another secret").encode(),
        REQUEST._replace(machine="n3").encode_signed(SECRET).encode().replace(b"n3", b"n2"),
        (REQUEST.encode_signed(SECRET) + "x" * 5000).encode(),
        REQUEST.encode_signed(SECRET).upper().encode(),
    ],
)
def test_forged_or_malformed_requests_are_rejected(value: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_join_request(value, SECRET)


def test_all_zero_public_key_is_rejected() -> None:
    """With an all-zero public key, the shared secret would be zero regardless of the private key
    (RFC 7748, section 6.1)."""
    with pytest.raises(ValueError, match=r"."):
        encrypt_join_response("payload", REQUEST._replace(public_key=bytes(32)), SECRET)


def test_response_cannot_be_decrypted_with_wrong_key_or_secret() -> None:
    sealed = encrypt_join_response("payload", REQUEST, SECRET).encode()
    with pytest.raises(ValueError, match="not encrypted for this machine"):
        decrypt_join_response(sealed, generate_private_key(), SECRET)
    with pytest.raises(ValueError, match="not encrypted for this machine"):
        decrypt_join_response(sealed, PRIVATE_KEY, b"another secret")


def test_tampered_response_is_rejected() -> None:
    data = base64.b64decode(encrypt_join_response("payload", REQUEST, SECRET))
    for offset in range(len(data)):
        tampered = data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]
        with pytest.raises(ValueError, match=r"."):
            decrypt_join_response(base64.b64encode(tampered), PRIVATE_KEY, SECRET)
    for value in (b"", b"!", base64.b64encode(data[:40])):
        with pytest.raises(ValueError, match=r"."):
            decrypt_join_response(value, PRIVATE_KEY, SECRET)
