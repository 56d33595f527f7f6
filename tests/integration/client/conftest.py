"""Fixtures that run the client tests against Kvorum and each etcd version."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from uuid import uuid4

import pytest

from kvorum import Client
from kvorum.client.rpc_methods import LEASE_REVOKE
from kvorum.pb import etcdserverpb as pb
from tests.harness.member_process import MemberProcess
from tests.harness.server_fixtures import (  # noqa: F401 - fixtures
    shared_server_etcd35,
    shared_server_etcd37,
    shared_server_factory,
    shared_server_kvorum,
    store,
)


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
