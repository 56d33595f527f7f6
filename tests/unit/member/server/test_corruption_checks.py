"""Tests that the hash checks report the right members as corrupt. There are three checks: the
initial check, the periodic check and the compaction hash check."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from unittest.mock import Mock

import pytest

from kvorum._common import errors
from kvorum._common.types import MemberID, Revision
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.server.cluster.peer_hashes import ClusterIDMismatchError, PeerHashResult
from kvorum._member.server.errors import CorruptMemberError
from kvorum._member.server.repair.compare import corruption
from kvorum._member.server.repair.compare.corruption import (
    WHOLE_CLUSTER_ID,
    CorruptionCheckDependencies,
    CorruptionChecker,
)
from tests.unit.member.server.log_capture import read_log_messages

LEADER_ID, B, C, D, E = (MemberID(number) for number in range(0xA, 0xF))
HashResponse = tuple[int, int, int] | Exception | None
"""A peer's response to a hash request: a (hash, compaction revision, current revision) tuple, an
error, or None if the peer does not respond."""


def make_kv_hash(value: int, compact_rev: int = -1, rev: int = 10) -> KeyValueHash:
    return KeyValueHash(value, compact_rev, rev)


@dataclass
class FakeCorruptionCheckDependencies:
    """A fake leader, with canned peer responses for each revision."""

    local_hashes: list[tuple[KeyValueHash, int]] = field(default_factory=list)
    """The leader's own (hash, current revision) pairs. Each call to `hash_kv` returns the next
    pair, and the last pair is repeated indefinitely."""
    responses: dict[int, dict[MemberID, HashResponse]] = field(default_factory=dict)
    hashes: list[KeyValueHash] = field(default_factory=list)
    is_leader: bool = True
    read_error: type[errors.EtcdError] | None = None
    local: MemberID = LEADER_ID
    timeout: float = 7.0
    requested_revisions: list[int] = field(default_factory=list)
    alarmed: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.cluster = self.store = self.raft = self.peers = self

    async def hash_kv(self, rev: int = 0) -> tuple[KeyValueHash, Revision]:
        assert rev == 0
        local_hash, current = (
            self.local_hashes.pop(0) if len(self.local_hashes) > 1 else self.local_hashes[0]
        )
        return local_hash, Revision(current)

    async def fetch_all(self, rev: int) -> list[PeerHashResult]:
        self.requested_revisions.append(rev)
        return [
            PeerHashResult(member, ("http://x",), error=response)
            if response is None or isinstance(response, Exception)
            else PeerHashResult(
                member, ("http://x",), make_kv_hash(*response[:2], rev), response[2]
            )
            for member, response in self.responses.get(rev, {}).items()
        ]

    async def wait_for_read_index(self) -> None:
        if self.read_error is not None:
            raise self.read_error

    def raise_corrupt_alarm(self, member: MemberID) -> None:
        self.alarmed.append(member)


def make_checker(cluster: FakeCorruptionCheckDependencies, **intervals: float) -> CorruptionChecker:
    return CorruptionChecker(cluster, **({"interval": 0.0, "compact_interval": 0.0} | intervals))


# Initial check


def run_initial_check(
    responses: dict[MemberID, HashResponse], local_hash: KeyValueHash | None = None
) -> None:
    cluster = FakeCorruptionCheckDependencies(
        local_hashes=[(local_hash or make_kv_hash(1), 10)], responses={10: responses}
    )
    asyncio.run(make_checker(cluster).initial_check())
    assert cluster.requested_revisions == [10]
    assert cluster.alarmed == []


@pytest.mark.parametrize(
    ("response", "log_message"),
    [
        ((1, -1, 10), ""),
        ((1, -1, 99), ""),
        ((2, 5, 10), "found different compact revision values from remote peer"),
        (errors.FutureRev(), "cannot fetch hash from slow remote peer"),
        (errors.Compacted(), "cannot fetch hash from remote peer; local member is behind"),
        (ClusterIDMismatchError(), "cluster ID mismatch"),
        (OSError("refused"), ""),
        (None, ""),
    ],
)
def test_initial_check_passes_on_matching_or_inconclusive_hash(
    response: HashResponse, log_message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    run_initial_check({B: response, C: (1, -1, 10)})
    lines = read_log_messages(capfd)
    assert lines.pop(0) == "starting initial corruption check"
    assert lines.pop() == "initial corruption checking passed; no corruption"
    assert lines == ([log_message] if log_message else [])


def test_hash_mismatch_prevents_startup(capfd: pytest.CaptureFixture[str]) -> None:
    """Every peer with a different hash is logged."""
    with pytest.raises(CorruptMemberError, match=r"^a found data inconsistency with peers$"):
        run_initial_check({B: (2, -1, 10), C: (1, -1, 10), D: (3, -1, 10)})
    assert read_log_messages(capfd)[1:] == ["found different hash values from remote peer"] * 2


# Periodic check


@pytest.mark.parametrize(
    ("responses", "alarmed", "log_message"),
    [
        ({B: (1, 5, 10), C: (1, 5, 12)}, [], ""),
        ({B: (1, 5, 10), C: None}, [], ""),
        ({B: None, C: OSError("refused")}, [], ""),
        ({B: (2, 5, 10), C: (1, 5, 10)}, [B], "same compact revision then hashes must match"),
        ({B: (1, 5, 10), C: (2, 5, 10)}, [C], "same compact revision then hashes must match"),
        ({B: (2, 4, 10), C: (1, 5, 10)}, [], ""),
        ({B: (2, 5, 10), C: (3, 5, 10)}, [B], "same compact revision then hashes must match"),
        (
            {B: (1, 5, 13), C: (1, 5, 10)},
            [B],
            "revision from follower must be less than or equal to leader's",
        ),
        (
            {B: (1, 5, 10), C: (1, 9, 10)},
            [C],
            "compact revision from follower must be less than or equal to leader's",
        ),
        ({B: (7, 6, 10), C: (1, 5, 10)}, [], ""),
    ],
)
def test_periodic_check_flags_inconsistent_follower(
    responses: dict[MemberID, HashResponse],
    alarmed: list[MemberID],
    log_message: str,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """During the check, the leader's revision advances from 10 to 12, and its compaction revision
    advances from 5 to 6."""
    cluster = FakeCorruptionCheckDependencies(
        local_hashes=[(make_kv_hash(1, 5), 10), (make_kv_hash(9, 6, 12), 12)],
        responses={10: responses},
    )
    asyncio.run(make_checker(cluster).periodic_check())
    assert cluster.alarmed == alarmed
    lines = read_log_messages(capfd)
    assert lines.pop() == "finished peer corruption check"
    assert set(lines) == ({log_message} if log_message else set())


def test_leader_is_flagged_if_hash_changes_at_same_revision(
    capfd: pytest.CaptureFixture[str],
) -> None:
    cluster = FakeCorruptionCheckDependencies(
        local_hashes=[(make_kv_hash(1), 10), (make_kv_hash(2), 10)],
        responses={10: {B: (1, -1, 10), C: (1, -1, 10)}},
    )
    asyncio.run(make_checker(cluster).periodic_check())
    assert cluster.alarmed == [LEADER_ID]
    assert "found hash mismatch" in read_log_messages(capfd)


@pytest.mark.parametrize("second", [make_kv_hash(2, -1, 11), make_kv_hash(2, 3, 10)])
def test_leader_is_not_flagged_if_hash_changes_with_revision(second: KeyValueHash) -> None:
    cluster = FakeCorruptionCheckDependencies(
        local_hashes=[(make_kv_hash(1), 10), (second, 11)], responses={10: {B: (1, -1, 10)}}
    )
    asyncio.run(make_checker(cluster).periodic_check())
    assert cluster.alarmed == []


@pytest.mark.parametrize("member", [B, C])
def test_no_alarm_is_raised_for_removed_member(member: MemberID) -> None:
    leader = Mock(cluster=Mock(removed={B}))
    CorruptionCheckDependencies.raise_corrupt_alarm(leader, member)
    assert leader.proposer.propose.called == (member != B)


# Compaction hash check


@pytest.mark.parametrize(
    ("responses", "alarmed"),
    [
        ({B: (1, 5, 99), C: (1, 5, 99)}, []),
        ({B: (2, 5, 99), C: (1, 5, 99)}, [B]),
        ({B: (2, 5, 99), C: (2, 5, 99)}, [LEADER_ID]),
        ({B: (2, 5, 99), C: (3, 5, 99)}, [WHOLE_CLUSTER_ID]),
        ({B: (2, 5, 99), C: None}, [WHOLE_CLUSTER_ID]),
        ({B: (2, 5, 99)}, [WHOLE_CLUSTER_ID]),
        ({B: (2, 4, 99), C: (1, 5, 99)}, []),
        ({B: None, C: errors.Compacted()}, []),
        ({B: (1, 5, 99), C: (2, 5, 99), D: (3, 5, 99), E: (1, 5, 99)}, [C, D]),
        ({B: (2, 5, 99), C: (2, 5, 99), D: (2, 5, 99), E: (3, 5, 99)}, [LEADER_ID, E]),
        ({B: (1, 5, 99), C: (2, 5, 99), D: (2, 5, 99), E: None}, [WHOLE_CLUSTER_ID]),
        ({B: (1, 5, 99), C: (2, 5, 99), D: (2, 5, 99)}, [WHOLE_CLUSTER_ID]),
    ],
)
def test_compact_hash_check_flags_members_outside_majority(
    responses: dict[MemberID, HashResponse], alarmed: list[MemberID]
) -> None:
    """The check needs a majority of all members, not just of those that respond."""
    cluster = FakeCorruptionCheckDependencies(
        responses={50: responses}, hashes=[make_kv_hash(1, 5, 50)]
    )
    checker = make_checker(cluster)
    asyncio.run(checker.compact_hash_check())
    if None in responses.values() and alarmed:
        assert cluster.alarmed == [], "the unresponsive member could still break the tie"
        asyncio.run(checker.compact_hash_check())
    assert sorted(cluster.alarmed) == alarmed
    assert set(cluster.requested_revisions) == {50}


def test_newest_hash_available_on_all_members_is_compared() -> None:
    """The check falls back to older hashes until a comparison is conclusive."""
    matching: dict[MemberID, HashResponse] = {B: (1, 5, 99), C: (1, 5, 99)}
    cluster = FakeCorruptionCheckDependencies(
        hashes=[make_kv_hash(1, 5, rev) for rev in (20, 30, 40, 50)],
        responses={
            50: matching | {B: None},
            40: matching | {C: (1, 4, 99)},
            30: matching,
            20: matching,
        },
    )
    checker = make_checker(cluster)
    asyncio.run(checker.compact_hash_check())
    assert cluster.requested_revisions == [50, 40, 30]
    asyncio.run(checker.compact_hash_check())
    assert cluster.requested_revisions == [50, 40, 30, 50, 40]
    cluster.responses[50] = matching
    asyncio.run(checker.compact_hash_check())
    asyncio.run(checker.compact_hash_check())
    assert cluster.requested_revisions == [50, 40, 30, 50, 40, 50]
    assert cluster.alarmed == []


def test_compact_hash_check_logs_its_result(capfd: pytest.CaptureFixture[str]) -> None:
    def collect_log_messages(responses: dict[MemberID, HashResponse]) -> list[str]:
        cluster = FakeCorruptionCheckDependencies(
            responses={50: responses}, hashes=[make_kv_hash(1, 5, 50)]
        )
        asyncio.run(make_checker(cluster).compact_hash_check())
        first, *between, last = read_log_messages(capfd)
        assert (first, last) == (
            "starting compact hash check",
            "finished compaction hash check",
        )
        return between

    assert collect_log_messages({B: (1, 5, 99)}) == ["successfully checked hash on whole cluster"]
    assert collect_log_messages({B: None, C: (1, 4, 99)}) == [
        "Skipped peer's hash",
        "Skipped peer's hash",
        "skipped revision in compaction hash check; was not able to check all peers",
    ]
    assert collect_log_messages({B: (2, 5, 99), C: (1, 5, 99)}) == [
        "Detected compaction hash mismatch"
    ]
    assert collect_log_messages({B: (2, 5, 99)}) == [
        "Detected compaction hash mismatch but cannot identify the corrupted members,"
        " so intentionally set the memberID as 0",
        "Detected compaction hash mismatch",
        "Detected compaction hash mismatch",
    ]
    assert collect_log_messages({}) == []


# Scheduling


def run_check_loops(
    cluster: FakeCorruptionCheckDependencies, *, ticks: int, **intervals: float
) -> None:
    """Run the check loops for ``ticks`` intervals without actually sleeping."""

    async def main() -> None:
        tasks: list[asyncio.Task[None]] = []
        delays: list[float] = []

        async def fake_sleep(seconds: float) -> None:
            delays.append(seconds)
            if len(delays) > ticks:
                raise asyncio.CancelledError
            await real_sleep(0)

        real_sleep = asyncio.sleep
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(corruption.asyncio, "sleep", fake_sleep)
            loop = asyncio.get_running_loop()
            make_checker(cluster, **intervals).start(
                lambda coroutine: tasks.append(loop.create_task(coroutine))
            )
            await asyncio.gather(*tasks, return_exceptions=True)
        assert set(delays) <= set(intervals.values())

    asyncio.run(main())


@pytest.mark.parametrize(
    ("intervals", "periodic", "compact"),
    [
        ({}, 0, 0),
        ({"interval": 5.0}, 3, 0),
        ({"compact_interval": 60.0}, 0, 3),
    ],
)
def test_checks_run_at_configured_intervals(
    intervals: dict[str, float], periodic: int, compact: int
) -> None:
    cluster = FakeCorruptionCheckDependencies(
        local_hashes=[(make_kv_hash(1), 10)], hashes=[make_kv_hash(1, 5, 50)]
    )
    run_check_loops(cluster, ticks=3, **intervals)
    assert cluster.requested_revisions == [10] * periodic + [50] * compact
