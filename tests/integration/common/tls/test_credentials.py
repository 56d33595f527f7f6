"""Files of TLS: what is wrong with them is said, and changes are taken up while they are in use."""

from __future__ import annotations

import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.names import is_for
from kvorum.common.net.tls.rules import BadCredentials, Rules
from tests.harness.certificates import PEM, Authority, put
from tests.harness.handshakes import meet


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def ca_names(credentials: Credentials) -> list[str]:
    subjects = [entry["subject"] for entry in credentials.context.get_ca_certs()]
    return [part[0][1] for subject in subjects for part in subject if part[0][0] == "commonName"]


def openssl(*arguments: str) -> None:
    subprocess.run(["openssl", *arguments], check=True, capture_output=True)


def encrypt(path: Path) -> None:
    openssl("ec", "-in", str(path), "-out", str(path), "-aes256", "-passout", "pass:secret")


def short_pair(path: Path) -> None:
    """A key that is as long as they were in the nineties, with its certificate."""
    cert, key = str(path.with_name("server.crt")), str(path.with_name("server.key"))
    openssl(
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
    ("server.key", encrypt, "the key has a password. Remove it: openssl pkey -in"),
    (
        "server.key",
        lambda p: p.write_bytes(p.with_name("other.key").read_bytes()),
        "does not match",
    ),
    ("server.key", lambda p: p.write_bytes(p.read_bytes()[:90]), "incomplete PEM data: line 1"),
    ("server.crt", lambda p: p.write_bytes(p.read_bytes()[:200]), "incomplete PEM data: line 1"),
    ("server.crt", short_pair, "the key is too short"),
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


@pytest.mark.parametrize(("name", "spoil", "text"), BAD_FILES)
def test_files_that_cannot_be_used(
    authority: Authority, name: str, spoil: Callable[[Path], Any], text: str
) -> None:
    authority.issue("other")
    cert, key, _ = authority.issue("server")
    crl = authority.folder / "crl"
    crl.write_bytes(authority.revoke(1))
    rules = Rules(cert_file=cert, key_file=key, ca_file=authority.ca, crl_file=str(crl))
    Credentials(rules, accepting=True)
    spoil(authority.folder / name)
    with pytest.raises(BadCredentials, match=text):
        Credentials(rules, accepting=True)


def test_changes_are_taken_up_when_they_are_whole(authority: Authority) -> None:
    """A change counts from the second look on that finds it."""
    first, second = authority, Authority(authority.folder, "second")
    bundle = str(authority.folder / "bundle.pem")
    put(bundle, first.pem)
    credentials = Credentials(Rules(ca_file=bundle))
    assert not credentials.look()
    put(bundle, first.pem + second.pem[:300])
    assert not credentials.look()
    with pytest.raises(BadCredentials, match="incomplete PEM data"):
        credentials.look()
    assert not credentials.look()  # said already
    assert ca_names(credentials) == ["ca"]
    put(bundle, first.pem + second.pem)
    assert [credentials.look() for _ in range(3)] == [False, True, False]
    assert sorted(ca_names(credentials)) == ["ca", "second"]
    Path(bundle).unlink()
    assert not credentials.look()
    with pytest.raises(BadCredentials, match="no such file"):
        credentials.look()
    assert sorted(ca_names(credentials)) == ["ca", "second"]
    put(bundle, second.pem)
    assert [credentials.look() for _ in range(3)] == [False, True, False]


@pytest.mark.parametrize("encoding", ["DER", "PEM"])
def test_revocation_lists_of_both_kinds(authority: Authority, encoding: str) -> None:
    """etcd 3.7 wants DER; PEM may hold those of several authorities."""
    crl = authority.folder / "crl"
    lists = authority.revoke(5, 6)
    if encoding == "PEM":
        other = Authority(authority.folder, "other")
        lists = authority.revoke(5, encoding=PEM) + b"\n" + other.revoke(6, encoding=PEM)
    crl.write_bytes(lists)
    assert Credentials(Rules(crl_file=str(crl)))._loaded.revoked == {5, 6}


def test_certificates_of_version_1(authority: Authority) -> None:
    """Old tools make them. They have no extensions, so they do not say what they are for."""
    folder = authority.folder
    key, request, cert = (str(folder / f"old.{end}") for end in ("key", "csr", "crt"))
    openssl(
        *("req", "-new", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=old"),
        *("-keyout", key, "-out", request),
    )
    signed_by = ("-CA", authority.ca, "-CAkey", authority.own().key, "-set_serial", "1")
    openssl("x509", "-req", "-in", request, "-out", cert, *signed_by)
    pair = authority.issue("server")
    server = Credentials(Rules(pair.cert, pair.key, authority.ca), accepting=True)
    meet(Credentials(Rules(cert, key, authority.ca)), server)


def offered(rules: Rules) -> set[str]:
    context = Credentials(rules).context
    lowest = context.minimum_version
    names = {str(cipher["name"]) for cipher in context.get_ciphers()}
    return names if lowest != ssl.TLSVersion.TLSv1_3 else {n for n in names if n[:4] == "TLS_"}


def test_cipher_suites() -> None:
    always = {"TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256", "TLS_AES_128_GCM_SHA256"}
    assert always < offered(Rules())
    weak = ("RC4", "DES", "MD5", "NULL", "EXP", "-SHA ")  # finding 15 of the audit of 2020
    assert not [name for name in offered(Rules()) if any(mark in f"{name} " for mark in weak)]
    one = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
    assert offered(Rules(cipher_suites=(one,))) == {*always, "ECDHE-RSA-AES128-GCM-SHA256"}
    assert offered(Rules(cipher_suites=("TLS_AES_128_GCM_SHA256",))) == always


def names(*alternatives: tuple[str, str]) -> dict[str, Any]:
    return {"subjectAltName": alternatives}


@pytest.mark.parametrize(
    ("certificate", "host", "good"),
    [
        (names(("DNS", "a.example")), "a.example", True),
        (names(("DNS", "A.Example")), "a.eXAMPLE.", True),
        (names(("DNS", "*.example")), "a.example", True),
        (names(("DNS", "*.example")), "*.example", True),
        (names(("DNS", "*.example")), "b.a.example", False),
        (names(("DNS", "*.example")), "example", False),
        (names(("DNS", "*.example")), ".example", False),
        (names(("DNS", "a*.example")), "ab.example", False),
        (names(("DNS", "*")), "a", False),
        (names(("DNS", "a.example")), "", False),
        (names(("DNS", "1.2.3.4")), "1.2.3.4", False),
        (names(("IP Address", "1.2.3.4")), "1.2.3.4", True),
        (names(("IP Address", "1.2.3.4")), "::ffff:1.2.3.4", True),
        (names(("IP Address", "0:0:0:0:0:0:0:1")), "[::1]", True),
        (names(("IP Address", "1.2.3.4")), "a.example", False),
        ({"subject": ((("commonName", "a.example"),),)}, "a.example", False),
    ],
)
def test_whom_a_certificate_is_for(certificate: dict[str, Any], host: str, good: bool) -> None:
    assert is_for(certificate, host) is good
