"""The client's calls are tried on each kind of server."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from uuid import uuid4

import pytest

from kvorum import Client
from kvorum.client.methods import REVOKE
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.member import Member
from tests.harness.stores import (  # noqa: F401 - fixtures
    store,
    store_factory,
    store_of_etcd35,
    store_of_etcd37,
    store_of_ours,
)


@pytest.fixture
def server(store: Member) -> Member:  # noqa: F811
    return store


@pytest.fixture
def db(server: Member) -> Iterator[Client]:
    """A client that has keys of its own."""
    with Client(server.endpoint) as client:
        yield client.namespace(f"{uuid4()}/")


@pytest.fixture
def revoke(db: Client) -> Callable[[int], None]:
    """Ends a lease behind its holder's back."""

    def end(lease: int) -> None:
        db._transport.run(db._view.ask(REVOKE, pb.LeaseRevokeRequest(ID=lease)))

    return end
