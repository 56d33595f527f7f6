"""The table of revision authors has a bounded size, and reports "unknown" instead of guessing."""

from __future__ import annotations

import marshal
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum._common.types import Index, Principal, Revision, Term
from kvorum._member.ipc.sidecar_messages import RevisionAuthorBatch
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import NullCaller, Proposal, noop
from kvorum._member.server.sidecar.revision_authors import AuthorRecorder
from kvorum._operations.sidecar.insight import revision_authors
from kvorum._operations.sidecar.insight.revision_authors import (
    RevisionAuthorInfo,
    RevisionAuthorTracker,
)

UNKNOWN_AUTHOR = RevisionAuthorInfo(None, None, None)


class FakeCall:
    """A fake RPC call with a user and a client address."""

    reply = fail = staticmethod(noop)

    def __init__(self, user: str, peer: str) -> None:
        self.principal = Principal(user, 1)
        self.peer = peer


class AuthorTrackingHarness:
    """A fake member that starts at applied index 100, revision 50 and time 1000 s.

    Its writes are reported to ``authors``.
    """

    def __init__(self) -> None:
        self.state = SimpleNamespace(index=Index(100), rev=Revision(50))
        self.now = 1000.0
        self.catch_up_index = 100
        self.recorder = AuthorRecorder(
            lambda: (self.state.index, self.state.rev),
            is_timely=lambda index: index > self.catch_up_index,
            unix_time=lambda: self.now,
        )
        self.authors = RevisionAuthorTracker()
        self.send_report()

    def send_report(self) -> None:
        writes = [
            RevisionAuthorBatch(*fields)
            for fields in marshal.loads(marshal.dumps(self.recorder.drain_segments()))
        ]
        report: Any = SimpleNamespace(writes=writes, revision=int(self.state.rev), time=self.now)
        self.authors.observe(report)

    def apply_writes(self, *callers: Any, kind: str = "put", at: float = 0.0) -> int:
        """Apply a batch with one write per caller, and return the latest revision."""
        self.now = at or self.now
        batch, state = AppliedBatch(), self.state
        for caller in callers:
            proposal = Proposal(0, kind, None, caller, b"", 0.0)
            state.index, state.rev = Index(state.index + 1), Revision(state.rev + 1)
            proposal.revision = state.rev
            batch.requests.append(proposal)
        batch.finalize(state.index, Term(1), state.rev)
        self.recorder.on_applied(batch)
        self.send_report()
        return int(state.rev)


APP_CALL, OPS_CALL = FakeCall("app", "10.0.0.1:4001"), FakeCall("ops", "[::1]:4002")
REMOTE_CALL = NullCaller(Principal("app", 1))


def test_revision_has_author_and_time_to_the_second() -> None:
    harness = AuthorTrackingHarness()
    harness.apply_writes(APP_CALL, OPS_CALL, REMOTE_CALL, at=1001.5)
    harness.apply_writes(OPS_CALL, at=1002.25)
    harness.apply_writes(OPS_CALL, at=1002.75)
    assert [harness.authors.get(revision) for revision in range(50, 57)] == [
        UNKNOWN_AUTHOR,
        RevisionAuthorInfo(1001500, "app", "10.0.0.1"),
        RevisionAuthorInfo(1001500, "ops", "::1"),
        RevisionAuthorInfo(1001500, "app", None),
        RevisionAuthorInfo(1001500, "ops", "::1"),
        RevisionAuthorInfo(1002750, "ops", "::1"),
        UNKNOWN_AUTHOR,
    ]


def test_read_only_request_is_not_recorded_as_author() -> None:
    harness = AuthorTrackingHarness()
    batch = AppliedBatch()
    for revision in (50, 51, 51):  # a read, a put, a read
        proposal = Proposal(0, "txn", None, APP_CALL, b"", 0.0)
        proposal.revision = Revision(revision)
        batch.requests.append(proposal)
    batch.finalize(Index(103), Term(1), Revision(51))
    harness.recorder.on_applied(batch)
    harness.state.index, harness.state.rev = Index(103), Revision(51)
    harness.send_report()
    harness.apply_writes(OPS_CALL)
    assert [harness.authors.get(revision).user for revision in (51, 52)] == ["app", "ops"]


