"""Test that strict TLS clients accept certificates issued by the cluster CA."""

from __future__ import annotations

import ssl
from pathlib import Path

from harness.tls_handshake import do_tls_handshake
from kvorum._common.private_files import read_text_or_empty
from kvorum._hosting.provisioning.ca import (
    create_ca,
    issue_member_certificate,
)
from kvorum._wire.net.tls.self_signed import (
    ensure_self_signed_certificate,
)


def strict_client_context(ca_pem: str) -> ssl.SSLContext:
    """Return a context with strict verification, the default since Python 3.13."""
    context = ssl.create_default_context(cadata=ca_pem)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def make_server_context(directory: Path, pem: str) -> ssl.SSLContext:
    path = directory / "pair.pem"
    path.write_text(pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


def test_strict_clients_accept_member_certificate(tmp_path: Path) -> None:
    ca = create_ca()
    server = make_server_context(tmp_path, issue_member_certificate(ca, "n1", ["localhost"]))
    do_tls_handshake(strict_client_context(ca.certificate), server)


def test_strict_clients_accept_self_signed_certificate(tmp_path: Path) -> None:
    paths = (str(tmp_path / "cert.pem"), str(tmp_path / "key.pem"))
    ensure_self_signed_certificate(paths, ["localhost"], 1)
    server = make_server_context(tmp_path, "".join(map(read_text_or_empty, paths)))
    do_tls_handshake(strict_client_context(read_text_or_empty(paths[0])), server)
