"""Fixtures that run the blocking and async recipes against Kvorum, etcd 3.5 and etcd 3.7."""

from __future__ import annotations

from collections.abc import Iterator
from uuid import uuid4

import pytest

from harness.member_process import MemberProcess
from harness.server_fixtures import (  # noqa: F401 - fixtures
    shared_server_etcd35,
    shared_server_etcd37,
    shared_server_factory,
    shared_server_kvorum,
    store,
)
from kvorum import Client


@pytest.fixture
def db(store: MemberProcess) -> Iterator[Client]:  # noqa: F811
    # Use a long timeout in case the machine is busy.
    with Client(store.endpoint, timeout=30) as client:
        yield client


@pytest.fixture
def name() -> str:
    """A unique name for the test's lock, barrier or queue."""
    return f"test/{uuid4()}"