def test_entries_applied_during_catch_up_have_author_but_no_time() -> None:
    harness = AuthorTrackingHarness()
    # Entries up to this index were committed while the member was down.
    harness.catch_up_index = 102
    old = harness.apply_writes(APP_CALL, APP_CALL, at=5000.0)
    new = harness.apply_writes(APP_CALL, at=5000.1)
    assert harness.authors.get(old) == RevisionAuthorInfo(None, "app", "10.0.0.1")
    assert harness.authors.get(new).time == 5000100
    # No timestamp is recorded for the two old writes.
    assert harness.authors.find_revision_at_time(4_000_000) is None
    assert harness.authors.find_revision_at_time(5_000_050) == old


def test_revisions_from_snapshot_have_unknown_author() -> None:
    harness = AuthorTrackingHarness()
    first = harness.apply_writes(APP_CALL, at=1001.0)
    harness.state.rev = Revision(first + 10_000)
    harness.state.index = Index(90_000)
    harness.recorder.reload_state()
    last = harness.apply_writes(OPS_CALL, at=1009.0)
    assert harness.authors.get(first).user == "app"
    assert harness.authors.get(first + 1) == UNKNOWN_AUTHOR
    assert harness.authors.get(last - 1) == UNKNOWN_AUTHOR
    assert harness.authors.get(last) == RevisionAuthorInfo(1009000, "ops", "::1")


def test_lease_expiry_is_not_attributed_to_root() -> None:
    harness = AuthorTrackingHarness()
    expired = harness.apply_writes(NullCaller(Principal("root", 1)), kind="lease_revoke")
    revoked = harness.apply_writes(FakeCall("root", "10.0.0.1:1"), kind="lease_revoke")
    assert harness.authors.get(expired).user is None
    assert harness.authors.get(revoked).user == "root"


def test_revision_is_found_by_time() -> None:
    harness = AuthorTrackingHarness()
    revisions = {at: harness.apply_writes(APP_CALL, at=at) for at in (1010.0, 1020.0, 1030.0)}
    revision_at = harness.authors.find_revision_at_time
    assert revision_at(999_000) is None
    assert revision_at(1_005_000) == 50
    assert revision_at(1_010_000) == revision_at(1_019_999) == revisions[1010.0]
    assert revision_at(1_020_000) == revisions[1020.0]
    assert revision_at(9_999_000) == revisions[1030.0]


def test_times_from_wrong_clock_become_unknown() -> None:
    harness = AuthorTrackingHarness()
    correct = harness.apply_writes(APP_CALL, at=1010.0)
    wrong = harness.apply_writes(APP_CALL, at=9_000.0)
    corrected = harness.apply_writes(APP_CALL, at=1020.0)
    times = [harness.authors.get(revision).time for revision in (correct, wrong, corrected)]
    assert times == [1010000, None, 1020000]
    assert harness.authors.find_revision_at_time(1_015_000) is None
    assert harness.authors.find_revision_at_time(1_020_000) == corrected


@pytest.mark.interpreted_only  # patches the size limits
def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revision_authors, "MAX_TIMESTAMPS", 64)
    monkeypatch.setattr(revision_authors, "MAX_COMPRESSED_BYTES", 2_000)
    harness = AuthorTrackingHarness()
    callers = [FakeCall(f"user{number}", f"10.0.0.{number}:1") for number in range(200)]
    for second in range(200):
        harness.apply_writes(*callers, at=1001.0 + second)
    table = harness.authors
    assert len(table._times._times) <= 64
    assert table._authors._compressed_bytes <= 2_000
    newest = harness.state.rev
    assert table.get(newest) == RevisionAuthorInfo(1200000, "user199", "10.0.0.199")
    assert table.get(newest - 5000).user is not None  # this revision is in a compressed block
    assert table.get(60) == UNKNOWN_AUTHOR


def test_runs_match_single_revision_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revision_authors, "REVISIONS_PER_BLOCK", 16)
    harness = AuthorTrackingHarness()
    for number in range(60):
        user = f"u{number // 7 % 3}"
        harness.apply_writes(
            *[FakeCall(user, f"10.0.0.{number % 5}:1")] * (number % 4), at=1000 + number / 3
        )
        if number == 30:
            harness.state.rev = Revision(harness.state.rev + 9)
            harness.recorder.reload_state()
    first, last = 45, int(harness.state.rev)
    runs = [run for batch in harness.authors.iter_author_runs(first, last) for run in batch]
    assert runs[0].revision == first
    for revision in range(first, last + 1):
        run = [run for run in runs if run.revision <= revision][-1]
        author = harness.authors.get(revision)
        assert (run.time, run.user) == (author.time, author.user)
