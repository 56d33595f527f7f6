"""The table of who wrote what: bounded, and unknown rather than wrong."""

from __future__ import annotations

import marshal
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.common.types import Index, Principal, Revision, Term
from kvorum.member.ipc.observed import ReportedWrites
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.proposer import Ignored, Proposal, tell_nobody
from kvorum.member.server.sidecar.writes import WriteRecorder
from kvorum.sidecar.insight import writers
from kvorum.sidecar.insight.writers import Writers, Written

UNKNOWN = Written(None, None, None)


class Call:
    """A call with an address."""

    reply = fail = staticmethod(tell_nobody)

    def __init__(self, user: str, peer: str) -> None:
        self.principal = Principal(user, 1)
        self.peer = peer


class Site:
    """A member that has applied 100 entries and is at revision 50, at 1000 s. What is reported of
    it is in ``writers``."""

    def __init__(self) -> None:
        self.state = SimpleNamespace(index=Index(100), rev=Revision(50))
        self.now = 1000.0
        self.late = 100
        self.recorder = WriteRecorder(
            lambda: (self.state.index, self.state.rev),
            is_new=lambda index: index > self.late,
            unix_time=lambda: self.now,
        )
        self.writers = Writers()
        self.report()

    def report(self) -> None:
        writes = [
            ReportedWrites(*one) for one in marshal.loads(marshal.dumps(self.recorder.take()))
        ]
        report: Any = SimpleNamespace(writes=writes, revision=int(self.state.rev), time=self.now)
        self.writers.observe(report)

    def write(self, *callers: Any, kind: str = "put", at: float = 0.0) -> int:
        """A batch with a write of each caller. Returns the newest revision."""
        self.now = at or self.now
        batch, state = Applied(), self.state
        for caller in callers:
            proposal = Proposal(0, kind, None, caller, b"", 0.0)
            state.index, state.rev = Index(state.index + 1), Revision(state.rev + 1)
            proposal.revision = state.rev
            batch.requests.append(proposal)
        batch.end(state.index, Term(1), state.rev)
        self.recorder.applied(batch)
        self.report()
        return int(state.rev)


APP, OPS = Call("app", "10.0.0.1:4001"), Call("ops", "[::1]:4002")
ELSEWHERE = Ignored(Principal("app", 1))


def test_each_revision_has_its_writer_and_the_time_of_its_second() -> None:
    site = Site()
    site.write(APP, OPS, ELSEWHERE, at=1001.5)
    site.write(OPS, at=1002.25)
    site.write(OPS, at=1002.75)
    assert [site.writers.of(revision) for revision in range(50, 57)] == [
        UNKNOWN,
        Written(1001500, "app", "10.0.0.1"),
        Written(1001500, "ops", "::1"),
        Written(1001500, "app", None),
        Written(1001500, "ops", "::1"),
        Written(1002750, "ops", "::1"),
        UNKNOWN,
    ]


def test_a_request_that_writes_nothing_takes_no_revision() -> None:
    site = Site()
    batch = Applied()
    for revision in (50, 51, 51):  # a read, a put, a read
        proposal = Proposal(0, "txn", None, APP, b"", 0.0)
        proposal.revision = Revision(revision)
        batch.requests.append(proposal)
    batch.end(Index(103), Term(1), Revision(51))
    site.recorder.applied(batch)
    site.state.index, site.state.rev = Index(103), Revision(51)
    site.report()
    site.write(OPS)
    assert [site.writers.of(revision).user for revision in (51, 52)] == ["app", "ops"]


def test_old_entries_have_a_writer_and_no_time() -> None:
    site = Site()
    site.late = 102  # what the leader had committed while this member was down
    old = site.write(APP, APP, at=5000.0)
    new = site.write(APP, at=5000.1)
    assert site.writers.of(old) == Written(None, "app", "10.0.0.1")
    assert site.writers.of(new).time == 5000100
    assert site.writers.revision_at(4_000_000) is None  # before or after those two?
    assert site.writers.revision_at(5_000_050) == old


def test_what_came_with_a_snapshot_is_not_known() -> None:
    site = Site()
    first = site.write(APP, at=1001.0)
    site.state.rev = Revision(first + 10_000)
    site.state.index = Index(90_000)
    site.recorder.restore()
    last = site.write(OPS, at=1009.0)
    assert site.writers.of(first).user == "app"
    assert site.writers.of(first + 1) == UNKNOWN
    assert site.writers.of(last - 1) == UNKNOWN
    assert site.writers.of(last) == Written(1009000, "ops", "::1")


def test_the_end_of_a_lease_is_not_taken_for_a_deed_of_root() -> None:
    site = Site()
    ended = site.write(Ignored(Principal("root", 1)), kind="lease_revoke")
    revoked = site.write(Call("root", "10.0.0.1:1"), kind="lease_revoke")
    assert site.writers.of(ended).user is None
    assert site.writers.of(revoked).user == "root"


def test_the_revision_of_a_time() -> None:
    site = Site()
    revisions = {at: site.write(APP, at=at) for at in (1010.0, 1020.0, 1030.0)}
    at = site.writers.revision_at
    assert at(999_000) is None
    assert at(1_005_000) == 50
    assert at(1_010_000) == at(1_019_999) == revisions[1010.0]
    assert at(1_020_000) == revisions[1020.0]
    assert at(9_999_000) == revisions[1030.0]


def test_a_clock_that_was_wrong_makes_times_unknown() -> None:
    site = Site()
    right = site.write(APP, at=1010.0)
    wrong = site.write(APP, at=9_000.0)
    again = site.write(APP, at=1020.0)
    times = [site.writers.of(revision).time for revision in (right, wrong, again)]
    assert times == [1010000, None, 1020000]
    assert site.writers.revision_at(1_015_000) is None
    assert site.writers.revision_at(1_020_000) == again


@pytest.mark.interpreted_only  # with bounds of its own
def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writers, "MAX_TIMES", 64)
    monkeypatch.setattr(writers, "MAX_PACKED", 2_000)
    site = Site()
    crowd = [Call(f"user{number}", f"10.0.0.{number}:1") for number in range(200)]
    for second in range(200):
        site.write(*crowd, at=1001.0 + second)
    table = site.writers
    assert len(table._times._times) <= 64
    assert table._names._size <= 2_000
    newest = site.state.rev
    assert table.of(newest) == Written(1200000, "user199", "10.0.0.199")
    assert table.of(newest - 5000).user is not None  # in a packed block
    assert table.of(60) == UNKNOWN


def test_runs_say_the_same_as_single_revisions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writers, "BLOCK", 16)
    site = Site()
    for number in range(60):
        user = f"u{number // 7 % 3}"
        site.write(*[Call(user, f"10.0.0.{number % 5}:1")] * (number % 4), at=1000 + number / 3)
        if number == 30:
            site.state.rev = Revision(site.state.rev + 9)
            site.recorder.restore()
    first, last = 45, int(site.state.rev)
    runs = [run for some in site.writers.runs(first, last) for run in some]
    assert runs[0].revision == first
    for revision in range(first, last + 1):
        run = [run for run in runs if run.revision <= revision][-1]
        known = site.writers.of(revision)
        assert (run.time, run.user) == (known.time, known.user)
