"""The cluster's CA: strict clients accept what it signs, also in clusters of earlier versions."""

from __future__ import annotations

import socket
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from kvorum.commands.up.authority import Authority, completed, hash_of, issue, make_authority
from kvorum.commands.up.home import read, write
from kvorum.commands.up.tokens import parse_token
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.rules import Rules
from kvorum.common.net.tls.selfsigned import PEM, private, self_signed, usage
from tests.harness.handshakes import shake_hands
from tests.harness.machines import Machines


def old_authority() -> Authority:
    """As earlier versions made it, without key identifiers."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Kvorum cluster")])
    now = datetime.now(UTC)
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=99))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage("key_cert_sign", "crl_sign"), critical=True)
        .sign(key, hashes.SHA256())
    )
    return Authority(made.public_bytes(PEM).decode(), private(key).decode())


def strict(authority: str) -> ssl.SSLContext:
    """What every program of Python 3.13 begins with."""
    context = ssl.create_default_context(cadata=authority)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def lenient(authority: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=authority)
    return context


def serving(folder: Path, pair: str) -> ssl.SSLContext:
    path = folder / "pair.pem"
    path.write_text(pair)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


def test_strict_clients_accept_a_members_certificate(tmp_path: Path) -> None:
    authority = make_authority()
    assert completed(authority) is authority
    server = serving(tmp_path, issue(authority, "n1", ["localhost"]))
    shake_hands(strict(authority.certificate), server)


def test_strict_clients_accept_a_certificate_that_signs_itself(tmp_path: Path) -> None:
    pair = (str(tmp_path / "cert.pem"), str(tmp_path / "key.pem"))
    self_signed(pair, ["localhost"], 1)
    server = serving(tmp_path, "".join(map(read, pair)))
    shake_hands(strict(read(pair[0])), server)


def test_an_old_authority_is_reissued_without_breaking_anybody(tmp_path: Path) -> None:
    old = old_authority()
    new = completed(old)
    assert completed(new) is new
    assert completed(Authority(old.certificate, new.key)).key == new.key  # after an interruption
    with pytest.raises(ssl.SSLError, match="Missing Subject Key Identifier"):
        shake_hands(strict(old.certificate), serving(tmp_path, issue(new, "n1", ["localhost"])))
    shake_hands(strict(new.certificate), serving(tmp_path, issue(new, "n1", ["localhost"])))
    # For that, they need no help: the certificate sent along only looks like another CA's.
    trusted = tmp_path / "ca.pem"
    trusted.write_text(new.certificate)
    credentials = Credentials(Rules(ca_file=str(trusted)))
    shake_hands(credentials.context, serving(tmp_path, issue(new, "n1", ["localhost"])))
    assert credentials.context.cert_store_stats()["x509"] == 1
    # Clients that have a copy of the old one, and members that were not restarted yet.
    shake_hands(lenient(old.certificate), serving(tmp_path, issue(new, "n1", ["localhost"])))
    shake_hands(lenient(new.certificate), serving(tmp_path, issue(old, "n1", ["localhost"])))


def test_a_cluster_of_an_earlier_version(machines: Machines) -> None:
    """Its first member restarts, strict clients can connect, and machines join with tokens from
    before and after."""
    first, second = machines("n1"), machines("n2")
    first.up()
    first.stop()
    old = old_authority()
    write(first.home.authority, old.certificate)
    write(first.home.authority_key, old.key)
    first.begin()
    first.line_with("is ready")
    token = first.ctl("member", "token").strip()
    assert parse_token(token).authority == hash_of(old.certificate)
    host, _, port = first.address.partition(":")
    context = strict(read(first.home.authority))
    with socket.create_connection((host, int(port))) as plain:
        context.wrap_socket(plain, server_hostname=host).close()
    second.up("--join", token)
    assert read(second.home.authority) == read(first.home.authority)
    second.stop()
    second.begin("--join", token)  # as a supervisor that keeps the first command does
    second.line_with("is ready")
