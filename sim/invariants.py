"""Safety invariants that are checked after every event.

The checker keeps a single history for the entire run. This history records the votes, the leaders,
the committed entries and the effect of each entry. A member must never contradict the history, and
any state that it has acknowledged must survive a restart. The properties are named as in figure 3
of the Raft paper.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from kvorum._common.types import Index, MemberID
from kvorum._member.backend import BackendError
from kvorum._member.raft.types import NO_LIMIT, Entry, EntryType, Message, MsgType, StateType
from kvorum._member.server.errors import ClusterJoinError, DivergedDatabaseError, StartError
from kvorum._member.wal.errors import WALError
from sim.process import SimProcess

if TYPE_CHECKING:
    from kvorum._member.raft.core import Raft
    from kvorum._member.raft.tracker import MembershipConfig
    from sim.cluster import SimCluster
    from sim.member import SimMember


CHECKED_TAIL_ENTRIES: Final = 20
"""After each event, this many entries are checked at the end of the log."""


@dataclass(slots=True)
class ObservedMemberState:
    """The state of a running member when it was last checked."""

    member: SimMember
    raft: Raft
    term: int
    commit: int
    applied: int
    revision: int
    config: MembershipConfig
    last_leader_term: int = 0


@dataclass(slots=True)
class AcknowledgedRaftState:
    """The term and log index that a member has acknowledged to its peers as durable."""

    term: int = 0
    acked_term: int = 0
    acked_index: int = 0


@dataclass(slots=True)
class ObservedRaftHistory:
    """What has happened in the cluster so far. Every member must be consistent with this
    history."""

    leaders: dict[int, MemberID] = field(default_factory=dict)
    votes: dict[tuple[MemberID, int], MemberID] = field(default_factory=dict)
    terms: dict[int, int] = field(default_factory=dict)
    """The term of each committed entry, keyed by index."""
    last_commit_by_term: dict[int, int] = field(default_factory=dict)
    """The highest index committed during each term."""
    contents: dict[int, tuple[int, int, int]] = field(default_factory=dict)
    """The (term, type, checksum) of each applied entry, keyed by index."""
    request_indexes: dict[bytes, int] = field(default_factory=dict)
    """The index of each applied request, keyed by its bytes, which include its ID."""
    previous_terms: dict[tuple[int, int], int] = field(default_factory=dict)
    """Maps an entry's (index, term) to the term of the preceding entry."""
    revisions: dict[int, int] = field(default_factory=dict)
    """Maps an applied index to the store revision that was observed at that index."""
    table_digests: dict[int, int] = field(default_factory=dict)
    """Maps an applied index to the digest of the small backend tables at that index."""
    records: dict[bytes, bytes] = field(default_factory=dict)
    """The MVCC records, keyed by encoded revision."""
    applied_at: dict[int, float] = field(default_factory=dict)
    """Maps each revision to the earliest time at which any member applied it."""
    configurations: dict[int, object] = field(default_factory=dict)
    revoked: dict[int, float] = field(default_factory=dict)
    """Maps each lease ID to the earliest time at which any member revoked the lease."""


