"""Fixtures that start etcd for the benchmark self-tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.loadgen.load_generators import ClosedLoopGenerator, LoadConnectionGroup
from bench.loadgen.request_templates import MixedReadWriteSource
from bench.server_process import MemberProcess, ServerExecutable
from harness.server_binaries import EtcdBinaries

# A short election timeout speeds up restarts, and a low bcrypt cost speeds up logins.
FAST_FLAGS = ("--heartbeat-interval=10", "--election-timeout=100", "--bcrypt-cost=4")


@pytest.fixture(scope="session")
def etcd_program(etcd35: EtcdBinaries) -> ServerExecutable:
    return ServerExecutable("etcd", (str(etcd35.etcd), *FAST_FLAGS))


@pytest.fixture(scope="module")
def etcd(
    etcd_program: ServerExecutable, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MemberProcess]:
    """An etcd server shared by all tests in the module. Each test must use its own keys."""
    member = MemberProcess(etcd_program, tmp_path_factory.mktemp("etcd"))
    member.start()
    yield member
    member.stop_and_delete()


@pytest.fixture
def disposable_etcd(etcd_program: ServerExecutable, tmp_path: Path) -> Iterator[MemberProcess]:
    """An etcd server that the test is free to kill."""
    member = MemberProcess(etcd_program, tmp_path / "etcd")
    member.start()
    yield member
    member.stop_and_delete()


@pytest.fixture
def extended_phases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the closed-loop load generator extend each phase until it has received a response to
    every kind of request. On a busy machine, a single fsync can take longer than a short phase."""
    original = ClosedLoopGenerator._run_until

    def has_all_response_types(load: LoadConnectionGroup) -> bool:
        if isinstance(load.source, MixedReadWriteSource):
            return set(map(load.source.is_write, load.timings.streams)) == {False, True}
        return bool(load.timings.streams)

    def run_until_responses(self: ClosedLoopGenerator, deadline: float) -> float:
        now = original(self, deadline)
        while not has_all_response_types(self._load) and now < deadline + 60:
            now = original(self, now + 0.01)
        return now

    monkeypatch.setattr(ClosedLoopGenerator, "_run_until", run_until_responses)
