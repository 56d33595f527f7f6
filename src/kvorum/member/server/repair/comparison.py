"""Compares this member's `checkpoints` with those of the others, at the same applied index.

A checksum shows that bytes were written once, not that they are current. Only a comparison finds a
member that has skipped an entry, was restored from another backup, or has hit a bug.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import combinations
from typing import Final, NamedTuple

from kvorum.common.h2.server.http import HttpRequest, HttpResponse, text_response
from kvorum.common.types import Index, MemberID
from kvorum.member.membership import ClusterMember, RaftCluster, Version, parse_version
from kvorum.member.raft.core import Raft
from kvorum.member.raft.types import NO_LIMIT
from kvorum.member.server.repair.checkpoints import MAX_SENT, Checkpoint, Checkpoints
from kvorum.member.server.repair.history import checksum_of
from kvorum.member.server.repair.majority import Outcome, Verdict, judge
from kvorum.member.server.repair.peer_requests import PeerClient, json_of, json_response

PATH: Final = "/kvorum/checkpoints/"
"""Followed by the applied index of the member that asks, and optionally by a slash and the first
entry of the logs to compare. By default, only the last common entry is compared."""
MAX_ENTRIES: Final = 10_000
"""How many entries of two logs are compared at most, which takes about 10 ms."""
GRACE_SECONDS: Final = 0.05
"""How long to wait for the remaining members once a majority agrees."""


class _Report(NamedTuple):
    """The checkpoints of one member, by index. ``is_forked`` is whether it has committed other
    entries than this member."""

    epoch: int
    base: int
    checkpoints: dict[int, Checkpoint]
    is_forked: bool = False


class _Pair(NamedTuple):
    """The last comparison of two members. ``offset`` is the first difference between their sums of
    records in these ``epochs``, or 0 if the sums have the same base."""

    epochs: tuple[int, int]
    applied: int
    offset: int
    same_state: bool
    same_details: bool


class Comparison:
    """Both sides of the comparison. ``copies`` are the members that have reported `Facts.is_copy`.
    ``forked`` are the voters that have committed other entries. They stay in it until they are
    removed, because the evidence disappears when the logs continue.

    The owner sets these hooks: ``is_copy`` returns that fact for this member, ``outliers`` returns
    the members that are known to differ from the majority, and ``on_accused`` is called if another
    member lists this one among them.
    """

    def __init__(
        self, checkpoints: Checkpoints, raft: Raft, cluster: RaftCluster, peers: PeerClient
    ) -> None:
        self.copies: set[MemberID] = set()
        self.forked: set[MemberID] = set()
        self.is_copy: Callable[[], bool] = lambda: False
        self.outliers: Callable[[], frozenset[MemberID]] = frozenset
        self.on_accused: Callable[[], None] = lambda: None
        self._checkpoints = checkpoints
        self._raft = raft
        self._cluster = cluster
        self._peers = peers
        self._pairs: dict[tuple[MemberID, MemberID], _Pair] = {}
        self._outvoted: set[MemberID] = set()

    def handle(self, request: HttpRequest) -> HttpResponse:
        """Send the checkpoints that another member requests."""
        applied = self._checkpoints.latest.applied
        try:
            index_text, _, first_text = request.path.removeprefix(PATH).partition("/")
            index = int(index_text)
            last = min(index, applied)
            first = max(
                int(first_text or last), self._raft.log.first_index(), last - MAX_ENTRIES + 1
            )
        except ValueError:
            return text_response(400, "not an index")
        return json_response(
            {
                "member": self._cluster.local,
                "members": sorted(self._cluster.members),
                "epoch": self._checkpoints.epoch,
                "base": self._checkpoints.base,
                "checkpoints": self._checkpoints.up_to(index),
                "outliers": sorted(self.outliers()),
                "forked": sorted(self.forked),
                "is_copy": self.is_copy(),
                "applied": [applied, self._term_at(applied)],
                "term_at_index": self._term_at(index),
                "entries": [first, last, self._checksum(first, last)],
            }
        )

    def _checksum(self, first: int, last: int) -> int | None:
        """Return a checksum of these entries, or None unless all are applied and in memory."""
        log = self._raft.log
        is_known = log.first_index() <= first <= last <= self._checkpoints.latest.applied
        if not is_known or last > log.last_index() or last - first >= MAX_ENTRIES:
            return None
        return checksum_of(log.slice(Index(first), Index(last + 1), NO_LIMIT))

    def _has_other_entries(self, first: int, last: int, checksum: int | None) -> bool:
        """Terms cannot show this if a member that was rolled back has helped to elect a second
        leader for a term."""
        own = self._checksum(first, last)
        return checksum is not None and own is not None and checksum != own

    def _term_at(self, index: int) -> int:
        """Return the term of an entry that this member has applied, or 0 if it is unknown."""
        is_applied = 0 < index <= self._checkpoints.latest.applied
        return self._raft.log.term(Index(index)) or 0 if is_applied else 0

    async def compare(self) -> Verdict:
        """Compare all members that respond, and return the verdict for this one."""
        applied = self._checkpoints.latest.applied
        own = applied, self._term_at(applied)
        requests = {
            member.id: asyncio.ensure_future(self._request(member, own))
            for member in self._cluster.others()
        }
        try:
            while True:
                reports = {id: one.result() for id, one in requests.items() if one.done()}
                verdict = self._judge({id: report for id, report in reports.items() if report})
                pending = [request for request in requests.values() if not request.done()]
                if not pending:
                    return verdict
                timeout = GRACE_SECONDS if verdict.outcome is Outcome.AGREED else None
                done, _ = await asyncio.wait(
                    pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    return verdict
        finally:
            for request in requests.values():
                request.cancel()

    async def _request(self, member: ClusterMember, own: tuple[int, int]) -> _Report | None:
        """Return a member's report. ``own`` is the index and term of the last applied entry."""
        path, local = f"{PATH}{own[0]}", self._cluster.local
        pair = self._pairs.get((min(local, member.id), max(local, member.id)))
        if pair is not None and not pair.same_state:
            path += f"/{self._raft.log.first_index()}"  # before anybody is outvoted
        try:
            fields = json_of(await self._peers.request(member.peer_urls, path))
            # Another member may have taken over the URL, and must not be counted twice.
            if fields["member"] != member.id:
                return None
            # It is far behind, or runs on its own, like a founder that has lost its directory.
            if local not in fields["members"]:
                return None
            rows = [Checkpoint(*map(int, row)) for row in fields["checkpoints"][: 2 * MAX_SENT]]
            if local in fields["outliers"]:
                self.on_accused()
            if fields["is_copy"]:
                self.copies.add(member.id)
            else:
                self.copies.discard(member.id)
            index, term = map(int, fields["applied"])
            theirs = (index, term), (own[0], int(fields["term_at_index"]))
            is_forked = local in fields["forked"] or any(_contradict(own, one) for one in theirs)
            first, last, checksum = fields["entries"]
            is_forked = is_forked or self._has_other_entries(int(first), int(last), checksum)
            epoch, base = int(fields["epoch"]), int(fields["base"])
            return _Report(epoch, base, {row.applied: row for row in rows}, is_forked)
        except (ValueError, TypeError, KeyError, OverflowError):
            return None

    def _judge(self, reports: dict[MemberID, _Report]) -> Verdict:
        local, members, voters = self._cluster.local, self._cluster.members, self._cluster.voters()
        # One side has lost committed entries, and it may be the majority.
        self.forked.update(id for id, one in reports.items() if one.is_forked)
        self.forked.intersection_update(voters)
        if self.forked:
            return Verdict(Outcome.DISPUTED, frozenset(self.forked))
        own = self._checkpoints.find({i for one in reports.values() for i in one.checkpoints})
        epoch, base = self._checkpoints.epoch, self._checkpoints.base
        reports[local] = _Report(epoch, base, {row.applied: row for row in own})
        self._pairs = {ids: pair for ids, pair in self._pairs.items() if set(ids) <= members.keys()}
        compared = {ids for ids in combinations(sorted(reports), 2) if self._update(ids, reports)}

        def judge_by(is_same: Callable[[_Pair], bool]) -> Verdict:
            def equal(one: MemberID, other: MemberID) -> bool | None:
                ids = (min(one, other), max(one, other))
                # A difference stands until it is disproved, but an agreement has to be recent.
                if ids in self._pairs and not is_same(self._pairs[ids]):
                    return False
                return ids in compared or None

            return judge(local, members, voters, equal, copies=self.copies)

        # Until etcd 3.5 has left the cluster, each member has inherited other details from it.
        version = parse_version(self._cluster.version)
        ignores_details = version is not None and version < Version(3, 6)
        verdict = judge_by(lambda pair: pair.same_state and (pair.same_details or ignores_details))
        if verdict.outcome is Outcome.DISPUTED:
            verdict = judge_by(lambda pair: pair.same_state)
        if verdict.is_unanimous and all(pair.same_state for pair in self._pairs.values()):
            self._adopt_base(min(voters, key=lambda id: reports[id].base), reports)
        return self._remember_outvoted(verdict)

    def _adopt_base(self, source: MemberID, reports: dict[MemberID, _Report]) -> None:
        """Continue with the sum of another member. Between members with different bases, the first
        comparison after a start has to accept any difference."""
        local, base = self._cluster.local, reports[source].base
        if base != self._checkpoints.base:
            offset = self._pairs[min(local, source), max(local, source)].offset
            self._checkpoints.rebase(base, offset if source < local else -offset)

    def _remember_outvoted(self, verdict: Verdict) -> Verdict:
        """A difference that a majority has decided does not become a dispute when a member of that
        majority stops."""
        if verdict.outcome is Outcome.AGREED:
            self._outvoted = set(verdict.differing)
        self._outvoted &= verdict.differing
        undecided = verdict.differing.intersection(self._cluster.voters()) - self._outvoted
        if verdict.outcome is Outcome.DISPUTED and not undecided:
            return verdict._replace(outcome=Outcome.UNKNOWN)
        return verdict

    def _update(self, ids: tuple[MemberID, MemberID], reports: dict[MemberID, _Report]) -> bool:
        """Compare two members at their latest common index. Return whether that was possible."""
        one, other = reports[ids[0]], reports[ids[1]]
        epochs, last = (one.epoch, other.epoch), self._pairs.get(ids)
        if last is not None and last.epochs != epochs:
            last = None
        index = max(one.checkpoints.keys() & other.checkpoints.keys(), default=0)
        if index < (1 if last is None else last.applied):
            return False
        a, b = one.checkpoints[index], other.checkpoints[index]
        offset = 0
        if one.base != other.base:
            offset = a.records - b.records if last is None else last.offset
        same_state = (a.revision, a.tables, a.records - offset) == (b.revision, b.tables, b.records)
        self._pairs[ids] = _Pair(epochs, index, offset, same_state, a.details == b.details)
        return True


def _contradict(one: tuple[int, int], other: tuple[int, int]) -> bool:
    """Whether two entries, each an index and a term, cannot be in the same log. Terms never
    decrease in a log. The term 0 is unknown."""
    (index, term), (later_index, later_term) = sorted((one, other))
    if not (term and later_term):
        return False
    return term != later_term if index == later_index else term > later_term
