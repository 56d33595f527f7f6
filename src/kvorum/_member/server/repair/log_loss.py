"""Finds out whether this member's log has lost something that other members rely on.

A log whose end became zeros, or a directory from an earlier machine image, looks like that of a
member that was merely down. The member would vote twice in a term, or help to elect a leader
without acknowledged writes. But the other members remember, so a starting member queries them.
See "Protocol-Aware Recovery for Consensus-Based Storage" (Alagappan et al., FAST 2018).

- A vote or an acknowledgement is on disk before it is sent. If another member has received one
  that the log lacks, the log is lost.
- A leader sends entries before they are on its own disk, so lacking those is normal after a crash.
  But they may have been committed with its help. So the member does not vote for any candidate that
  lacks them, including itself.
- A member that does not respond may have a URL that this member has forgotten. So this one
  abstains from elections until the other has had time to connect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, NamedTuple

from kvorum._common.log import get_logger
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.peer.handshake import ClusterLineageID
from kvorum._member.peer.http_client import HttpClientResponse
from kvorum._member.raft.core import Raft
from kvorum._member.raft.types import NONE, EntryID, Message, MsgType
from kvorum._member.server.errors import BadDataDirectoryError, LogLossError
from kvorum._member.server.repair.cluster_lineage import UNKNOWN
from kvorum._member.server.repair.peer_client import (
    STATUS_NOT_KVORUM,
    PeerClient,
    make_json_response,
    parse_json_response,
)
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse, text_response

POLL_SECONDS: Final = 0.25
"""How often a starting member queries the others while there is no leader."""
ABSTAIN_SECONDS: Final = 1.5
"""How long a starting member stays out of elections while another one has not responded. A
running member tries to connect at least once a second, and then announces its peer URLs."""
WARNING_INTERVAL_SECONDS: Final = 10.0
ACKNOWLEDGEMENTS_PATH: Final = "/kvorum/acknowledgements/"
"""Followed by the ID of the requesting member, in hex."""
_EMPTY_HISTORY: Final = ClusterLineageID(UNKNOWN, 1)

lg = get_logger(__name__)


@dataclass(slots=True)
class _PeerAckState:
    """The last term in which a member has voted, and the last entry that it has acknowledged, with
    the term in which it did so."""

    vote_term: int = 0
    ack_term: int = 0
    ack_index: int = 0


class PeerAckReport(NamedTuple):
    """A peer's report about this member: the votes and acknowledgements that the peer has received
    from it, the last entry on the peer's disk, the peer's last committed entry, and whether this
    member is the only voter. ``ack_entry_term`` is the term of the acknowledged entry, or 0 if it
    is unknown. ``origin`` and ``first_revision`` are the peer's `ClusterLineageID`. With
    ``would_stop``, the peer has forgotten its cluster, and stops once this member connects."""

    member: int
    vote_term: int
    ack_term: int
    ack_index: int
    ack_entry_term: int
    last_term: int
    last_index: int
    commit_term: int
    commit_index: int
    is_only_voter: int
    origin: int
    first_revision: int
    would_stop: int = 0

    @property
    def history(self) -> ClusterLineageID:
        return ClusterLineageID(self.origin, self.first_revision)


def parse_ack_report(response: HttpClientResponse | None) -> PeerAckReport | None:
    """Return the content of a response to `ACKNOWLEDGEMENTS_PATH`, or None if there is no valid
    one."""
    try:
        fields: Any = PeerAckReport._field_defaults | parse_json_response(response)
        return PeerAckReport._make([int(fields[name]) for name in PeerAckReport._fields])
    except (ValueError, TypeError, KeyError, OverflowError):
        return None


class AckTracker:
    """Remembers the votes and acknowledgements that this member has received since it started."""

    def __init__(self, cluster: RaftCluster) -> None:
        self._cluster = cluster
        self._received: dict[MemberID, _PeerAckState] = {}

    def get(self, member: MemberID) -> _PeerAckState:
        return self._received.get(member, _PeerAckState())

    def record_message(self, message: Message) -> None:
        """Remember what another member had on its disk when it sent a message."""
        kind = message.type
        is_ack = kind is MsgType.APP_RESP
        # A leader has voted for itself.
        is_vote = kind is MsgType.HEARTBEAT or kind is MsgType.VOTE or kind is MsgType.VOTE_RESP
        if message.reject or not (is_ack or is_vote):
            return  # the member may not have written anything yet
        received = self._received.get(message.from_)
        if received is None:
            if message.from_ not in self._cluster.members:
                return
            received = self._received[message.from_] = _PeerAckState()
        if is_vote:
            received.vote_term = max(received.vote_term, message.term)
        elif message.term > received.ack_term:
            received.ack_term, received.ack_index = message.term, message.index
        elif message.term == received.ack_term and message.index > received.ack_index:
            received.ack_index = message.index


@dataclass(eq=False, repr=False, kw_only=True)
class LogLossDetector:
    """Checks this member's log against its peers, and responds to their checks.

    The members in ``ignored`` have been removed, and may have continued as another cluster.
    ``known_urls`` are queried until there is a member list. The checks raise LogLossError, or
    BadDataDirectoryError if the files are intact, but may belong elsewhere.
    """

    raft: Raft
    cluster: RaftCluster
    peers: PeerClient
    acks: AckTracker
    get_history_id: Callable[[], ClusterLineageID]
    would_stop_for: Callable[[MemberID], bool]
    ignored: frozenset[MemberID]
    known_urls: Sequence[str]

    def __post_init__(self) -> None:
        self._has_caught_up = False
        self._pending_peers: set[MemberID] = set()
        self._announced_urls: dict[MemberID, Sequence[str]] = {}
        """The URLs that each member gave when it connected. The member list may be older."""

    def handle_request(self, request: HttpRequest) -> HttpResponse:
        """Send a starting member a `PeerAckReport` about itself."""
        try:
            member = MemberID(int(request.path.removeprefix(ACKNOWLEDGEMENTS_PATH), 16))
        except ValueError:
            return text_response(400, "not a member ID")
        raft, received = self.raft, self.acks.get(member)
        log, last_index = raft.log, raft.log.storage.last_index()
        # A later leader may have replaced the entry.
        ack_entry_term = (
            log.term(Index(received.ack_index)) if raft.term == received.ack_term else 0
        )
        report = PeerAckReport(
            member=raft.id,
            # This member's own vote survives a restart, and proves that the candidate reached that
            # term.
            vote_term=max(received.vote_term, raft.term if raft.vote == member else 0),
            ack_term=received.ack_term,
            ack_index=received.ack_index,
            ack_entry_term=ack_entry_term or 0,
            last_term=log.storage.term(last_index),
            last_index=last_index,
            commit_term=log.term(log.committed) or 0,
            commit_index=log.committed,
            is_only_voter=int(self.cluster.voters() == [member]),
            origin=self.get_history_id().origin,
            first_revision=self.get_history_id().first_revision,
            would_stop=int(self.would_stop_for(member)),
        )
        return make_json_response(report._asdict())

    async def check_before_start(self) -> None:
        """Ask the other members whether this one has forgotten anything, or is already running.
        Call this before listening for them."""
        others = self._get_other_members()
        local_member = self.cluster.members.get(self.cluster.local)
        # Unrelated single members with the default settings have the same ID and peer URL.
        own_urls = local_member.peer_urls if local_member is not None and others else ()
        voter_urls = [url for other in others if not other.is_learner for url in other.peer_urls]
        # With slow DNS, every query would time out, and this member would start unchecked.
        await asyncio.gather(*map(self.peers.http.wait_for_dns, (own_urls, voter_urls)))
        await self._check_not_already_running(own_urls)
        # A learner may have been promoted, but a sole voter's start is not delayed for that.
        if any(not member.is_learner for member in others):
            self._pending_peers = {member.id for member in others}
            self.raft.is_abstaining = True
        await self._check_with_all_peers()

    async def poll_until_caught_up(self) -> None:
        """Keep querying the others while there is no leader, because one that knows of lost entries
        may start late."""
        loop = asyncio.get_running_loop()
        loop.call_later(ABSTAIN_SECONDS, self._stop_abstaining)
        warn_at = loop.time() + WARNING_INTERVAL_SECONDS
        while not self._has_caught_up:
            await asyncio.sleep(POLL_SECONDS)
            if not self.raft.lead:
                await self._check_with_all_peers()
                if loop.time() >= warn_at:
                    warn_at = loop.time() + WARNING_INTERVAL_SECONDS
                    self._log_vote_restriction()

    def record_peer_urls(self, member: MemberID, urls: Sequence[str]) -> bool:
        """Remember the URLs that a member has announced, because this one may have forgotten them.
        Return whether `check_with_peers` should query them now."""
        is_first = member not in self._announced_urls
        self._announced_urls[member] = urls
        return is_first and not self._has_caught_up

    def _get_other_members(self) -> list[ClusterMember]:
        return [other for other in self.cluster.remote_members() if other.id not in self.ignored]

    async def _check_with_all_peers(self) -> None:
        listed = [url for other in self._get_other_members() for url in other.peer_urls]
        urls = chain(listed, *self._announced_urls.values())
        reports = await self.check_with_peers(
            set(urls) if self.cluster.members else self.known_urls
        )
        self._check_history(reports)

    async def check_with_peers(self, urls: Iterable[str]) -> list[PeerAckReport]:
        """Check the log against the members at these URLs. Return the reports of those that have
        responded."""
        responses = await asyncio.gather(*[self._fetch_report(url) for url in sorted(urls)])
        if self._has_caught_up:
            return []  # one member's word does not stop a member that a quorum has accepted
        ignored = self.ignored | {self.raft.id}
        reports = [report for report in responses if report and report.member not in ignored]
        for report in reports:
            if not self.get_history_id().conflicts_with(report.history):
                self._check_acks_against_log(report)
                self._restrict_votes(report)
                self._stop_waiting_for([MemberID(report.member)])
        return reports

    def _stop_waiting_for(self, members: Iterable[MemberID]) -> None:
        self._pending_peers.difference_update(members)
        self.raft.is_abstaining = bool(self._pending_peers)

    def _stop_abstaining(self) -> None:
        """Take part in elections, although some members have not responded."""
        self._stop_waiting_for(list(self._pending_peers))

    async def _check_not_already_running(self, urls: Iterable[str]) -> None:
        for url in urls:
            report = await self._fetch_report(url)
            if report is not None and report.member == self.raft.id:
                raise BadDataDirectoryError(
                    f"the data directory is a copy: its member {self.raft.id:x} is running at"
                    f" {url}. To add a member, run `kvorumctl member add`, and start it with an"
                    " empty directory"
                )

    async def _fetch_report(self, url: str) -> PeerAckReport | None:
        response = await self.peers.request([url], f"{ACKNOWLEDGEMENTS_PATH}{self.raft.id:x}")
        if response is not None and response.status == STATUS_NOT_KVORUM:
            self._stop_waiting_for(
                member.id for member in self.cluster.remote_members() if url in member.peer_urls
            )
        return parse_ack_report(response)

    def _check_history(self, reports: list[PeerAckReport]) -> None:
        """Refuse to start next to a member with another history, unless a majority shares this
        one. Otherwise, only an operator knows which of the two is current."""
        history, voters = self.get_history_id(), self.cluster.voters()
        conflicting = [report for report in reports if history.conflicts_with(report.history)]
        agreeing = {self.raft.id, *(r.member for r in reports if r not in conflicting)}
        # Members that have lost their directories agree with each other, too.
        if history != _EMPTY_HISTORY and len(agreeing.intersection(voters)) > len(voters) // 2:
            return
        for report in conflicting:
            # A first member that has lost its directory serves an empty store until we connect.
            if report.history != _EMPTY_HISTORY and not report.would_stop:
                raise BadDataDirectoryError(
                    f"the cluster was restored or created again, and either this member or member"
                    f" {report.member:x} has files from before that. If it is the other member,"
                    " stop all former members first. If it is this one, and the others are serving,"
                    " move its data directory away, and start it with"
                    " --initial-cluster-state=existing"
                )

    def _check_acks_against_log(self, report: PeerAckReport) -> None:
        term, last_index = self.raft.term, self.raft.log.last_index()
        seen_term = max(report.vote_term, report.ack_term)
        if seen_term > term:
            lost = f"a message from this member in term {seen_term}"
        # Term 1 has no election, but etcdutl's restore records a vote in it.
        elif 1 < report.vote_term == term and self.raft.vote == NONE:
            lost = "a vote from this member in that term"
        elif report.ack_term == term and not self._has_acknowledged_entry(report):
            lost = f"this member's acknowledgement of entry {report.ack_index}"
        elif (
            report.is_only_voter
            and self.cluster.voters() == [self.raft.id]
            and report.commit_index > last_index
        ):
            lost = f"entry {report.commit_index}, which only this member can have committed"
        else:
            return
        # Only a restore takes a snapshot before the first election.
        if term == 1 and self.raft.log.first_index() > 1:
            raise BadDataDirectoryError(
                f"this member was restored, but member {report.member:x} still knows it from"
                " before. Stop all former members before you start a restored one. If the others"
                " are the restored cluster, and this directory was rolled back, delete it, and"
                " start with --initial-cluster-state=existing"
            )
        raise LogLossError(
            f"the log ends at entry {last_index} in term {term}, but member {report.member:x} has"
            f" received {lost}"
        )

    def _has_acknowledged_entry(self, report: PeerAckReport) -> bool:
        """Whether the log has the acknowledged entry. An earlier version of the log may be long
        enough, but have a different, uncommitted entry at that index."""
        log, index = self.raft.log, Index(report.ack_index)
        if index > log.last_index():
            return False
        # No rollback changes a committed entry. If this one differs, the others have lost writes,
        # and the `peer_comparison` reports a fork.
        if index <= log.committed:
            return True
        return not report.ack_entry_term or log.term(index) in (None, report.ack_entry_term)

    def _restrict_votes(self, report: PeerAckReport) -> None:
        raft = self.raft
        # No correct election is won without a committed entry, so requiring it costs nothing.
        required = EntryID(Term(report.commit_term), Index(report.commit_index))
        may_have_led = report.last_term == raft.term and raft.vote == raft.id
        # A voter can win with its own entries. A learner cannot, so it could block all elections.
        if may_have_led and report.member in self.cluster.voters():
            required = max(required, EntryID(Term(report.last_term), Index(report.last_index)))
        if required > max(raft.min_last_entry, raft.log.last_entry_id()):
            raft.min_last_entry = required
            lg.info(
                "voting only for members that have this entry",
                term=required.term,
                index=required.index,
                known_by=f"{report.member:x}",
            )

    def _log_vote_restriction(self) -> None:
        """Log why there is no leader, if the vote restriction may be the cause."""
        required = self.raft.min_last_entry
        if required > self.raft.log.last_entry_id():
            lg.warn(
                "not voting for members that lack an entry which may have been acknowledged. Start"
                " all other members. If you cannot, and this member's files were not rolled back,"
                " restart this member",
                term=required.term,
                index=required.index,
            )

    def on_caught_up(self) -> None:
        """End the checks, and vote by Raft's usual rules again."""
        self._has_caught_up = True
        self._stop_abstaining()
        self.raft.min_last_entry = EntryID(Term(0), Index(0))
