"""Fixtures for each kind of server that the client supports. The tests in a module share the
servers.

The fixtures are not session-scoped, because each worker would then start a separate set of servers
for every conftest.py that imports them. Up to 60 idle servers would keep running until the end of
the test run.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.server_binaries import EtcdBinaries

# The heartbeat interval and election timeout are a compromise. With lower values, each idle server
# would use 2% of a CPU. With higher values, the minimum lease TTL would exceed the TTLs that the
# tests request.
_SERVER_FLAGS = ["--heartbeat-interval=50", "--election-timeout=500", "--unsafe-no-fsync"]


@pytest.fixture(scope="module")
def shared_server_factory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberFactory]:
    directory = tmp_path_factory.mktemp("stores")
    factory = MemberFactory(directory)
    yield factory
    factory.close()


@pytest.fixture(scope="module")
def shared_server_kvorum(shared_server_factory: MemberFactory, kvorum: Path) -> MemberProcess:
    return shared_server_factory(kvorum, flags=_SERVER_FLAGS).start()


@pytest.fixture(scope="module")
def shared_server_etcd35(
    shared_server_factory: MemberFactory, etcd35: EtcdBinaries
) -> MemberProcess:
    return shared_server_factory(etcd35.etcd, flags=_SERVER_FLAGS).start()


@pytest.fixture(scope="module")
def shared_server_etcd37(
    shared_server_factory: MemberFactory, etcd37_binary: Path
) -> MemberProcess:
    return shared_server_factory(etcd37_binary, flags=_SERVER_FLAGS).start()


_ETCD_PARAMS = [pytest.param(name, marks=pytest.mark.etcd) for name in ("etcd35", "etcd37")]


@pytest.fixture(params=["kvorum", *_ETCD_PARAMS])
def store(request: pytest.FixtureRequest) -> MemberProcess:
    """Run the test against Kvorum, etcd 3.5 and etcd 3.7."""
    member: MemberProcess = request.getfixturevalue(f"shared_server_{request.param}")
    return member
