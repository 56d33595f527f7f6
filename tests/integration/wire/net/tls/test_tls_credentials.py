"""Tests for loading, validating and reloading TLS certificates, keys and revocation lists."""

from __future__ import annotations

import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness.certificates import PEM, CertificateAuthority, write_atomically
from harness.tls_handshake import handshake_with_credentials
from kvorum._wire.net.tls.config import TlsConfig, TlsConfigError
from kvorum._wire.net.tls.san_verification import is_valid_for_host
from kvorum._wire.net.tls_credentials import TlsCredentials


@pytest.fixture
def ca(tmp_path: Path) -> CertificateAuthority:
    return CertificateAuthority(tmp_path)


def get_trusted_ca_names(credentials: TlsCredentials) -> list[str]:
    subjects = [entry["subject"] for entry in credentials.context.get_ca_certs()]
    return [part[0][1] for subject in subjects for part in subject if part[0][0] == "commonName"]


def run_openssl(*arguments: str) -> None:
    subprocess.run(["openssl", *arguments], check=True, capture_output=True)


def encrypt_key_file(path: Path) -> None:
    run_openssl("ec", "-in", str(path), "-out", str(path), "-aes256", "-passout", "pass:secret")


def write_weak_key_pair(path: Path) -> None:
    """Replace the server's key and certificate with an insecure 1024-bit RSA pair."""
    cert, key = str(path.with_name("server.crt")), str(path.with_name("server.key"))
    run_openssl(
        *("req", "-x509", "-newkey", "rsa:1024", "-nodes", "-subj", "/CN=x"),
        *("-keyout", key, "-out", cert),
    )


BAD_FILES = [
    ("server.crt", Path.unlink, "open .*server.crt: no such file or directory"),
    ("server.key", Path.unlink, "open .*server.key: no such file or directory"),
    ("ca.pem", Path.unlink, "open .*ca.pem: no such file or directory"),
    ("crl", Path.unlink, "open .*crl: no such file or directory"),
    ("server.crt", lambda p: (p.unlink(), p.mkdir()), "open .*server.crt: is a directory"),
    ("server.crt", lambda p: p.write_text(""), "failed to find any PEM data in certificate"),
    ("server.key", lambda p: p.write_text("x"), "failed to find any PEM data in key input"),
    ("server.key", encrypt_key_file, "the key has a password. Remove it: openssl pkey -in"),
    (
        "server.key",
        lambda p: p.write_bytes(p.with_name("other.key").read_bytes()),
        "does not match",
    ),
    ("server.key", lambda p: p.write_bytes(p.read_bytes()[:90]), "incomplete PEM data: line 1"),
    ("server.crt", lambda p: p.write_bytes(p.read_bytes()[:200]), "incomplete PEM data: line 1"),
    ("server.crt", write_weak_key_pair, "the key is too short"),
    ("ca.pem", lambda p: p.write_text("x"), "does not contain a certificate in PEM format"),
    (
        "ca.pem",
        lambda p: p.write_bytes(p.read_bytes() * 2 + p.read_bytes()[:200]),
        "incomplete PEM",
    ),
    ("crl", lambda p: p.write_bytes(b""), "malformed crl"),
    ("crl", lambda p: p.write_bytes(p.read_bytes()[:50]), "malformed crl"),
    (
        "crl",
        lambda p: p.write_bytes(p.with_name("ca.pem").read_bytes()),
        "does not contain a revocation list",
    ),
]


@pytest.mark.realtime
@pytest.mark.parametrize(("name", "break_file", "error"), BAD_FILES)
def test_unusable_files_raise_descriptive_errors(
    ca: CertificateAuthority, name: str, break_file: Callable[[Path], Any], error: str
) -> None:
    ca.issue("other")
    cert, key, _ = ca.issue("server")
    crl = ca.directory / "crl"
    crl.write_bytes(ca.make_crl(1))
    tls_config = TlsConfig(cert_file=cert, key_file=key, ca_file=ca.ca_file, crl_file=str(crl))
    TlsCredentials(tls_config, server_side=True)
    break_file(ca.directory / name)
    with pytest.raises(TlsConfigError, match=error):
        TlsCredentials(tls_config, server_side=True)


def test_changed_files_are_reloaded_once_complete(ca: CertificateAuthority) -> None:
    """A changed file is reloaded only after two consecutive polls have seen the same change."""
    first, second = ca, CertificateAuthority(ca.directory, "second")
    bundle = str(ca.directory / "bundle.pem")
    write_atomically(bundle, first.pem)
    credentials = TlsCredentials(TlsConfig(ca_file=bundle))
    assert not credentials.reload_if_changed()
    write_atomically(bundle, first.pem + second.pem[:300])
    assert not credentials.reload_if_changed()
    with pytest.raises(TlsConfigError, match="incomplete PEM data"):
        credentials.reload_if_changed()
    assert not credentials.reload_if_changed()  # the error is reported only once
    assert get_trusted_ca_names(credentials) == ["ca"]
    write_atomically(bundle, first.pem + second.pem)
    assert [credentials.reload_if_changed() for _ in range(3)] == [False, True, False]
    assert sorted(get_trusted_ca_names(credentials)) == ["ca", "second"]
    Path(bundle).unlink()
    assert not credentials.reload_if_changed()
    with pytest.raises(TlsConfigError, match="no such file"):
        credentials.reload_if_changed()
    assert sorted(get_trusted_ca_names(credentials)) == ["ca", "second"]
    write_atomically(bundle, second.pem)
    assert [credentials.reload_if_changed() for _ in range(3)] == [False, True, False]


