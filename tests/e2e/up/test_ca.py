"""Strict TLS clients accept certificates from the cluster CA, even if an earlier version created
it."""

from __future__ import annotations

import socket
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from kvorum.cli.up.ca import (
    CertificateAuthority,
    add_missing_key_identifiers,
    compute_ca_hash,
    create_ca,
    issue_member_certificate,
)
from kvorum.cli.up.join_token import parse_join_token
from kvorum.cli.up.member_dir import read_text_or_empty, write_private_file
from kvorum.net.tls.config import TlsConfig
from kvorum.net.tls.self_signed import (
    PEM,
    build_key_usage,
    encode_private_key,
    ensure_self_signed_certificate,
)
from kvorum.net.tls_credentials import TlsCredentials
from tests.harness.simulated_hosts import SimulatedHostFactory
from tests.harness.tls_handshake import do_tls_handshake


def make_legacy_ca() -> CertificateAuthority:
    """Create a CA without key identifiers, as earlier versions did."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Kvorum cluster")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=99))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(build_key_usage("key_cert_sign", "crl_sign"), critical=True)
        .sign(key, hashes.SHA256())
    )
    return CertificateAuthority(
        certificate.public_bytes(PEM).decode(), encode_private_key(key).decode()
    )


def strict_client_context(ca_pem: str) -> ssl.SSLContext:
    """Return a context with strict verification, the default since Python 3.13."""
    context = ssl.create_default_context(cadata=ca_pem)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def lenient_client_context(ca_pem: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ca_pem)
    return context


def make_server_context(directory: Path, pem: str) -> ssl.SSLContext:
    path = directory / "pair.pem"
    path.write_text(pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


def test_strict_clients_accept_member_certificate(tmp_path: Path) -> None:
    ca = create_ca()
    assert add_missing_key_identifiers(ca) is ca
    server = make_server_context(tmp_path, issue_member_certificate(ca, "n1", ["localhost"]))
    do_tls_handshake(strict_client_context(ca.certificate), server)


def test_strict_clients_accept_self_signed_certificate(tmp_path: Path) -> None:
    paths = (str(tmp_path / "cert.pem"), str(tmp_path / "key.pem"))
    ensure_self_signed_certificate(paths, ["localhost"], 1)
    server = make_server_context(tmp_path, "".join(map(read_text_or_empty, paths)))
    do_tls_handshake(strict_client_context(read_text_or_empty(paths[0])), server)


def test_reissued_legacy_ca_is_backward_compatible(tmp_path: Path) -> None:
    old = make_legacy_ca()
    new = add_missing_key_identifiers(old)
    assert add_missing_key_identifiers(new) is new
    assert (
        add_missing_key_identifiers(CertificateAuthority(old.certificate, new.key)).key == new.key
    )  # after an interruption
    with pytest.raises(ssl.SSLError, match="Missing Subject Key Identifier"):
        do_tls_handshake(
            strict_client_context(old.certificate),
            make_server_context(tmp_path, issue_member_certificate(new, "n1", ["localhost"])),
        )
    do_tls_handshake(
        strict_client_context(new.certificate),
        make_server_context(tmp_path, issue_member_certificate(new, "n1", ["localhost"])),
    )
    # Kvorum needs no extra trust store entry: the old certificate in the chain belongs to the same
    # CA.
    ca_path = tmp_path / "ca.pem"
    ca_path.write_text(new.certificate)
    credentials = TlsCredentials(TlsConfig(ca_file=str(ca_path)))
    do_tls_handshake(
        credentials.context,
        make_server_context(tmp_path, issue_member_certificate(new, "n1", ["localhost"])),
    )
    assert credentials.context.cert_store_stats()["x509"] == 1
    # Clients that still trust the old certificate keep working, as do members that have not
    # restarted yet.
    do_tls_handshake(
        lenient_client_context(old.certificate),
        make_server_context(tmp_path, issue_member_certificate(new, "n1", ["localhost"])),
    )
    do_tls_handshake(
        lenient_client_context(new.certificate),
        make_server_context(tmp_path, issue_member_certificate(old, "n1", ["localhost"])),
    )


def test_cluster_with_legacy_ca_is_upgraded_on_restart(machines: SimulatedHostFactory) -> None:
    """After the first member restarts, strict clients can connect. Tokens keep the old CA's hash,
    so both old and new tokens work."""
    first, second = machines("n1"), machines("n2")
    first.up()
    first.stop()
    old = make_legacy_ca()
    write_private_file(first.member_dir.ca_cert_file, old.certificate)
    write_private_file(first.member_dir.ca_key_file, old.key)
    first.spawn_kvorum_up()
    first.wait_for_line("is ready")
    token = first.run_ctl("member", "token").strip()
    assert parse_join_token(token).ca_hash == compute_ca_hash(old.certificate)
    host, _, port = first.address.partition(":")
    context = strict_client_context(read_text_or_empty(first.member_dir.ca_cert_file))
    with socket.create_connection((host, int(port))) as sock:
        context.wrap_socket(sock, server_hostname=host).close()
    second.up("--join", token)
    assert read_text_or_empty(second.member_dir.ca_cert_file) == read_text_or_empty(
        first.member_dir.ca_cert_file
    )
    second.stop()
    second.spawn_kvorum_up("--join", token)  # a supervisor would repeat the original command
    second.wait_for_line("is ready")
