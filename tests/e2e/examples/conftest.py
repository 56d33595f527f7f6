"""Each program runs against each kind of server, which has no keys when it starts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import pytest

from kvorum import Client
from tests.harness.member import Member
from tests.harness.programs import Program
from tests.harness.stores import store_factory, store_of_ours  # noqa: F401 - fixtures

Run = Callable[..., Program]


@pytest.fixture
def store(store_of_ours: Member) -> Member:  # noqa: F811
    """One kind of server. What the programs ask for is tried on each kind by the tests of the
    client and its recipes."""
    return store_of_ours


@pytest.fixture
def db(store: Member) -> Iterator[Client]:
    with Client(store.endpoint, timeout=30) as client:  # the machine may be busy
        client.delete(start="", end=None)
        yield client


@pytest.fixture
def run(store: Member, db: Client) -> Iterator[Run]:
    """Start a program of ``examples/``; it ends with the test."""
    with ExitStack() as stack:
        start = partial(Program, endpoint=store.endpoint)
        yield lambda *arguments, **env: stack.enter_context(start(*arguments, **env))
