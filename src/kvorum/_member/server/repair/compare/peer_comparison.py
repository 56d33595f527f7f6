"""Compares this member's `checkpoints` with those of the others, at the same applied index.

A checksum shows that bytes were written once, not that they are current. Only a comparison finds a
member that has skipped an entry, was restored from another backup, or has hit a bug.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from typing import Final, NamedTuple

from kvorum._common.types import Index, MemberID
from kvorum._member.membership import ClusterMember, RaftCluster, Version, parse_version
from kvorum._member.peer.handshake import ClusterLineageID
from kvorum._member.raft.core import Raft
from kvorum._member.raft.errors import LogCompactedError
from kvorum._member.raft.types import NO_LIMIT
from kvorum._member.server.repair.cluster_lineage import (
    LineageTracker,
    compute_entries_checksum,
)
from kvorum._member.server.repair.compare.checkpoints import (
    MAX_SENT_CHECKPOINTS,
    CheckpointTracker,
    ChecksumCheckpoint,
)
from kvorum._member.server.repair.compare.majority_vote import (
    ComparisonOutcome,
    ComparisonResult,
    compare_with_majority,
)
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.peer_client import (
    PeerClient,
    make_json_response,
    parse_json_response,
)
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse, text_response

CHECKPOINTS_PATH: Final = "/kvorum/checkpoints/"
"""Followed by the applied index of the requesting member, and optionally by a slash and the first
entry of the logs to compare. By default, only the last common entry is compared."""
MAX_COMPARED_ENTRIES: Final = 10_000
"""Maximum number of log entries to compare. This many take about 10 ms."""
GRACE_SECONDS: Final = 0.05
"""How long to wait for the remaining members once a majority agrees."""


class _CheckpointReport(NamedTuple):
    """The checkpoints of one member, by index."""

    epoch: int
    base: int
    checkpoints: dict[int, ChecksumCheckpoint]


class _PairComparison(NamedTuple):
    """The last comparison of two members. ``offset`` is the first difference between their
    checksums of records in these ``epochs``, or 0 if the checksums have the same base."""

    epochs: tuple[int, int]
    applied_index: int
    offset: int
    same_state: bool
    same_details: bool


@dataclass(eq=False, repr=False, kw_only=True)
class PeerComparator:
    """Compares checkpoints with peers, and serves this member's checkpoints to them.

    ``get_outliers`` returns the members that are known to differ from the majority.
    ``request_scrub`` is called if another member lists this one among them, and
    ``on_former_member`` with the URL of a member that has another history.

    ``cloned_members`` are the members that have reported `ManifestData.is_copy`. ``forked`` are the
    voters that have committed different entries, according to two comparisons in a row. They stay
    in that set until they are removed from the cluster, because the evidence disappears as the logs
    grow.
    """

    checkpoints: CheckpointTracker
    raft: Raft
    cluster: RaftCluster
    peers: PeerClient
    manifest: DataDirManifest
    lineage: LineageTracker
    get_outliers: Callable[[], frozenset[MemberID]]
    request_scrub: Callable[[], None]
    on_former_member: Callable[[str], None]

    def __post_init__(self) -> None:
        self.cloned_members: set[MemberID] = set()
        self.forked = set(map(MemberID, self.manifest.data.forked_from or ()))
        self._maybe_forked: set[MemberID] = set()
        self._pairs: dict[tuple[MemberID, MemberID], _PairComparison] = {}
        self._outvoted: set[MemberID] = set()

    def handle_request(self, request: HttpRequest) -> HttpResponse:
        """Send the checkpoints that another member requests."""
        applied = self.checkpoints.latest.applied_index
        try:
            index_text, _, first_text = request.path.removeprefix(CHECKPOINTS_PATH).partition("/")
            index = int(index_text)
            last = min(index, applied)
            first = max(
                int(first_text or last),
                self.raft.log.first_index(),
                last - MAX_COMPARED_ENTRIES + 1,
            )
        except ValueError:
            return text_response(400, "not an index")
        return make_json_response(
            {
                "member": self.cluster.local,
                "members": sorted(self.cluster.members),
                "epoch": self.checkpoints.epoch,
                "base": self.checkpoints.base,
                "checkpoints": self.checkpoints.get_newest_up_to(index),
                "outliers": sorted(self.get_outliers()),
                "forked": sorted(self.forked),
                "is_copy": self.manifest.data.is_copy,
                "history": self.lineage.get_history_id(),
                "applied": [applied, self._get_applied_term(applied)],
                "term_at_index": self._get_applied_term(index),
                "entries": [first, last, self._compute_log_checksum(first, last)],
            }
        )

    def _compute_log_checksum(self, first: int, last: int) -> int | None:
        """Return a checksum of these entries, or None unless all are applied and in memory."""
        log = self.raft.log
        is_available = log.first_index() <= first <= last <= self.checkpoints.latest.applied_index
        if not is_available or last > log.last_index() or last - first >= MAX_COMPARED_ENTRIES:
            return None
        try:
            return compute_entries_checksum(log.slice(Index(first), Index(last + 1), NO_LIMIT))
        except LogCompactedError:
            return None

    def _has_conflicting_entries(self, first: int, last: int, checksum: int | None) -> bool:
        """Whether a peer's checksum of these entries differs from the local one. Comparing terms is
        not enough, because a rolled-back member may have helped to elect a second leader for a
        term."""
        local_checksum = self._compute_log_checksum(first, last)
        return checksum is not None and local_checksum is not None and checksum != local_checksum

    def _get_applied_term(self, index: int) -> int:
        """Return the term of an entry that this member has applied, or 0 if it is unknown."""
        is_applied = 0 < index <= self.checkpoints.latest.applied_index
        return self.raft.log.term(Index(index)) or 0 if is_applied else 0

    async def compare(self) -> ComparisonResult:
        """Compare all members that respond, and return the result for this one."""
        applied = self.checkpoints.latest.applied_index
        last_applied = applied, self._get_applied_term(applied)
        requests = {
            member.id: asyncio.ensure_future(self._fetch_report(member, last_applied))
            for member in self.cluster.remote_members()
        }
        try:
            while True:
                reports = {
                    id: request.result() for id, request in requests.items() if request.done()
                }
                result = self._evaluate_reports(
                    {id: report for id, report in reports.items() if report}
                )
                pending = [request for request in requests.values() if not request.done()]
                if not pending:
                    return result
                timeout = GRACE_SECONDS if result.outcome is ComparisonOutcome.AGREED else None
                done, _ = await asyncio.wait(
                    pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    return result
        finally:
            for request in requests.values():
                request.cancel()

    def get_agreed_index(self) -> int:
        """Return an index that every member, including learners, has applied with the same result.
        It does not advance while a member is down, or is etcd."""
        local, agreed = self.cluster.local, self.checkpoints.latest.applied_index
        for member in self.cluster.remote_members():
            pair = self._pairs.get((min(local, member.id), max(local, member.id)))
            agreed = min(agreed, pair.applied_index if pair and pair.same_state else 0)
        return agreed

    async def _fetch_report(
        self, member: ClusterMember, last_applied: tuple[int, int]
    ) -> _CheckpointReport | None:
        """Return a member's report. ``last_applied`` is the index and term of the last applied
        entry."""
        path, local = f"{CHECKPOINTS_PATH}{last_applied[0]}", self.cluster.local
        pair = self._pairs.get((min(local, member.id), max(local, member.id)))
        if member.id in self._maybe_forked or (pair is not None and not pair.same_state):
            path += f"/{self.raft.log.first_index()}"  # rule out a fork before outvoting
        try:
            fields = parse_json_response(await self.peers.request(member.peer_urls, path))
            # Another member may have taken over the URL, and must not be counted twice.
            if fields["member"] != member.id:
                return None
            # The peer is far behind, or runs on its own, like an initial member that has lost its
            # directory.
            if local not in fields["members"]:
                return None
            # The two exchange no Raft messages, so neither says anything about the other's data.
            history = ClusterLineageID(*map(int, fields.get("history", ())))
            if self.lineage.get_history_id().conflicts_with(history):
                self.on_former_member(member.peer_urls[0])
                return None
            rows = [
                ChecksumCheckpoint(*map(int, row))
                for row in fields["checkpoints"][: 2 * MAX_SENT_CHECKPOINTS]
            ]
            if local in fields["outliers"]:
                self.request_scrub()
            if fields["is_copy"]:
                self.cloned_members.add(member.id)
            else:
                self.cloned_members.discard(member.id)
            index, term = map(int, fields["applied"])
            peer_entries = (index, term), (last_applied[0], int(fields["term_at_index"]))
            first, last, checksum = fields["entries"]
            is_forked = (
                local in fields["forked"]
                or any(_are_entries_conflicting(last_applied, entry) for entry in peer_entries)
                or self._has_conflicting_entries(int(first), int(last), checksum)
            )
            if is_forked and member.id in self._maybe_forked:
                self.forked.add(member.id)
            if is_forked:
                self._maybe_forked.add(member.id)
            else:
                self._maybe_forked.discard(member.id)
            epoch, base = int(fields["epoch"]), int(fields["base"])
            return _CheckpointReport(epoch, base, {row.applied_index: row for row in rows})
        except (ValueError, TypeError, KeyError, OverflowError):
            return None

    def _evaluate_reports(self, reports: dict[MemberID, _CheckpointReport]) -> ComparisonResult:
        local, members, voters = self.cluster.local, self.cluster.members, self.cluster.voters()
        # One side has lost committed entries, and it may be the majority.
        self.forked.intersection_update(voters)
        if forked := self.forked | self._maybe_forked.intersection(reports, voters):
            return ComparisonResult(ComparisonOutcome.DISPUTED, frozenset(forked))
        local_checkpoints = self.checkpoints.find_by_indexes(
            {i for report in reports.values() for i in report.checkpoints}
        )
        epoch, base = self.checkpoints.epoch, self.checkpoints.base
        reports[local] = _CheckpointReport(
            epoch, base, {row.applied_index: row for row in local_checkpoints}
        )
        self._pairs = {ids: pair for ids, pair in self._pairs.items() if set(ids) <= members.keys()}
        compared = {
            ids for ids in combinations(sorted(reports), 2) if self._compare_pair(ids, reports)
        }

        def evaluate_by(
            is_same: Callable[[_PairComparison], bool],
        ) -> ComparisonResult:
            def are_equal(first: MemberID, second: MemberID) -> bool | None:
                ids = (min(first, second), max(first, second))
                # A difference stands until it is disproved, but an agreement has to be recent.
                if ids in self._pairs and not is_same(self._pairs[ids]):
                    return False
                return ids in compared or None

            return compare_with_majority(
                local, members, voters, are_equal, cloned_members=self.cloned_members
            )

        # While etcd 3.5 is in the cluster, members may have inherited different details from it.
        version = parse_version(self.cluster.version)
        ignores_details = version is not None and version < Version(3, 6)
        result = evaluate_by(
            lambda pair: pair.same_state and (pair.same_details or ignores_details)
        )
        if result.outcome is ComparisonOutcome.DISPUTED:
            result = evaluate_by(lambda pair: pair.same_state)
        if result.is_unanimous and all(pair.same_state for pair in self._pairs.values()):
            self._adopt_base(min(voters, key=lambda id: reports[id].base), reports)
        return self._remember_outvoted(result)

    def _adopt_base(self, source: MemberID, reports: dict[MemberID, _CheckpointReport]) -> None:
        """Continue with the sum of another member. Between members with different bases, the first
        comparison after a start has to accept any difference."""
        local, base = self.cluster.local, reports[source].base
        if base != self.checkpoints.base:
            offset = self._pairs[min(local, source), max(local, source)].offset
            self.checkpoints.rebase(base, offset if source < local else -offset)

    def _remember_outvoted(self, result: ComparisonResult) -> ComparisonResult:
        """A difference that a majority has decided does not become a dispute when a member of that
        majority stops."""
        if result.outcome is ComparisonOutcome.AGREED:
            self._outvoted = set(result.differing)
        self._outvoted &= result.differing
        undecided = result.differing.intersection(self.cluster.voters()) - self._outvoted
        if result.outcome is ComparisonOutcome.DISPUTED and not undecided:
            return result._replace(outcome=ComparisonOutcome.UNKNOWN)
        return result

    def _compare_pair(
        self, ids: tuple[MemberID, MemberID], reports: dict[MemberID, _CheckpointReport]
    ) -> bool:
        """Compare two members at their latest common index. Return whether that was possible."""
        first, second = reports[ids[0]], reports[ids[1]]
        epochs, previous = (first.epoch, second.epoch), self._pairs.get(ids)
        if previous is not None and previous.epochs != epochs:
            previous = None
        index = max(first.checkpoints.keys() & second.checkpoints.keys(), default=0)
        if index < (1 if previous is None else previous.applied_index):
            return False
        a, b = first.checkpoints[index], second.checkpoints[index]
        offset = 0
        if first.base != second.base:
            offset = (
                a.records_checksum - b.records_checksum if previous is None else previous.offset
            )
        same_state = (a.revision, a.tables_digest, a.records_checksum - offset) == (
            b.revision,
            b.tables_digest,
            b.records_checksum,
        )
        self._pairs[ids] = _PairComparison(
            epochs, index, offset, same_state, a.details_digest == b.details_digest
        )
        return True


def _are_entries_conflicting(first: tuple[int, int], second: tuple[int, int]) -> bool:
    """Whether two entries, each an index and a term, cannot be in the same log. Terms never
    decrease in a log. The term 0 is unknown."""
    (index, term), (later_index, later_term) = sorted((first, second))
    if not (term and later_term):
        return False
    return term != later_term if index == later_index else term > later_term