@pytest.mark.parametrize("encoding", ["DER", "PEM"])
def test_der_and_pem_revocation_lists_are_loaded(ca: CertificateAuthority, encoding: str) -> None:
    """etcd 3.7 accepts only DER. Kvorum also accepts PEM, which lets one file hold the revocation
    lists of several CAs."""
    crl = ca.directory / "crl"
    crl_data = ca.make_crl(5, 6)
    if encoding == "PEM":
        other = CertificateAuthority(ca.directory, "other")
        crl_data = ca.make_crl(5, encoding=PEM) + b"\n" + other.make_crl(6, encoding=PEM)
    crl.write_bytes(crl_data)
    assert TlsCredentials(TlsConfig(crl_file=str(crl)))._loaded.revoked == {5, 6}


@pytest.mark.realtime
def test_x509_v1_certificates_are_accepted(ca: CertificateAuthority) -> None:
    """Old tools create version 1 certificates, which have no extensions and thus no key usage."""
    directory = ca.directory
    key, request, cert = (
        str(directory / f"old.{extension}") for extension in ("key", "csr", "crt")
    )
    run_openssl(
        *("req", "-new", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=old"),
        *("-keyout", key, "-out", request),
    )
    signed_by = ("-CA", ca.ca_file, "-CAkey", ca.export_ca_cert_and_key().key, "-set_serial", "1")
    run_openssl("x509", "-req", "-in", request, "-out", cert, *signed_by)
    pair = ca.issue("server")
    server = TlsCredentials(TlsConfig(pair.cert, pair.key, ca.ca_file), server_side=True)
    handshake_with_credentials(TlsCredentials(TlsConfig(cert, key, ca.ca_file)), server)


def get_enabled_ciphers(tls_config: TlsConfig) -> set[str]:
    context = TlsCredentials(tls_config).context
    min_version = context.minimum_version
    names = {str(cipher["name"]) for cipher in context.get_ciphers()}
    return names if min_version != ssl.TLSVersion.TLSv1_3 else {n for n in names if n[:4] == "TLS_"}


def test_cipher_suites_are_strong_by_default_and_configurable() -> None:
    tls13_suites = {
        "TLS_AES_256_GCM_SHA384",
        "TLS_CHACHA20_POLY1305_SHA256",
        "TLS_AES_128_GCM_SHA256",
    }
    assert tls13_suites < get_enabled_ciphers(TlsConfig())
    # These ciphers are considered weak. See finding 15 of etcd's 2020 security audit.
    weak = ("RC4", "DES", "MD5", "NULL", "EXP", "-SHA ")
    assert not [
        name
        for name in get_enabled_ciphers(TlsConfig())
        if any(marker in f"{name} " for marker in weak)
    ]
    suite = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
    assert get_enabled_ciphers(TlsConfig(cipher_suites=(suite,))) == {
        *tls13_suites,
        "ECDHE-RSA-AES128-GCM-SHA256",
    }
    assert get_enabled_ciphers(TlsConfig(cipher_suites=("TLS_AES_128_GCM_SHA256",))) == tls13_suites


def make_cert_with_sans(*sans: tuple[str, str]) -> dict[str, Any]:
    return {"subjectAltName": sans}


@pytest.mark.parametrize(
    ("certificate", "host", "expected"),
    [
        (make_cert_with_sans(("DNS", "a.example")), "a.example", True),
        (make_cert_with_sans(("DNS", "A.Example")), "a.eXAMPLE.", True),
        (make_cert_with_sans(("DNS", "*.example")), "a.example", True),
        (make_cert_with_sans(("DNS", "*.example")), "*.example", True),
        (make_cert_with_sans(("DNS", "*.example")), "b.a.example", False),
        (make_cert_with_sans(("DNS", "*.example")), "example", False),
        (make_cert_with_sans(("DNS", "*.example")), ".example", False),
        (make_cert_with_sans(("DNS", "a*.example")), "ab.example", False),
        (make_cert_with_sans(("DNS", "*")), "a", False),
        (make_cert_with_sans(("DNS", "a.example")), "", False),
        (make_cert_with_sans(("DNS", "1.2.3.4")), "1.2.3.4", False),
        (make_cert_with_sans(("IP Address", "1.2.3.4")), "1.2.3.4", True),
        (make_cert_with_sans(("IP Address", "1.2.3.4")), "::ffff:1.2.3.4", True),
        (make_cert_with_sans(("IP Address", "0:0:0:0:0:0:0:1")), "[::1]", True),
        (make_cert_with_sans(("IP Address", "1.2.3.4")), "a.example", False),
        ({"subject": ((("commonName", "a.example"),),)}, "a.example", False),
    ],
)
def test_host_is_matched_against_subject_alt_names(
    certificate: dict[str, Any], host: str, expected: bool
) -> None:
    assert is_valid_for_host(certificate, host) is expected
