"""Fixtures for the machines that run `kvorum up`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from harness.named_machines import Lan
from harness.network_namespaces import get_netns_skip_reason
from harness.prerequisites import require_prerequisite
from harness.s3_server import ProxiedS3Bucket
from harness.simulated_hosts import SimulatedHostFactory
from tests.e2e.up.writer_processes import WriterAppProcess, WriterFactory, kill_all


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
def lan(tmp_path: Path) -> Iterator[Lan]:
    require_prerequisite(not get_netns_skip_reason(), get_netns_skip_reason())
    with ExitStack() as cleanup:
        yield Lan(tmp_path, cleanup)


@pytest.fixture
def lan_bucket_url(lan: Lan, s3_bucket: ProxiedS3Bucket, monkeypatch: pytest.MonkeyPatch) -> str:
    """An S3 bucket that the machines of ``lan`` can reach."""
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{lan.forward_port(s3_bucket.proxy.port)}")
    return s3_bucket.url


@pytest.fixture
def archive_settings(tmp_path: Path) -> dict[str, str]:
    """The arguments with which ``embed.join`` backs up to a new archive, and restores from it."""
    (tmp_path / "archive").mkdir()
    return dict.fromkeys(("backup_to", "restore_from"), f"file://{tmp_path}/archive")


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
    for writer in writers:
        lines = [one for one in writer.output.splitlines() if not one.startswith(("ack ", "keys "))]
        print(f"--- {writer.address}", *lines, sep="\n")
