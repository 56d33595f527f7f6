"""Certificates are renewed long before they end, and the member takes them up while it runs."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from kvorum.commands.up.attending import look_after
from kvorum.commands.up.authority import MEMBER_LIFE, Authority, issue, make_authority, renewal
from kvorum.commands.up.certificates import config_of
from kvorum.commands.up.home import read, write
from tests.harness.machines import Machines
from tests.harness.wait import wait_for


def test_when() -> None:
    made = issue(make_authority(), "n1", ["127.0.0.1", "kv.example", "::1"])
    due = renewal(made)
    assert due - datetime.now(UTC) < MEMBER_LIFE * 0.7
    certificate = x509.load_pem_x509_certificate(made.encode())
    assert certificate.not_valid_after_utc - due > timedelta(days=100)


def test_while_a_member_runs(machines: Machines) -> None:
    first = machines("n1")
    first.up()
    home = first.home
    config = config_of(home.config)
    before = shown(first.address)
    made = read(home.certificate)
    look_after(home, config, datetime.now(UTC))
    assert read(home.certificate) == made
    look_after(home, config, renewal(made) + timedelta(seconds=1))
    wait_for(lambda: shown(first.address) != before, "another certificate")
    assert first.ctl("put", "a", "b") == "OK\n"


def test_at_a_start_by_the_settings_alone(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`kvorum --config-file` does for a member what `kvorum up` does. This one was off for so long
    that its certificate has ended."""
    first = machines("n1")
    first.up()
    first.stop()
    home = first.home
    monkeypatch.setattr("kvorum.commands.up.authority.MEMBER_LIFE", timedelta(seconds=0))
    authority = Authority(read(home.authority), read(home.authority_key))
    write(home.certificate, issue(authority, "n1", ["127.0.0.1"]))
    first.start("--config-file", home.config)
    first.ctl("endpoint", "health", "--wait=1m")
    assert first.ctl("put", "a", "b") == "OK\n"
    assert renewal(read(home.certificate)) > datetime.now(UTC)


def shown(address: str) -> str:
    """The certificate of a server."""
    host, _, port = address.partition(":")
    return ssl.get_server_certificate((host, int(port)))
