"""Tests for PEM formatting variations found in real files.

Every file that Go accepts must load. For any other file, the error must name the file and the
problem.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.certificates import CertificateAuthority
from kvorum._wire.net.tls.config import TlsConfig, TlsConfigError
from kvorum._wire.net.tls_credentials import TlsCredentials

BEGIN_MARKER = b"-----BEGIN CERTIFICATE-----"
END_MARKER = b"-----END CERTIFICATE-----"


def indent_all_lines(text: bytes) -> bytes:
    return re.sub(b"(?m)^(?=.)", b"  ", text)


def indent_body_lines(text: bytes) -> bytes:
    return re.sub(b"(?m)^(?=[^-])", b"\t ", text)


def insert_after_begin_marker(text: bytes) -> Callable[[bytes, bytes], bytes]:
    return lambda cert, key: cert.replace(BEGIN_MARKER, BEGIN_MARKER + text) + key


def make_certificate_block(body: bytes) -> bytes:
    return BEGIN_MARKER + b"\n" + body + b"\n" + END_MARKER + b"\n"


VALID_VARIANTS: dict[str, Callable[[bytes, bytes], bytes]] = {
    "as openssl writes it": lambda cert, key: cert + key,
    "the key first": lambda cert, key: key + cert,
    "CRLF line endings": lambda cert, key: (cert + key).replace(b"\n", b"\r\n"),
    "a byte order mark": lambda cert, key: b"\xef\xbb\xbf" + cert + key,
    "a blank line at the beginning": insert_after_begin_marker(b"\n"),
    "blank lines inside": lambda cert, key: re.sub(b"(?m)^(?=[^-])", b"\n", cert + key),
    "a blank line at the end": lambda cert, key: cert.replace(END_MARKER, b"\n" + END_MARKER) + key,
    "an indented body": lambda cert, key: indent_body_lines(cert) + indent_body_lines(key),
    "trailing whitespace": lambda cert, key: (cert + key).replace(b"\n", b" \t\n"),
    "surrounding text": lambda cert, key: b"subject=CN = x\n\n" + cert + b"Key:\n" + key + b"bye",
    "headers": insert_after_begin_marker(b"\nComment: mine\n"),
    "one long line": lambda cert, key: (
        make_certificate_block(b"".join(cert.split(b"\n")[1:-2])) + key
    ),
    "no final newline": lambda cert, key: cert + key.rstrip(),
    "other block types": lambda cert, key: (
        b"-----BEGIN DH PARAMETERS-----\nAAAA\n-----END DH PARAMETERS-----\n" + cert + key
    ),
    "a truncated block first": lambda cert, key: cert[:200] + b"\n" + cert + key,
    "invalid base64 first": lambda cert, key: make_certificate_block(b"!") + cert + key,
    "invalid base64 after the certificate": lambda cert, key: (
        cert + make_certificate_block(b"!") + key
    ),
    "a duplicate certificate": lambda cert, key: cert + cert + key,
}

INVALID_VARIANTS: dict[str, tuple[Callable[[bytes, bytes], bytes], str]] = {
    "an indented certificate": (
        lambda cert, key: indent_all_lines(cert) + key,
        "find certificate PEM data .*: line 1: .* without indentation",
    ),
    "an indented key": (
        lambda cert, key: cert + indent_all_lines(key),
        "find key PEM data .*: line [0-9]+: .* without indentation",
    ),
    "all on one line": (
        lambda cert, key: cert.replace(b"\n", b"") + b"\n" + key,
        "line 1: the -----END ...----- line is missing",
    ),
    "no line breaks, but \\n": (
        lambda cert, key: cert.replace(b"\n", b"\\n") + b"\n" + key,
        "line 1: -----BEGIN ...----- must be on a separate line",
    ),
    "cut off": (
        lambda cert, key: cert + key[:99],
        "incomplete PEM data: line [0-9]+: the -----END",
    ),
    "text after the END marker": (
        lambda cert, key: cert.replace(END_MARKER, END_MARKER + b" x") + key,
        "line 1: the block that starts here is damaged",
    ),
    "no certificate": (lambda _, key: key, "it contains only PRIVATE KEY"),
    "no key": (
        lambda cert, _: cert,
        "find key PEM data in key input: it contains only CERTIFICATE",
    ),
    "a malformed second certificate": (
        lambda cert, key: cert + make_certificate_block(b"AAAA") + key,
        "x509: malformed certificate: number 2 in this file",
    ),
    "a malformed key": (
        lambda cert, _: (
            cert + make_certificate_block(b"AAAA").replace(b"CERTIFICATE", b"PRIVATE KEY")
        ),
        "tls: failed to parse private key",
    ),
    "binary": (lambda cert, key: b"\x30\x82", "failed to find any PEM data"),
    "UTF-16": (lambda cert, key: (cert + key).decode().encode("utf-16"), "UTF-16"),
}


@pytest.fixture(scope="module")
def cert_and_key(tmp_path_factory: pytest.TempPathFactory) -> tuple[bytes, bytes]:
    cert, key, _ = CertificateAuthority(tmp_path_factory.mktemp("pem")).issue("server")
    return Path(cert).read_bytes(), Path(key).read_bytes()


@pytest.mark.parametrize("variant", VALID_VARIANTS)
def test_variants_accepted_by_go_are_loaded(
    tmp_path: Path, cert_and_key: tuple[bytes, bytes], variant: str
) -> None:
    """The same file serves as the certificate, the key and the trusted CA."""
    path = tmp_path / "all.pem"
    path.write_bytes(VALID_VARIANTS[variant](*cert_and_key))
    credentials = TlsCredentials(TlsConfig(str(path), str(path), str(path)))
    assert credentials.context.cert_store_stats()["x509"] == 1


@pytest.mark.parametrize("variant", INVALID_VARIANTS)
def test_invalid_variants_raise_descriptive_errors(
    tmp_path: Path, cert_and_key: tuple[bytes, bytes], variant: str
) -> None:
    build_pem, error = INVALID_VARIANTS[variant]
    path = tmp_path / "all.pem"
    path.write_bytes(build_pem(*cert_and_key))
    with pytest.raises(TlsConfigError, match=f"{path}: .*{error}"):
        TlsCredentials(TlsConfig(str(path), str(path), verify_peer=False))
