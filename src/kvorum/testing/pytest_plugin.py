"""The pytest fixtures, which pytest finds automatically once the package is installed.

pytest imports this module in every run, even if no test uses a fixture. So it must not import any
part of the server: that happens in the process from which members are forked.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvorum import testing
from kvorum.server_install_check import require_server_installed


@pytest.fixture(scope="session")
def kvorum_factory() -> Iterator[testing.Factory]:
    """Creates members and clusters with your own settings, or for fixtures of another scope."""
    try:
        require_server_installed("This fixture")
    except ImportError as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    with testing.Factory() as factory:
        yield factory


@pytest.fixture
def kvorum(kvorum_factory: testing.Factory) -> Iterator[testing.Member]:
    """A server with an empty store, for this test only. Clients connect to its ``endpoint``."""
    with kvorum_factory.member() as member:
        yield member


@pytest.fixture
def kvorum_cluster(kvorum_factory: testing.Factory) -> Iterator[testing.Cluster]:
    """A cluster of three members with an empty store, for this test only. You can kill, pause or
    isolate its members."""
    with kvorum_factory.cluster() as cluster:
        yield cluster
