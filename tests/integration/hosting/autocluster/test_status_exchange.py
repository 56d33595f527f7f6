"""Tests that nodes reuse their connections without ever seeing an outdated status."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

import pytest

from harness.certificates import CertificateAuthority
from harness.slow_dns import patch_resolver
from kvorum._hosting.autocluster import status_exchange
from kvorum._hosting.autocluster.bootstrap_protocol import NodeStatusMessage, PersistentNodeState
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials

pytestmark = pytest.mark.realtime


class EchoNode(ThreadingTCPServer):
    """Responds with the caller's own status."""

    def __init__(self, ca: CertificateAuthority) -> None:
        super().__init__(("127.0.0.1", 0), BaseRequestHandler)
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(*ca.issue("node")[:2])
        credentials = TlsCredentials(TlsConfig(ca_file=str(ca.ca_file)))
        self.client = status_exchange.StatusClient(credentials)
        self.connections = 0
        self.freeze = threading.Lock()

    def finish_request(self, request, client_address) -> None:
        self.connections += 1
        with suppress(OSError), self.context.wrap_socket(request, server_side=True) as connection:
            while line := connection.recv():
                with self.freeze:
                    connection.sendall(line)
                if b"then close" in line:
                    return

    def echo(self, name: str, host: str = "127.0.0.1") -> str:
        address = f"{host}:{self.server_address[1] - 2}"
        own = NodeStatusMessage(address, PersistentNodeState(name))
        status = self.client.exchange(address, own)
        return status if isinstance(status, str) else status.state.name


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EchoNode]:
    monkeypatch.setattr(status_exchange, "_STEP_TIMEOUT_SECONDS", 60)
    with EchoNode(CertificateAuthority(tmp_path / "tls")) as node:
        threading.Thread(target=node.serve_forever, args=(0.01,)).start()
        yield node
        node.client.close_unused(0)
        node.shutdown()


def test_connection_is_reused_until_the_node_closes_it(node: EchoNode) -> None:
    for name in ("a", "b", "then close", "c", "d"):
        assert node.echo(name) == name
    assert node.connections == 2


def test_late_response_is_not_taken_for_the_next_one(node: EchoNode) -> None:
    node.echo("first")
    ((connection, _),) = node.client._idle.values()
    connection.settimeout(0.05)
    with node.freeze:
        assert node.echo("late").startswith("is not responding")
    assert node.echo("next") == "next"


def test_lookup_is_only_limited_for_node_that_is_down(
    node: EchoNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with patch_resolver() as resolver:
        resolver.respond("node.test", None)
        assert node.echo("a", "node.test").startswith("is not responding")
        resolver.stall("node.test")
        with monkeypatch.context() as patch:
            patch.setattr(status_exchange, "_STEP_TIMEOUT_SECONDS", 0.01)
            assert "DNS lookup" in node.echo("b", "node.test")
            threading.Timer(0.2, resolver.respond, ["slow.test"]).start()
            assert "DNS lookup" not in node.echo("c", "slow.test")
        resolver.respond("node.test")
        assert node.echo("d", "node.test") == "d"


@pytest.mark.parametrize("field", NodeStatusMessage._fields)
def test_status_with_a_missing_field_is_refused(field: str) -> None:
    status = NodeStatusMessage("a:1", PersistentNodeState("a"))
    data = json.loads(status_exchange._encode_status(status)) | {"of_a_later_release": 1}
    assert status_exchange._parse_status(json.dumps(data).encode()).state == status.state
    del data[field]
    with pytest.raises(ValueError, match=field):
        status_exchange._parse_status(json.dumps(data).encode())