class InvariantChecker:
    """Checks members against the cluster's history, and collects failures in ``violations``."""

    def __init__(self, cluster: SimCluster) -> None:
        self.history = ObservedRaftHistory()
        self.violations: list[str] = []
        self.applied_entries = 0
        self._cluster = cluster
        self._observed: dict[SimProcess, ObservedMemberState] = {}
        self._acked: dict[MemberID, AcknowledgedRaftState] = {}
        self._read_requested_at: dict[bytes, float] = {}
        self._confirmed_at: dict[tuple[MemberID, int], float] = {}
        """When each member last told the leader of a term that it still follows it."""

    def report_violation(self, text: str) -> None:
        if len(self.violations) < 20:
            self.violations.append(f"at {self._cluster.scheduler.now:.6f}: {text}")
            self._cluster.trace(f"VIOLATION {text}")

    # Process lifecycle

    def on_member_boot(self, member: SimMember) -> None:
        """Start tracking a member that has loaded its state but is not yet participating in
        Raft."""
        server, process = member.server, member.process
        assert server is not None
        assert process is not None
        raft: Raft = server.consensus.raft._node.raft
        observed = ObservedMemberState(
            member,
            raft,
            raft.term,
            raft.log.committed,
            server.consensus.applier.index,
            server.state.store.rev,
            raft.tracker.config,
        )
        self._observed[process] = observed
        self._check_durability(member, raft)
        self._instrument_applier(observed, server)
        self._instrument_lessor(server)
        self._instrument_read_requests(raft)
        self._instrument_quorum_checks(server.consensus.raft._node)

    def on_member_exit(self, member: SimMember) -> None:
        assert member.process is not None
        self._observed.pop(member.process, None)

    def is_removed(self, member: SimMember) -> bool:
        """Return whether any running member has applied this member's removal."""
        if member.may_be_corrupt:
            return False  # a corrupt member is replaced by a new one on the same machine
        removed = [
            m.server.state.cluster.removed for m in self._cluster.members if m.alive and m.server
        ]
        return any(member.id in ids for ids in removed)

    def is_expected_failure(self, member: SimMember, error: BaseException) -> bool:
        """Return whether a fatal error is expected because the member was removed, had a disk fault
        or could not join the cluster yet."""
        # Members never diverge in a correct run, so DivergedDatabaseError is unexpected even if the
        # disk was corrupted.
        is_corruption = isinstance(error, BackendError | StartError | WALError)
        is_corruption = is_corruption and not isinstance(error, DivergedDatabaseError)
        has_disk_fault = member.disk.failed or (member.may_be_corrupt and is_corruption)
        return has_disk_fault or self.is_removed(member) or isinstance(error, ClusterJoinError)

    def _check_durability(self, member: SimMember, raft: Raft) -> None:
        """Check that a restarted member still has all the state that it acknowledged."""
        acked = self._acked.setdefault(raft.id, AcknowledgedRaftState())
        if raft.term < acked.term:
            self.report_violation(f"{member} forgot term {acked.term}, it is back at {raft.term}")
        if raft.term == acked.acked_term and raft.log.last_index() < acked.acked_index:
            self.report_violation(
                f"{member} forgot entries: it acknowledged {acked.acked_index} in term"
                f" {acked.acked_term}, its log ends at {raft.log.last_index()}"
            )
        log = raft.log
        entries = log.entries_from(log.first_index(), NO_LIMIT)
        self._check_log_matching(
            f"{member} starts with", log.term(Index(log.first_index() - 1)), entries
        )
        voted = self.history.votes.get((raft.id, raft.term))
        if voted is not None and raft.vote != voted:
            self.report_violation(f"{member} forgot its vote for {voted:x} in term {raft.term}")

    # Messages

    def on_message_sent(self, message: Message) -> None:
        """Check an outgoing Raft message and record the state that it acknowledges."""
        kind = message.type
        if kind is MsgType.APP:
            self._check_log_matching(f"{message.from_:x} sends", message.log_term, message.entries)
        elif kind is MsgType.APP_RESP and not message.reject:
            acked = self._acked.setdefault(message.from_, AcknowledgedRaftState())
            acked.term = max(acked.term, message.term)
            if message.term > acked.acked_term:
                acked.acked_term, acked.acked_index = message.term, message.index
            acked.acked_index = max(acked.acked_index, message.index)
            # A former leader only gets an empty response, which tells it the new term.
            if message.index and self.history.leaders.get(message.term) != message.to:
                self.report_violation(
                    f"{message.from_:x} accepts entries from {message.to:x}, which does not lead"
                    f" in term {message.term}"
                )
        elif kind is MsgType.VOTE_RESP and not message.reject:
            acked = self._acked.setdefault(message.from_, AcknowledgedRaftState())
            acked.term = max(acked.term, message.term)
            self._check_one_vote_per_term(message.from_, message.term, message.to)
        elif kind is MsgType.VOTE:  # a candidate's own vote must also survive a crash
            acked = self._acked.setdefault(message.from_, AcknowledgedRaftState())
            acked.term = max(acked.term, message.term)
            self._check_one_vote_per_term(message.from_, message.term, message.from_)
        elif kind is MsgType.HEARTBEAT_RESP:
            self._confirmed_at[message.from_, message.term] = self._cluster.scheduler.now

    def _instrument_read_requests(self, raft: Any) -> None:
        """Observe requests and responses as they are queued, because the term and the
        configuration may change before they are sent."""
        send = raft.send

        def send_and_record(message: Message) -> None:
            send(message)
            if message.type is MsgType.READ_INDEX and message.entries:
                self._record_read_request(message)
            elif message.type is MsgType.READ_INDEX_RESP:
                self._check_read_quorum(raft.id, raft.term, message.entries[0].data)

        raft.send = send_and_record

    def _record_read_request(self, message: Message) -> None:
        now = self._cluster.scheduler.now
        self._read_requested_at.setdefault(message.entries[0].data, now)
        for observed in self._observed.values():
            if observed.raft.id == message.from_:
                self._confirmed_at[message.from_, observed.raft.term] = now

    def _instrument_quorum_checks(self, node: Any) -> None:
        """Also check the read indexes that a leader requests in order to renew leases."""
        read_index, take_read_states = node.read_index, node.take_read_states
        terms: dict[bytes, int] = {}

        def record_and_request(context: bytes) -> None:
            self._read_requested_at[context] = self._cluster.scheduler.now
            terms[context] = node.raft.term
            read_index(context)

        def take_and_check() -> Any:
            states = take_read_states()
            for state in states:
                if state.context in terms:
                    self._check_read_quorum(node.raft.id, terms[state.context], state.context)
            return states

        node.read_index, node.take_read_states = record_and_request, take_and_check

    def _check_read_quorum(self, leader_id: MemberID, term: int, context: bytes) -> None:
        """Check that a majority has confirmed the leader's term since a read was requested."""
        requested_at = self._read_requested_at.get(context)
        if requested_at is None:  # the request was forged
            return
        has_confirmed = {
            member: self._confirmed_at.get((member, term), -1.0) >= requested_at
            for member in self._acked
        } | {leader_id: True}
        for leader in self._observed.values():
            configs = leader.config, leader.raft.tracker.config
            if leader.raft.id == leader_id and not any(
                _may_have_quorum(config, has_confirmed) for config in configs
            ):
                self.report_violation(f"{leader.member} confirms a read without a majority")

    def _check_log_matching(
        self, context: str, previous_term: int | None, entries: Iterable[Entry]
    ) -> None:
        """Check log matching: entries with the same index and term have the same predecessor."""
        previous_terms = self.history.previous_terms
        for entry in entries:
            expected = previous_terms.setdefault((entry.index, entry.term), previous_term or 0)
            if previous_term is not None and expected != previous_term:
                self.report_violation(
                    f"{context} {entry.term}/{entry.index} after term {previous_term}, elsewhere it"
                    f" comes after term {expected}"
                )
                return
            previous_term = entry.term

    def _check_one_vote_per_term(self, member: MemberID, term: int, candidate: MemberID) -> None:
        """Check election safety: a member votes for at most one candidate per term."""
        first = self.history.votes.setdefault((member, term), candidate)
        if first != candidate:
            self.report_violation(
                f"{member:x} voted for {first:x} and {candidate:x} in term {term}"
            )

    # After every event

    def check_after_event(self, process: SimProcess) -> None:
        observed = self._observed.get(process)
        if observed is None:
            return
        raft = observed.raft
        commit = raft.log.committed
        if raft.term != observed.term:
            if raft.term < observed.term:
                self.report_violation(
                    f"{observed.member} went from term {observed.term} to {raft.term}"
                )
            observed.term = raft.term
        if commit != observed.commit:
            self._check_commit_advance(observed, commit)
        observed.config = raft.tracker.config
        storage: Any = raft.log.storage
        terms = [entry.term for entry in storage._entries[-CHECKED_TAIL_ENTRIES:]]
        if terms != sorted(terms):
            self.report_violation(
                f"{observed.member} has entries of an earlier term after later ones: {terms}"
            )
        if raft.state is StateType.LEADER and observed.last_leader_term != raft.term:
            observed.last_leader_term = raft.term
            self._check_new_leader(observed)

    def _check_new_leader(self, observed: ObservedMemberState) -> None:
        """Check election safety and leader completeness."""
        raft, term = observed.raft, observed.raft.term
        first = self.history.leaders.setdefault(term, raft.id)
        self._cluster.trace(f"{observed.member} leads in term {term}")
        if first != raft.id:
            self.report_violation(f"{first:x} and {raft.id:x} both lead in term {term}")
        self._check_one_vote_per_term(raft.id, term, raft.id)
        self._check_leader_completeness(observed)

    def _check_leader_completeness(self, observed: ObservedMemberState) -> None:
        """Check that a leader has all the entries that were committed in earlier terms. Later terms
        are not checked, because a paused member may only learn that it won an election after a
        newer leader has taken over."""
        log, terms = observed.raft.log, self.history.terms
        earlier = [
            index
            for term, index in self.history.last_commit_by_term.items()
            if term < observed.raft.term
        ]
        for index in range(max(log.first_index(), 1), max(earlier, default=0) + 1):
            if index in terms and log.term(index) != terms[index]:  # type: ignore[arg-type]
                self.report_violation(
                    f"{observed.member} leads in term {observed.raft.term} with term"
                    f" {log.term(index)} at {index}, committed with {terms[index]}"  # type: ignore[arg-type]
                )
                return

    def _check_commit_advance(self, observed: ObservedMemberState, commit: int) -> None:
        """Check state machine safety at commit time: the entry committed at each index has the same
        term on all members."""
        if commit < observed.commit:
            self.report_violation(
                f"{observed.member} went from commit {observed.commit} to {commit}"
            )
        log, terms = observed.raft.log, self.history.terms
        has_new_commits = False
        for index in range(max(observed.commit + 1, log.first_index()), commit + 1):
            term = log.term(index)  # type: ignore[arg-type]
            if term is None:
                continue
            expected = terms.get(index)
            if expected is None:
                terms[index] = term
                has_new_commits = True
            elif expected != term:
                self.report_violation(
                    f"{observed.member} commits {term}/{index}, others have {expected}/{index}"
                )
        observed.commit = commit
        if has_new_commits:
            # The leader is always the first to see a new commit, so the entry was committed in this
            # member's current term. Other members learn of the commit afterward, possibly in a
            # later term.
            last_commits, current_term = self.history.last_commit_by_term, observed.raft.term
            last_commits[current_term] = max(commit, last_commits.get(current_term, 0))
            self._check_leaders_have_entry(commit)
            if observed.raft.state is StateType.LEADER:
                self._check_commit_quorum(observed, commit)

    def _check_commit_quorum(self, observed: ObservedMemberState, index: int) -> None:
        """Check that a leader only commits an entry if it is from the leader's own term (section
        5.4.2 of the Raft paper) and a majority has persisted it.

        The current event may have changed the membership, so a majority of either the old or the
        new configuration is accepted. Members that are down are assumed to have the entry.
        """
        raft = observed.raft
        term = raft.log.term(index)  # type: ignore[arg-type]
        if term != raft.term:
            self.report_violation(
                f"{observed.member} in term {raft.term} commits {term}/{index} by counting"
            )
        running = {peer.raft.id: peer.raft for peer in self._observed.values()}
        has_entry = {
            member_id: _has_entry_on_disk(other, index, term)
            for member_id, other in running.items()
        }
        if not any(
            _may_have_quorum(config, has_entry) for config in (observed.config, raft.tracker.config)
        ):
            self.report_violation(
                f"{observed.member} commits {term}/{index}, which no majority has on disk"
            )

    def _check_leaders_have_entry(self, index: int) -> None:
        """Check that any current leader from a later term has the newly committed entry (leader
        completeness)."""
        term = self.history.terms.get(index)
        for observed in self._observed.values():
            raft = observed.raft
            if raft.state is not StateType.LEADER or term is None or raft.term <= term:
                continue
            actual = raft.log.term(index)  # type: ignore[arg-type]
            if (actual is not None and actual != term) or raft.log.last_index() < index:
                self.report_violation(
                    f"{observed.member} leads in term {raft.term} without the committed"
                    f" {term}/{index}"
                )

    # Applying entries

    def _instrument_applier(self, observed: ObservedMemberState, server: Any) -> None:
        apply: Callable[..., Any] = server.consensus.applier.apply

        def apply_and_check(
            entries: Sequence[Entry], change_conf: Callable[..., Any], until: float
        ) -> Any:
            applied_before = server.consensus.applier.index
            if applied_before != observed.applied:
                self._check_installed_snapshot(observed, applied_before, server.state.store.rev)
            configurations = []

            def record_conf_change(change: object) -> Any:
                configurations.append(change_conf(change))
                return configurations[-1]

            result = apply(entries, record_conf_change, until)
            entries = [entry for entry in entries if entry.index <= server.consensus.applier.index]
            if entries:  # nothing is applied if a corrupt record blocks the first entry
                self._check_applied_entries(observed, entries, server, result)
                self._check_conf_changes(observed, entries, configurations)
            return result

        server.consensus.applier.apply = apply_and_check

    def _check_installed_snapshot(
        self, observed: ObservedMemberState, index: int, revision: int
    ) -> None:
        """Check a member's state after it has installed a snapshot."""
        self._cluster.trace(
            f"{observed.member} has a snapshot of {index} in place of {observed.applied}"
        )
        if index < observed.applied:
            self.report_violation(
                f"{observed.member} went from entry {observed.applied} to {index}"
            )
        observed.applied, observed.revision = index, revision
        self._check_members_agree(observed, self.history.revisions, index, revision)

    def _check_applied_entries(
        self, observed: ObservedMemberState, entries: Sequence[Entry], server: Any, batch: Any
    ) -> None:
        """Check state machine safety: all members apply the same entries in order, with the same
        results."""
        history = self.history
        if entries[0].index != observed.applied + 1:
            self.report_violation(
                f"{observed.member} applies {entries[0].index} after {observed.applied}"
            )
        for entry in entries:
            content = (entry.term, int(entry.type), crc32(entry.data))
            expected = history.contents.get(entry.index)
            if expected is None:
                history.contents[entry.index] = content
                self.applied_entries += 1
                self._check_applied_once(entry)
            elif expected != content:
                self.report_violation(
                    f"{observed.member} applies {content} at {entry.index}, others {expected}"
                    " (term, type, checksum)"
                )
        observed.applied = entries[-1].index
        self._check_members_agree(
            observed, history.revisions, observed.applied, server.state.store.rev
        )
        self._check_members_agree(
            observed, history.table_digests, observed.applied, server.state.digest.essential
        )
        if server.state.store.rev < observed.revision:
            self.report_violation(
                f"{observed.member} went from revision {observed.revision} to"
                f" {server.state.store.rev}"
            )
        observed.revision = server.state.store.rev
        changes = list(batch.changes)
        for bulk in batch.bulk_deletes:
            changes += server.state.store.history(bulk.main, bulk.main)
        for key, _, record, _ in sorted(changes, key=itemgetter(0)):
            revision = int.from_bytes(key[:8], "big")
            history.applied_at.setdefault(revision, self._cluster.scheduler.now)
            if history.records.setdefault(key, record) != record:
                self.report_violation(
                    f"{observed.member} has a different record at revision {key.hex()}"
                )

    def _check_applied_once(self, entry: Entry) -> None:
        first_index = self.history.request_indexes.setdefault(entry.data, entry.index)
        if entry.data and first_index != entry.index:
            self.report_violation(f"entry {entry.index} repeats the request of entry {first_index}")

    def _check_conf_changes(
        self,
        observed: ObservedMemberState,
        entries: Sequence[Entry],
        configurations: Sequence[object],
    ) -> None:
        """Check that each membership change produces the same configuration on all members."""
        changes = [entry.index for entry in entries if entry.type is not EntryType.NORMAL]
        for index, configuration in zip(changes, configurations, strict=True):
            self._check_members_agree(observed, self.history.configurations, index, configuration)

    def _check_members_agree(
        self, observed: ObservedMemberState, by_index: dict[int, Any], index: int, actual: object
    ) -> None:
        first = by_index.setdefault(index, actual)
        if first != actual:
            self.report_violation(
                f"{observed.member} is at {actual} after entry {index}, others at {first}"
            )

    def _instrument_lessor(self, server: Any) -> None:
        revoke: Callable[..., Any] = server.state.lessor.revoke

        def revoke_and_record(lease: int) -> Any:
            keys = revoke(lease)
            self.history.revoked.setdefault(lease, self._cluster.scheduler.now)
            return keys

        server.state.lessor.revoke = revoke_and_record


def _has_entry_on_disk(raft: Raft, index: int, term: int | None) -> bool:
    """Return whether a member has persisted an entry, or a snapshot that covers it.

    This queries the log storage, which mirrors the disk. Raft's own view is not accurate enough: if
    the term changes before a write completes, Raft keeps treating the written entries as unstable.
    """
    if index < raft.log.first_index():
        return True
    storage = raft.log.storage
    return index <= storage.last_index() and storage.term(Index(index)) == term


def _may_have_quorum(config: MembershipConfig, has_entry: dict[MemberID, bool]) -> bool:
    """Return whether a majority of each voter set could have the entry. Voters that are missing
    from ``has_entry`` are assumed to have it."""
    halves = filter(None, (config.voters, config.outgoing))
    return all(sum(has_entry.get(v, True) for v in half) > len(half) // 2 for half in halves)
