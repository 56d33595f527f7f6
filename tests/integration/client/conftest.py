"""Fixtures that run the client tests against Kvorum and each etcd version."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.server_fixtures import (  # noqa: F401 - fixtures
    shared_server_etcd35,
    shared_server_etcd37,
    shared_server_factory,
    shared_server_kvorum,
    store,
)
from kvorum import Client
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import LEASE_REVOKE


@pytest.fixture
def server(store: MemberProcess) -> MemberProcess:  # noqa: F811
    return store


@pytest.fixture
def db(server: MemberProcess) -> Iterator[Client]:
    """A client with its own key namespace."""
    with Client(server.endpoint) as client:
        yield client.namespace(f"{uuid4()}/")


@pytest.fixture
def revoke_lease(db: Client) -> Callable[[int], None]:
    """A function that revokes a lease without notifying its owner."""

    def send_revoke(lease_id: int) -> None:
        db._transport.run(db._view.call(LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id)))

    return send_revoke


@pytest.fixture(scope="module")
def cluster_url(
    module_members: MemberFactory, kvorum: Path, tmp_path_factory: pytest.TempPathFactory
) -> str:
    """A URL with two endpoints: first a closed port, and then a working TLS server."""
    ca, port = CertificateAuthority(tmp_path_factory.mktemp("tls")), free_port()
    pair = ca.issue("server")
    member: MemberProcess = module_members(kvorum).add_tls_listener(
        f"https://127.0.0.1:{port}", pair, ca.ca_file
    )
    member.start()
    query = f"cacert={ca.ca_file}&cert={pair.cert}&key={pair.key}"
    return f"etcds://127.0.0.1:{free_port()},127.0.0.1:{port}/?{query}"
