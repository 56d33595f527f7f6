"""Each program runs against each kind of server, which has no keys when it starts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import pytest

from kvorum import Client
from tests.harness.member import MemberProcess
from tests.harness.programs import ExampleProcess
from tests.harness.stores import shared_server_factory, shared_server_kvorum  # noqa: F401 - fixtures

ExampleRunner = Callable[..., ExampleProcess]


@pytest.fixture
def store(shared_server_kvorum: MemberProcess) -> MemberProcess:  # noqa: F811
    """One kind of server. What the programs ask for is tried on each kind by the tests of the
    client and its recipes."""
    return shared_server_kvorum


@pytest.fixture
def db(store: MemberProcess) -> Iterator[Client]:
    with Client(store.endpoint, timeout=30) as client:  # the machine may be busy
        client.delete(start="", end=None)
        yield client


@pytest.fixture
def run_example(store: MemberProcess, db: Client) -> Iterator[ExampleRunner]:
    """Start a program of ``examples/``; it ends with the test."""
    with ExitStack() as stack:
        start = partial(ExampleProcess, endpoint=store.endpoint)
        yield lambda *arguments, **env: stack.enter_context(start(*arguments, **env))
