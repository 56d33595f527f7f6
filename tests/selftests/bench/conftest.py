"""An etcd for the benchmarks to measure."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.load import ClosedLoop, Load
from bench.members import Member, Program
from bench.sources import Mixed
from tests.harness.binaries import Binaries

# An etcd that begins again waits out an election time-out first. A cheap hash makes logins quick.
QUICK = ("--heartbeat-interval=10", "--election-timeout=100", "--bcrypt-cost=4")


@pytest.fixture(scope="session")
def etcd_program(reference: Binaries) -> Program:
    return Program("etcd", (str(reference.etcd), *QUICK))


@pytest.fixture(scope="module")
def etcd(etcd_program: Program, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    """One etcd that many tests share; keys must be a test's own."""
    member = Member(etcd_program, tmp_path_factory.mktemp("etcd"))
    member.start()
    yield member
    member.discard()


@pytest.fixture
def own_etcd(etcd_program: Program, tmp_path: Path) -> Iterator[Member]:
    """An etcd that the test may end."""
    member = Member(etcd_program, tmp_path / "etcd")
    member.start()
    yield member
    member.discard()


@pytest.fixture
def until_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend each phase of a closed loop until every kind of request has had a reply. On a busy
    machine, one sync can take longer than a short phase."""
    until = ClosedLoop._until

    def is_answered(load: Load) -> bool:
        if isinstance(load.source, Mixed):
            return set(map(load.source.is_write, load.record.streams)) == {False, True}
        return bool(load.record.streams)

    def patiently(self: ClosedLoop, deadline: float) -> float:
        now = until(self, deadline)
        while not is_answered(self._load) and now < deadline + 60:
            now = until(self, now + 0.01)
        return now

    monkeypatch.setattr(ClosedLoop, "_until", patiently)
