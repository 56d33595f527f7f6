"""Applies committed entries one by one, in log order.

`state_machine` defines what each kind of request does, and nothing else changes the replicated
state. `Applier.apply` returns the effects of the batch (`AppliedBatch`). Responses, watches and all
other consequences are left to the subscribers of that value.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from time import perf_counter
from typing import Any

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.types import Index, Principal, Term
from kvorum._member.backend import CorruptRecordError
from kvorum._member.membership import RaftCluster
from kvorum._member.membership.conf_change_codec import NO_CHANGE
from kvorum._member.mvcc.store import Store
from kvorum._member.raft.types import ConfChange, ConfState, Entry, EntryType
from kvorum._member.server.apply.confchange import apply_conf_change, replay_conf_change
from kvorum._member.server.apply.entry_validation import validate_entry
from kvorum._member.server.apply.state_machine import StateMachine
from kvorum._member.server.apply.v2request import apply_v2_request
from kvorum._member.server.consensus.applied_feed import REJECTED_PREFIX, AppliedBatch
from kvorum._member.server.consensus.proposer import OVER_QUOTA, Proposal, Proposer
from kvorum._member.server.kv.request_types import KvRequest
from kvorum._member.server.kv.txn import OPS_PER_STEP, DeferredResponse, WriteSteps

AuthorizeCallback = Callable[[str, Any, Principal], None]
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
        self.previous_term = Term(0)
        """The term of the entry before the last leader's first one, or 0 if that is unknown."""
        self.conf_state = ConfState()
        self.conf_changed = False
        """Whether ``conf_state`` has changed since it was last written to the backend."""
        self.authorize: AuthorizeCallback | None = None
        """Checks whether a principal may make a request. None while authentication is disabled, so
        that requests are not slowed down."""
        self._open_steps: WriteSteps | None = None
        self._machine = machine
        self._handlers = machine.build_handlers()
        self._cluster = cluster
        self._store = store
        self._proposer = proposer
        # Authentication may already be enabled in the backend.
        self.refresh_auth_state()

    @property
    def has_open_entry(self) -> bool:
        """Whether the next entry is partly applied. The next call of `apply` must start with it.
        Until it is complete, the backend may be unable to commit."""
        return self._open_steps is not None

    def refresh_auth_state(self) -> None:
        """Start or stop authorizing requests, from the next entry on, after authentication was
        enabled or disabled."""
        self.authorize = self._machine.authorize if self._machine.is_auth_enabled else None
        self._machine.batch.auth_toggled = True

    def resume_from_snapshot(self, index: Index, term: Term, conf_state: ConfState) -> None:
        """Continue from the database of a leader's snapshot, which has replaced the state. It
        contains the results of all entries up to ``index``."""
        assert index > self.index, (index, self.index)
        assert not self.has_open_entry, "an entry is partly applied"
        self.index, self.term, self.conf_state = index, term, conf_state
        self.conf_changed = True
        self._machine.load_alarms()
        self.refresh_auth_state()

    def apply(
        self,
        entries: Sequence[Entry],
        apply_to_raft: Callable[[ConfChange], ConfState],
        deadline: float = inf,
    ) -> AppliedBatch:
        """Apply a batch of entries, and return their effects. ``apply_to_raft`` applies a
        membership change to Raft. The batch ends early at ``deadline`` (perf_counter), even in the
        middle of an entry, or before an entry that needs a corrupt record
        (`AppliedBatch.blocked_by`).

        If this raises an exception, the state may be partially updated, and the member must stop.
        """
        started_at = perf_counter()
        batch = self._machine.batch = AppliedBatch()
        revision = self._store.rev
        # A commit may be waiting for the open entry. It gets its turn before the next one opens.
        for entry in entries[:1] if self.has_open_entry else entries:
            assert entry.index == self.index + 1, (entry.index, self.index)
            local = entry.local
            # The member that proposed or received an entry has already decoded it.
            if isinstance(local, Proposal) and entry.type is EntryType.NORMAL:
                proposal: Proposal | None = local
            else:
                proposal = self._decode_or_apply_entry(entry, apply_to_raft)
            if proposal is not None:
                # A compaction waits for unfinished responses only if their batch was published.
                must_wait = proposal.kind == "compaction" and _has_deferred_response(batch)
                if must_wait or not self._apply_request(proposal, batch, deadline):
                    entry.local = proposal
                    break
                # Raft keeps the entry in memory for slow followers. They need its bytes, not the
                # decoded request.
                entry.local = None
            self.index = entry.index
            self.term = entry.term
            # A simple put only looks up its key. Others may copy megabytes, or scan all keys.
            if proposal is None or (
                entry.index % OPS_PER_STEP
                and isinstance(proposal.request, KvRequest)
                and proposal.request.is_simple_put()
            ):
                continue
            if perf_counter() >= deadline:
                break
        self._end_batch(revision)
        batch.seconds = perf_counter() - started_at
        return batch

    def _apply_request(self, proposal: Proposal, batch: AppliedBatch, deadline: float) -> bool:
        """Apply a request, or continue with it. Return whether it is complete."""
        kind = proposal.kind
        result: Any = self._open_steps
        self._open_steps = None
        try:
            if result is None:
                # If the client is connected to another member, this one can skip the reads of a
                # transaction.
                self._machine.needs_response = proposal.id != 0
                if self.authorize is not None:
                    self.authorize(kind, proposal.request, proposal.caller.principal)
                result = self._handlers[kind](proposal.request)
            if not (isinstance(result, bytes) or isinstance(result, DeferredResponse)):  # noqa: SIM101
                result = self._run_steps(result, deadline)
                if result is None:
                    return False
            proposal.outcome = result
        except EtcdError as error:
            # A rejection is an outcome like any other: every member rejects the same entry for the
            # same reason.
            proposal.outcome = self._error_to_outcome(error)
            kind = _get_failure_metric_label(kind, error)
        except CorruptRecordError as corruption:
            # Only this member sees the corruption, so it must not decide the outcome. Handlers read
            # what they depend on before they write, so the entry can be retried.
            if self._store.in_write_txn:
                raise
            batch.blocked_by = corruption
            return False
        assert not self._store.in_write_txn, "an entry has left its transaction open"
        proposal.revision = self._store.rev
        batch.requests.append(proposal)
        batch.counts[kind] = batch.counts.get(kind, 0) + 1
        return True

    def _run_steps(self, steps: WriteSteps, deadline: float) -> bytes | DeferredResponse | None:
        """Return the result of the steps, or None if they must be continued later."""
        for step in steps:
            if isinstance(step, bytes) or isinstance(step, DeferredResponse):  # noqa: SIM101
                return step
            if isinstance(step, CorruptRecordError):
                raise step
            if perf_counter() >= deadline:
                self._open_steps = steps
                return None
        raise AssertionError("the steps have ended without a response")

    def _end_batch(self, revision: int) -> None:
        """Complete the batch that began at ``revision``."""
        store, batch = self._store, self._machine.batch
        requests = batch.requests
        # Each request creates at most one new revision. This is checked once for the whole batch,
        # because a check per put would reduce the throughput.
        assert 0 <= store.rev - revision <= len(requests), (revision, store.rev, len(requests))
        batch.finalize(self.index, self.term, store.rev)
        if store.changes:
            batch.changes, batch.bulk_deletes = store.take_changes()

    def skip_applied_entry(
        self, entry: Entry, apply_to_raft: Callable[[ConfChange], ConfState]
    ) -> None:
        """Skip an entry whose result came with the leader's database. A membership change must
        still be passed to Raft."""
        if entry.type is EntryType.CONF_CHANGE:
            self.conf_state = replay_conf_change(entry, self._cluster, apply_to_raft)
            self.conf_changed = True

    def validate_entry(self, entry: Entry) -> Proposal | None:
        """Check that an entry can be applied, as in `entry_validation.validate_entry`, and return
        its request."""
        return validate_entry(entry, self._proposer)

    def _decode_or_apply_entry(
        self, entry: Entry, apply_to_raft: Callable[[ConfChange], ConfState]
    ) -> Proposal | None:
        """Decode an entry that was not decoded before, and return its request. If the entry
        contains no request, apply it and return None."""
        proposal = self.validate_entry(entry)
        if proposal is not None:
            return proposal
        if entry.type is EntryType.CONF_CHANGE:
            self._apply_conf_change(entry, apply_to_raft)
        elif entry.data:
            # A request of the v2 API may set the cluster version, like its counterpart in
            # `state_machine`.
            old_version = self._cluster.version
            apply_v2_request(entry.data, self._cluster)
            self._machine.record_version_change(old_version)
        else:
            # An empty entry is the first one of a new leader (Raft paper, section 8), so all
            # entries of earlier terms have now been applied.
            self._machine.batch.new_terms.append(entry.term)
            if entry.term != self.term:
                self.previous_term = self.term
        return None

    def _error_to_outcome(self, error: EtcdError) -> Any:
        """Return the outcome of a request that was rejected. `errors.NoSpace` is special: if no
        NOSPACE alarm is active, the request was applied, and only its response is an error."""
        if isinstance(error, errors.NoSpace) and not self._machine.no_space:
            return OVER_QUOTA
        # The class is enough, because it has the code and the message. An instance would keep the
        # traceback in memory, and with it the whole request.
        return type(error)

    def _apply_conf_change(
        self, entry: Entry, apply_to_raft: Callable[[ConfChange], ConfState]
    ) -> None:
        result = apply_conf_change(entry, self._cluster, apply_to_raft)
        self.conf_state = result.conf_state
        self.conf_changed = True
        batch = self._machine.batch
        assert (result.error is None) is (result.change is not NO_CHANGE), result
        if result.change is not NO_CHANGE:
            batch.member_changes.append(result.change)
        # The entry may come back from the log without the proposal, so the proposal is found by the
        # request's id.
        proposal = self._proposer.pending.get(result.request_id)
        if proposal is not None:
            proposal.outcome = b"" if result.error is None else type(result.error)
            proposal.revision = self._store.rev
            batch.requests.append(proposal)


def _has_deferred_response(batch: AppliedBatch) -> bool:
    return any(isinstance(request.outcome, DeferredResponse) for request in batch.requests)


def _get_failure_metric_label(kind: str, error: EtcdError) -> str:
    """Return the name under which a failed request is counted. Like etcd, this counts
    `errors.Compacted` as a success."""
    return kind if isinstance(error, errors.Compacted) else REJECTED_PREFIX + kind
