"""Fixtures for the machines that run `kvorum up`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.up.writer_processes import WriterAppProcess, WriterFactory, kill_all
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


@pytest.fixture
def writer_factory(tmp_path: Path) -> Iterator[WriterFactory]:
    writers: list[WriterAppProcess] = []

    def make_writer(
        library: str = "kvorum", namespace: str = "", **settings: Any
    ) -> WriterAppProcess:
        writers.append(
            WriterAppProcess(tmp_path / str(len(writers)), library, namespace, **settings)
        )
        return writers[-1]

    yield make_writer
    kill_all(writers)
