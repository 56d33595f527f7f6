"""The first connection of ``kvorum up --join``, while DNS is out of date."""

from __future__ import annotations

import socket

import pytest

from harness.free_ports import free_port
from harness.slow_dns import patch_resolver
from kvorum._cli.up import join
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.join_token import NO_CA_HASH, generate_join_token

pytestmark = pytest.mark.realtime


def test_host_name_is_looked_up_again() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, patch_resolver() as resolver:
        token = generate_join_token(f"n1.test:{server.getsockname()[1]}", NO_CA_HASH, "secret")
        resolver.respond("n1.test", None)
        join.verify_server_identity(token, print_line=lambda _: resolver.respond("n1.test"))
        assert resolver.queries == ["n1.test"] * 2


def test_retries_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join, "RETRY_TIMEOUT_SECONDS", 0.1)
    token = generate_join_token(f"localhost:{free_port()}", NO_CA_HASH, "secret")
    with pytest.raises(SetupError, match="Cannot connect to localhost"):
        join.verify_server_identity(token, print)


def test_ip_address_is_not_retried() -> None:
    token = generate_join_token(f"127.0.0.1:{free_port()}", NO_CA_HASH, "secret")
    with pytest.raises(SetupError, match="connection refused"):
        join.verify_server_identity(token, print_line=pytest.fail)
