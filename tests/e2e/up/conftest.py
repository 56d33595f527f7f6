"""Fixtures for the machines that run `kvorum up`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.simulated_hosts import SimulatedHostFactory


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[SimulatedHostFactory]:
    factory = SimulatedHostFactory(tmp_path)
    yield factory
    factory.close()


@pytest.fixture(scope="module")
def shared_machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimulatedHostFactory]:
    """Machines that are shared by all tests in a module."""
    factory = SimulatedHostFactory(tmp_path_factory.mktemp("up"))
    yield factory
    factory.close()
