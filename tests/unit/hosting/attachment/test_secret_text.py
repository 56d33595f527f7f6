"""Tests that a secret's text gives the secret of a clean file, or an error that names the cause."""

from __future__ import annotations

import base64
import random
from codecs import BOM_UTF8

import pytest

from harness.random_seeds import parametrize_seeds
from kvorum._hosting.attachment.secret_text import (
    encode_secret,
    list_possible_secrets,
    read_secret_lines,
)

SECRET, OTHER = b"Zq8mW1xKp0LrT7vYc3NbH5sD", b"u4GfJ9eAo2XiR6wQk1MyB8tE"
COMMENT = b"# This file is managed by a robot. Do not edit."
EXACT = b"kvorum-exact:"


def read_lines(data: bytes) -> list[bytes]:
    lines = read_secret_lines(data, "file", is_file=True)
    return [bytes.fromhex(encode_secret("secret", line)) for line in lines]


def read_argument(data: bytes) -> bytes:
    return bytes.fromhex(encode_secret("secret", data))


def read_for_backups(data: bytes) -> list[bytes]:
    return list(map(bytes.fromhex, list_possible_secrets(data, "file").secrets))


@pytest.mark.parametrize("secret", [SECRET, b"#" + SECRET, b"--" + SECRET, b"a b " + SECRET])
@pytest.mark.parametrize("form", [b"%s", b"%s\r\n", b"\n %s \n\n", EXACT + b"%s\n"])
def test_all_readers_agree(secret: bytes, form: bytes) -> None:
    assert read_lines(form % secret) == read_for_backups(form % secret) == [secret]
    assert read_argument(form % secret) == secret


@pytest.mark.parametrize(
    ("data", "line_error", "argument_error"),
    [
        (COMMENT, "is public", "is public"),
        (b"%s\r\n%s" % (COMMENT, SECRET), "is public", "contains a comment"),
        (BOM_UTF8 + b"%s\n%s" % (COMMENT, SECRET), "is public", "BOM"),
        (b"# G\xe9r\xe9 par un robot, ne pas modifier\n" + SECRET, "is public", "a comment"),
        (b"; managed by a robot, do not edit\n" + SECRET, "is public", "contains a comment"),
        (b"#%s\n%s" % (OTHER, SECRET), "is public", "contains a comment"),
        (SECRET + b" # production", "contains a comment", "contains a comment"),
        (BOM_UTF8 + SECRET, "BOM", "BOM"),
        (SECRET.decode().encode("utf-16"), "UTF-16", "UTF-16"),
        (SECRET.decode().encode("utf-16-be"), "UTF-16", "UTF-16"),
    ],
)
def test_doubtful_text_is_refused_unless_it_is_marked(
    data: bytes, line_error: str, argument_error: str
) -> None:
    with pytest.raises(ValueError, match=line_error) as raised:
        read_lines(data)
    assert SECRET.decode() not in str(raised.value)
    with pytest.raises(ValueError, match=argument_error):
        read_argument(data)
    assert read_lines(EXACT + data) == data.splitlines()
    assert read_argument(EXACT + data) == data
    assert {data, data.splitlines()[0]} <= set(read_for_backups(EXACT + data))


def test_public_lines_are_never_secrets() -> None:
    pem = b"-----BEGIN PRIVATE KEY-----\n%s\n-----END PRIVATE KEY-----" % SECRET
    for data in (pem, b"%s\n%s" % (SECRET, COMMENT)):
        with pytest.raises(ValueError, match="public"):
            read_lines(data)
        assert read_for_backups(data) == [SECRET, data]
        assert "is skipped" in list_possible_secrets(data, "file").warnings[0]
    assert read_argument(pem) == pem


def test_backups_of_every_cluster_stay_readable() -> None:
    both = b"%s\n%s" % (SECRET, OTHER)
    assert read_for_backups(both) == [*read_lines(both), read_argument(both)]
    assert read_for_backups(BOM_UTF8 + SECRET) == [SECRET, BOM_UTF8 + SECRET]
    assert read_for_backups(COMMENT) == [COMMENT]
    assert "anyone" in list_possible_secrets(COMMENT, "file").warnings[0]
    with pytest.raises(ValueError, match="UTF-16"):
        read_for_backups(SECRET.decode().encode("utf-16"))


@parametrize_seeds(5)
def test_generated_secrets_are_unchanged(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(300):
        data = rng.randbytes(64)
        for secret in (data, base64.encodebytes(data), base64.b85encode(data)):
            assert read_argument(secret) == secret.strip()
            assert secret.strip() in read_for_backups(secret)
