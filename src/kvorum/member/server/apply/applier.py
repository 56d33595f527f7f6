"""Applies committed entries one by one, in log order.

`entries` defines what each kind of request does, and nothing else changes the replicated state.
`Applier.apply` returns the effects of the batch (`Applied`). Responses, watches and all other
consequences are left to the subscribers of that value.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from time import perf_counter
from typing import Any

from kvorum.common import errors
from kvorum.common.errors import EtcdError
from kvorum.common.types import Index, Principal, Term
from kvorum.member.backend import CorruptRecord
from kvorum.member.membership import RaftCluster
from kvorum.member.membership.changes import NO_CHANGE
from kvorum.member.mvcc.store import Store
from kvorum.member.raft.types import ConfChange, ConfState, Entry, EntryType
from kvorum.member.server.apply.confchange import apply_conf_change, repeat_conf_change
from kvorum.member.server.apply.entries import StateMachine
from kvorum.member.server.apply.entry_check import examine
from kvorum.member.server.apply.v2request import apply_v2_request
from kvorum.member.server.consensus.applied import REFUSED, Applied
from kvorum.member.server.consensus.proposer import OVER_QUOTA, Proposal, Proposer
from kvorum.member.server.kv.puts import PlainPut
from kvorum.member.server.kv.txn import Unfinished

Authorize = Callable[[str, Any, Principal], None]
"""Called with a request's kind, the request, and the principal who made it. Raises an `EtcdError`
if the principal may not make this request."""


class Applier:
    """Applies committed entries to the state machine.

    ``index`` and ``term`` are those of the last applied entry. They are written to the backend in
    the same transaction as the results of the entries, so a restart applies each entry exactly
    once.
    """

    def __init__(
        self, machine: StateMachine, cluster: RaftCluster, *, store: Store, proposer: Proposer
    ) -> None:
        self.index = Index(0)
        self.term = Term(0)
        self.conf_state = ConfState()
        self.conf_changed = False
        """Whether ``conf_state`` has changed since it was last written to the backend."""
        self.authorize: Authorize | None = None
        """Checks whether a principal may make a request. None while authentication is disabled, so
        that requests are not slowed down."""
        self._machine = machine
        self._handlers = machine.handlers()
        self._cluster = cluster
        self._store = store
        self._proposer = proposer
        # Authentication may already be enabled in the backend.
        self.follow_users()

    def follow_users(self) -> None:
        """Start or stop authorizing requests, from the next entry on, after authentication was
        enabled or disabled."""
        self.authorize = self._machine.authorize if self._machine.checks_users else None
        self._machine.batch.users_changed = True

    def take_over(self, index: Index, term: Term, conf_state: ConfState) -> None:
        """Continue from the database of a leader's snapshot, which has replaced the state. It
        contains the results of all entries up to ``index``."""
        assert index > self.index, (index, self.index)
        self.index, self.term, self.conf_state = index, term, conf_state
        self.conf_changed = True
        self._machine.load_alarms()
        self.follow_users()

    def apply(
        self,
        entries: Sequence[Entry],
        change_conf: Callable[[ConfChange], ConfState],
        until: float = inf,
    ) -> Applied:
        """Apply a batch of entries, and return their effects. ``change_conf`` applies a membership
        change to Raft. After ``until`` (perf_counter), the remaining entries are left out. So is
        an entry that needs a damaged record, with all after it (`Applied.blocked_by`). A request
        with an `Unfinished` response also ends the batch.

        If this raises an exception, the state may be half changed, and the member must stop.
        """
        began = perf_counter()
        # Local names for speed: this loop runs for every request in the cluster.
        handlers = self._handlers
        machine = self._machine
        store = self._store
        batch = machine.batch = Applied()
        requests, counts = batch.requests, batch.counts
        revision = store.rev
        for entry in entries:
            assert entry.index == self.index + 1, (entry.index, self.index)
            local = entry.local
            # The member that proposed or received an entry has already decoded it.
            if isinstance(local, Proposal) and entry.type is EntryType.NORMAL:
                proposal: Proposal | None = local
            else:
                proposal = self._read(entry, change_conf)
            if proposal is not None:
                # Raft keeps the entry in memory for slow followers. They need its bytes, not the
                # decoded request.
                entry.local = None
                kind = proposal.kind
                # If the client is connected to another member, this one can skip the reads of a
                # transaction.
                machine.answering = proposal.id != 0
                machine.call = proposal.pinned
                try:
                    if self.authorize is not None:
                        self.authorize(kind, proposal.request, proposal.caller.principal)
                    if kind == "delete_range" and not machine.prepare(proposal.request, until):
                        entry.local = proposal
                        break
                    proposal.outcome = handlers[kind](proposal.request)
                except EtcdError as error:
                    # A refusal is an outcome like any other: every member refuses the same entry
                    # for the same reason.
                    proposal.outcome = self._refusal(error)
                    kind = _refused(kind, error)
                except CorruptRecord as damage:
                    # Only this member sees the damage, so it must not decide the outcome. Handlers
                    # read what they depend on before they write, so the entry can be repeated.
                    if store.writing:
                        raise
                    entry.local, batch.blocked_by = proposal, damage
                    break
                proposal.revision = store.rev
                requests.append(proposal)
                counts[kind] = counts.get(kind, 0) + 1
            self.index = entry.index
            self.term = entry.term
            # A plain put is always fast. Others may copy megabytes, or scan all keys.
            if proposal is None or isinstance(proposal.request, PlainPut):
                continue
            # Compactions wait for an unfinished response only once its batch has been published.
            if isinstance(proposal.outcome, Unfinished) or perf_counter() >= until:
                break
        self._end_batch(revision)
        batch.seconds = perf_counter() - began
        return batch

    def _end_batch(self, revision: int) -> None:
        """Complete the batch that began at ``revision``."""
        store, batch = self._store, self._machine.batch
        requests = batch.requests
        self._machine.call = None
        # Each request creates at most one new revision. This is checked once for the whole batch,
        # because a check per put would reduce the throughput.
        assert 0 <= store.rev - revision <= len(requests), (revision, store.rev, len(requests))
        assert not store.writing, "an entry has left its transaction open"
        batch.end(self.index, self.term, store.rev)
        if store.changes:
            batch.changes = store.take_changes()

    def pass_over(self, entry: Entry, change_conf: Callable[[ConfChange], ConfState]) -> None:
        """Pass a membership change to Raft if its result came with the leader's database. For all
        other entries, there is nothing left to do."""
        if entry.type is EntryType.CONF_CHANGE:
            self.conf_state = repeat_conf_change(entry, self._cluster, change_conf)
            self.conf_changed = True

    def examine(self, entry: Entry) -> Proposal | None:
        """Check that an entry can be applied, as in `entry_check.examine`, and return its
        request."""
        return examine(entry, self._proposer)

    def _read(
        self, entry: Entry, change_conf: Callable[[ConfChange], ConfState]
    ) -> Proposal | None:
        """Decode an entry that was not decoded before, and return its request. If the entry
        contains no request, apply it and return None."""
        proposal = self.examine(entry)
        if proposal is not None:
            return proposal
        if entry.type is EntryType.CONF_CHANGE:
            self._apply_conf_change(entry, change_conf)
        elif entry.data:
            # A request of the v2 API may set the cluster version, like its counterpart in
            # `entries`.
            before = self._cluster.version
            apply_v2_request(entry.data, self._cluster)
            self._machine.note_version(before)
        else:
            # An empty entry is the first one of a new leader (Raft paper, section 8), so all
            # entries of earlier terms have now been applied.
            self._machine.batch.terms.append(entry.term)
        return None

    def _refusal(self, error: EtcdError) -> Any:
        """Return the outcome of a request that was refused. `errors.NoSpace` is special: if no
        NOSPACE alarm is active, the request was applied, and only its response is an error."""
        if isinstance(error, errors.NoSpace) and not self._machine.no_space:
            return OVER_QUOTA
        # The class is enough, because it has the code and the message. An instance would keep the
        # traceback in memory, and with it the whole request.
        return type(error)

    def _apply_conf_change(
        self, entry: Entry, change_conf: Callable[[ConfChange], ConfState]
    ) -> None:
        done = apply_conf_change(entry, self._cluster, change_conf)
        self.conf_state = done.conf_state
        self.conf_changed = True
        batch = self._machine.batch
        assert (done.refusal is None) is (done.change is not NO_CHANGE), done
        if done.change is not NO_CHANGE:
            batch.members.append(done.change)
        # The entry may come back from the log without the proposal, so the proposal is found by the
        # request's id.
        proposal = self._proposer.waiting.get(done.request)
        if proposal is not None:
            proposal.outcome = b"" if done.refusal is None else type(done.refusal)
            proposal.revision = self._store.rev
            batch.requests.append(proposal)


def _refused(kind: str, error: EtcdError) -> str:
    """Return the name under which a failed request is counted. Like etcd, this counts
    `errors.Compacted` as a success."""
    return kind if isinstance(error, errors.Compacted) else REFUSED + kind
