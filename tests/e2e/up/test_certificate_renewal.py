"""Test that certificates are renewed long before they expire, and that a running member reloads
them."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from harness.polling import wait_for
from harness.simulated_hosts import SimulatedHostFactory
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._hosting.provisioning.ca import (
    MEMBER_CERT_VALIDITY,
    CertificateAuthority,
    create_ca,
    get_renewal_time,
    issue_member_certificate,
)
from kvorum._hosting.provisioning.maintenance import run_maintenance
from kvorum._hosting.provisioning.member_certificate import load_member_config


def test_renewal_is_due_long_before_expiry() -> None:
    pem = issue_member_certificate(create_ca(), "n1", ["127.0.0.1", "kv.example", "::1"])
    renew_at = get_renewal_time(pem)
    assert renew_at - datetime.now(UTC) < MEMBER_CERT_VALIDITY * 0.7
    certificate = x509.load_pem_x509_certificate(pem.encode())
    assert certificate.not_valid_after_utc - renew_at > timedelta(days=100)


def test_running_member_serves_renewed_certificate(machines: SimulatedHostFactory) -> None:
    first = machines("n1")
    first.up()
    member_dir = first.member_dir
    config = load_member_config(member_dir.config_file)
    before = fetch_server_certificate(first.address)
    pem = read_text_or_empty(member_dir.cert_file)
    run_maintenance(member_dir, config, datetime.now(UTC))
    assert read_text_or_empty(member_dir.cert_file) == pem
    run_maintenance(member_dir, config, get_renewal_time(pem) + timedelta(seconds=1))
    wait_for(lambda: fetch_server_certificate(first.address) != before, "the renewed certificate")
    assert first.run_ctl("put", "a", "b") == "OK\n"


def test_start_with_config_file_renews_expired_certificate(
    machines: SimulatedHostFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Like `kvorum up`, `kvorum --config-file` renews a certificate that expired while the member
    was stopped."""
    first = machines("n1")
    first.up()
    first.stop()
    member_dir = first.member_dir
    monkeypatch.setattr(
        "kvorum._hosting.provisioning.ca.MEMBER_CERT_VALIDITY", timedelta(seconds=0)
    )
    ca = CertificateAuthority(
        read_text_or_empty(member_dir.ca_cert_file), read_text_or_empty(member_dir.ca_key_file)
    )
    write_private_file(member_dir.cert_file, issue_member_certificate(ca, "n1", ["127.0.0.1"]))
    first.spawn_kvorum("--config-file", member_dir.config_file)
    first.run_ctl("endpoint", "health", "--wait=1m")
    assert first.run_ctl("put", "a", "b") == "OK\n"
    assert get_renewal_time(read_text_or_empty(member_dir.cert_file)) > datetime.now(UTC)


def fetch_server_certificate(address: str) -> str:
    """Return the certificate that the server at `address` presents."""
    host, _, port = address.partition(":")
    return ssl.get_server_certificate((host, int(port)))
