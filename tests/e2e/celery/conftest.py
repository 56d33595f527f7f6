from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.server_fixtures import (  # noqa: F401
    shared_server_etcd35,
    shared_server_etcd37,
    shared_server_factory,
    shared_server_kvorum,
    store,
)
from kvorum import embed
from tests.e2e.celery.workers import Site, SiteFactory
from tests.e2e.local.stores import Machine


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    machine.kill_all()


@pytest.fixture
def make_site(machine: Machine) -> Iterator[SiteFactory]:
    with ExitStack() as stack:

        def make(target: object = None, **settings: object) -> Site:
            target = target or stack.enter_context(embed.local(machine.data_dir))
            return stack.enter_context(closing(Site(machine, target, **settings)))

        yield make
