"""Only a machine with the token can ask to join, and only that machine can read the answer."""

from __future__ import annotations

import base64

import pytest

from kvorum.commands.up.sealing import make_request, new_private_key, read_request, seal, unseal

SECRET = b"of the token"
OWN = new_private_key()
REQUEST = make_request(OWN, "n2 at 10.0.0.2:2379")


def test_there_and_back() -> None:
    heard = read_request(REQUEST.text(SECRET).encode(), SECRET)
    assert heard == REQUEST
    assert unseal(seal(["papers"], heard, SECRET).encode(), OWN, SECRET) == ["papers"]


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\xff",
        b"[" * 4096,
        REQUEST.text(b"another secret").encode(),
        REQUEST._replace(who="n3").text(SECRET).encode().replace(b"n3", b"n2"),
        (REQUEST.text(SECRET) + "x" * 5000).encode(),
        REQUEST.text(SECRET).upper().encode(),
    ],
)
def test_false_requests(value: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        read_request(value, SECRET)


def test_a_key_with_which_nothing_stays_secret() -> None:
    """Whatever the other side draws, the shared secret would be zero (RFC 7748, section 6.1)."""
    with pytest.raises(ValueError, match=r"."):
        seal("papers", REQUEST._replace(public_key=bytes(32)), SECRET)


def test_answers_that_are_not_for_this_machine() -> None:
    sealed = seal("papers", REQUEST, SECRET).encode()
    with pytest.raises(ValueError, match="not encrypted for this machine"):
        unseal(sealed, new_private_key(), SECRET)
    with pytest.raises(ValueError, match="not encrypted for this machine"):
        unseal(sealed, OWN, b"another secret")


def test_answers_that_were_changed() -> None:
    data = base64.b64decode(seal("papers", REQUEST, SECRET))
    for at in range(len(data)):
        changed = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
        with pytest.raises(ValueError, match=r"."):
            unseal(base64.b64encode(changed), OWN, SECRET)
    for value in (b"", b"!", base64.b64encode(data[:40])):
        with pytest.raises(ValueError, match=r"."):
            unseal(value, OWN, SECRET)
