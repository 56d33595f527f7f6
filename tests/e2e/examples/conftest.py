"""Fixtures that run the scripts in ``examples/`` against an empty server."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import pytest

from harness.example_process import ExampleProcess
from harness.member_process import MemberProcess
from harness.server_fixtures import shared_server_factory, shared_server_kvorum  # noqa: F401 - fixtures
from kvorum import Client

ExampleRunner = Callable[..., ExampleProcess]


@pytest.fixture
def store(shared_server_kvorum: MemberProcess) -> MemberProcess:  # noqa: F811
    """The Kvorum server that the examples run against. Other servers are not needed here, because
    the client and recipe tests already check the same features against them."""
    return shared_server_kvorum


@pytest.fixture
def db(store: MemberProcess) -> Iterator[Client]:
    with Client(store.endpoint, timeout=30) as client:  # the machine may be busy
        client.delete(start="", end=None)
        yield client


@pytest.fixture
def run_example(store: MemberProcess, db: Client) -> Iterator[ExampleRunner]:
    """A function that starts a script from ``examples/``. The script is stopped after the test."""
    with ExitStack() as stack:
        start = partial(ExampleProcess, endpoint=store.endpoint)
        yield lambda *arguments, **env: stack.enter_context(start(*arguments, **env))
