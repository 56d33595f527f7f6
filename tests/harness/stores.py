"""Fixtures: one server of each kind that the client supports, shared by the tests of a module.

With session scope, each worker would keep one set per conftest.py that imports them: up to 60 idle
servers until the end of the run.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.binaries import Binaries
from tests.harness.member import Member, MemberFactory

# With shorter intervals each of them keeps a processor busy for 2 % of the time, in which it mostly
# waits. With longer ones, leases would live longer than the tests ask for.
_FLAGS = ["--heartbeat-interval=50", "--election-timeout=500", "--unsafe-no-fsync"]


@pytest.fixture(scope="module")
def store_factory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberFactory]:
    folder = tmp_path_factory.mktemp("stores")
    factory = MemberFactory(folder)
    yield factory
    factory.close()


@pytest.fixture(scope="module")
def store_of_ours(store_factory: MemberFactory, kvorum: Path) -> Member:
    return store_factory(kvorum, flags=_FLAGS).start()


@pytest.fixture(scope="module")
def store_of_etcd35(store_factory: MemberFactory, reference: Binaries) -> Member:
    return store_factory(reference.etcd, flags=_FLAGS).start()


@pytest.fixture(scope="module")
def store_of_etcd37(store_factory: MemberFactory, new_etcd: Path) -> Member:
    return store_factory(new_etcd, flags=_FLAGS).start()


_OTHERS = [pytest.param(name, marks=pytest.mark.etcd) for name in ("etcd35", "etcd37")]


@pytest.fixture(params=["ours", *_OTHERS])
def store(request: pytest.FixtureRequest) -> Member:
    """Each of the three in turn."""
    found: Member = request.getfixturevalue(f"store_of_{request.param}")
    return found
