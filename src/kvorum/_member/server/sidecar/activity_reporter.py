"""Reports to the sidecar what it cannot read from the member's files
(`kvorum._member.ipc.sidecar_messages`)."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final

from kvorum._common.current_process import count_major_faults
from kvorum._common.errors import EtcdError
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._member.ipc.key_truncation import MAX_LABEL_CHARS, MAX_PREFIX_BYTES
from kvorum._member.ipc.sidecar_messages import (
    AUTOPILOT_EVENT,
    LEADER_CHANGED,
    MANY_KEYS_CHANGED,
    MEMBER_CHANGED,
    OUTCOME_EMPTY,
    OUTCOME_OK,
    OUTCOME_REJECTED,
    RECORD_REPAIRED,
)
from kvorum._member.mvcc.revision import is_tombstone, rev_lower_bound
from kvorum._member.server.components import ServerComponents
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import AppliedButOverQuota, Proposal, ProposalOutcome
from kvorum._member.server.sidecar.author_saver import AuthorSaver
from kvorum._member.server.sidecar.call_sampler import CallSampler
from kvorum._member.server.sidecar.revision_authors import AuthorRecorder

MAX_REPORT_ITEMS: Final = 10_000
"""Maximum number of events, leases and syncs in a report. Further ones are dropped."""
MAX_ENTRY_BYTES: Final = 64 * 1024
"""The content of larger entries is left out."""
BULK_CHANGE_MIN_KEYS: Final = 10
"""A request that changes at least this many keys is reported."""
MAX_EXAMINED_CHANGES: Final = 1000
"""Maximum number of changes to examine in a request, to find what they have in common."""
BULK_MERGE_SECONDS: Final = 1.0
"""Similar bulk changes within this many seconds are reported as one."""
MAX_BULK_PREFIXES: Final = 64
"""Number of different bulk changes in a report, after which further ones are merged without their
prefix. Otherwise, the sidecar might have to log an event for every request."""
HEARD_SECONDS: Final = 1.0
"""A report lists the members that have sent anything in this many seconds before it."""

_KV_KINDS: Final = ("put", "delete_range", "txn", "range")
_LEASE_KINDS: Final = ("lease_grant", "lease_revoke", "lease_checkpoint")
_READ_ONLY_SUFFIXES: Final = ("_get", "_list", "_status")
"""Suffixes of the requests about users that only read. etcd members send them through the log."""


class ActivityReporter:
    """Subscribes to applied batches, and collects the member's activity until `take_report` is
    called."""

    def __init__(
        self,
        components: ServerComponents,
        telemetry: MemberMetricGroups,
        unix_time: Callable[[], float],
        authors: AuthorSaver | None,
    ) -> None:
        raft, leadership = components.consensus.raft, components.leadership
        self._raft = raft
        self._cluster = components.state.cluster
        self._store = components.state.store
        self._lessor = components.state.lessor
        self._started_calls = telemetry.grpc.started
        self._unix_time = unix_time
        self._authors = authors
        self.calls = CallSampler(components.maintenance.slow_steps)
        self.writes = AuthorRecorder(
            lambda: (components.consensus.applier.index, components.state.store.rev),
            # A member that was paused or cut off receives new entries late, too.
            is_timely=lambda index: index > raft.last_catch_up_index and leadership.is_stable,
            unix_time=unix_time,
        )
        self._sequence = 0
        self._revision = self._store.rev
        self._members_changed = True
        self._reset_report()

    def _reset_report(self) -> None:
        self._is_complete = True
        self._events: list[tuple[Any, ...]] = []
        self._bulk_changes: dict[tuple[str, str, bytes], tuple[float, list[Any]]] = {}
        """The time and the content of the latest event for each user, verb and prefix."""
        self._leases: list[tuple[int, int, int, str]] = []
        self._syncs: list[float] = []

    def take_report(self) -> tuple[Any, ...]:
        """Return an `ServerActivityReport` with everything since the last call."""
        self._sequence += 1
        others, transport = self._cluster.remote_members(), self._raft.transport
        # There is no source until the member accepts clients.
        source, now = self._started_calls.source, self._unix_time()
        report = (
            self._sequence,
            now,
            self._is_complete,
            int(self._store.rev),
            self._take_writes(now),
            *self.calls.drain_samples(),
            self._events,
            self._leases,
            self._syncs,
            sum(source().values()) if source else 0.0,
            time.process_time(),
            count_major_faults(),
            self._store.operations.put_bytes,
            [
                member.id
                for member in others
                if transport.was_heard_within(member.id, HEARD_SECONDS)
            ],
            list(map(tuple, self._cluster.sorted_members())) if self._members_changed else None,
            self._raft.leader,
            self._raft.is_leader,
        )
        self._members_changed = False
        self._reset_report()
        return report

    def _take_writes(self, now: float) -> list[tuple[Any, ...]]:
        writes, store = self.writes.drain_segments(), self._store
        if self._authors is not None:
            self._authors.save(now, int(store.rev), writes, compacted=int(store.compact_rev))
        return writes

    async def save_remaining_authors(self) -> None:
        """Save who wrote the revisions since the last report, because the member is stopping."""
        if self._authors is not None:
            self._take_writes(self._unix_time())
            await self._authors.flush()

    # Subscriptions

    def record_wal_sync(self, seconds: float) -> None:
        """Record the duration of a sync of the log."""
        if len(self._syncs) < MAX_REPORT_ITEMS:
            self._syncs.append(seconds)

    def on_record_repaired(self, revision: int, member: str) -> None:
        """Report that a corrupt record was replaced with a copy from another member."""
        self._record_event(RECORD_REPAIRED, (revision, member))

    def on_autopilot_event(self, text: str, is_warning: bool) -> None:
        self._record_event(AUTOPILOT_EVENT, (text, is_warning))

    def on_leader_changed(self) -> None:
        raft = self._raft
        was_transferred = raft.is_leader and raft.is_transfer_campaign
        self._record_event(
            LEADER_CHANGED, (raft.leader, raft.term, raft.is_leader, was_transferred)
        )

    def on_applied(self, batch: AppliedBatch) -> None:
        # Each revision has at least one change. A request can therefore only have changed many keys
        # if there are many more changes than revisions. Most batches need no further work.
        revisions, self._revision = batch.revision - self._revision, batch.revision
        if len(batch.changes) - revisions >= BULK_CHANGE_MIN_KEYS - 1 or batch.bulk_deletes:
            self._record_bulk_changes(batch)
        if batch.has_non_kv_changes:
            for change in batch.member_changes:
                # The initial members of a new cluster are not reported.
                if self._cluster.version or change.kind != "add":
                    content = (change.kind, int(change.member), list(change.urls))
                    self._record_event(MEMBER_CHANGED, content)
            for request in batch.requests:
                if request.kind in _LEASE_KINDS:
                    self._record_lease_change(request)
                elif request.kind not in _KV_KINDS and not request.kind.endswith(
                    _READ_ONLY_SUFFIXES
                ):
                    data = request.data if len(request.data) <= MAX_ENTRY_BYTES else b""
                    self._record_event(request.kind, data, request)
            self._members_changed = True

    def reload_state(self) -> None:
        """The leader's snapshot may have other members, leases and users."""
        self._revision = self._store.rev
        self._members_changed = True
        self._is_complete = False

    def _record_event(self, kind: str, content: Any, request: Proposal | None = None) -> None:
        if len(self._events) >= MAX_REPORT_ITEMS:
            self._is_complete = False
            return
        request_info: tuple[Any, ...] = ()
        if request is not None:
            request_info = (
                _get_user_name(request),
                int(request.revision),
                _encode_outcome(request.outcome),
            )
        self._events.append((self._unix_time(), kind, content, *request_info))

    def _record_bulk_changes(self, batch: AppliedBatch) -> None:
        """Report the requests of a batch that changed many keys."""
        changes, start = batch.changes, 0
        for request in batch.requests:
            end = bisect_left(
                changes, rev_lower_bound(request.revision + 1), start, key=itemgetter(0)
            )
            # A request without changes has the revision of the one before it.
            bulks = [b for b in batch.bulk_deletes if b.main == request.revision and end > start]
            count = end - start + sum([bulk.count for bulk in bulks])
            if count >= BULK_CHANGE_MIN_KEYS:
                # A range is deleted in key order, so the last change has the key that is furthest
                # from the first.
                sample = [
                    *changes[start : min(end, start + MAX_EXAMINED_CHANGES)],
                    changes[end - 1],
                ]
                deleted = sum(is_tombstone(change[0]) for change in sample)
                # Comparing whole keys could take long. Their prefixes are in the same order.
                keys = [change[1][:MAX_PREFIX_BYTES] for change in sample]
                keys += [bulk.last_key[:MAX_PREFIX_BYTES] for bulk in bulks]
                verb = "deleted" if deleted == len(sample) else "changed" if deleted else "wrote"
                prefix = _find_common_prefix(min(keys), max(keys))
                self._add_bulk_change(request, count, verb, prefix)
            start = end

    def _add_bulk_change(self, request: Proposal, count: int, verb: str, prefix: bytes) -> None:
        user, now, recent = _get_user_name(request), self._unix_time(), self._bulk_changes
        if len(recent) >= MAX_BULK_PREFIXES and (user, verb, prefix) not in recent:
            prefix = b""
        earlier = recent.get((user, verb, prefix))
        if earlier is not None and now - earlier[0] <= BULK_MERGE_SECONDS:
            earlier[1][0] += count
        else:
            content: list[Any] = [count, verb, prefix]
            recent[user, verb, prefix] = now, content
            self._record_event(MANY_KEYS_CHANGED, content, request)

    def _record_lease_change(self, request: Proposal) -> None:
        # As in etcd, a lease is granted even over quota, although the client gets an error.
        if request.kind == "lease_checkpoint" or not isinstance(
            request.outcome, bytes | AppliedButOverQuota
        ):
            return
        if len(self._leases) >= MAX_REPORT_ITEMS:
            self._is_complete = False
            return
        id, ttl = request.request.ID, 0
        if request.kind == "lease_grant":
            # The lease may have ended in the same batch.
            lease = self._lessor.get(id)
            ttl = request.request.TTL if lease is None else lease.ttl
        self._leases.append((int(request.revision), id, ttl, _get_user_name(request)))


def _find_common_prefix(first: bytes, last: bytes) -> bytes:
    """Return the common prefix of all keys from the first to the last, up to a slash if it has
    one."""
    length, limit = 0, min(len(first), len(last))
    while length < limit and first[length] == last[length]:
        length += 1
    prefix = first[:length]
    return prefix[: prefix.rfind(b"/") + 1] or prefix


def _get_user_name(request: Proposal) -> str:
    return request.caller.principal.user[:MAX_LABEL_CHARS]


def _encode_outcome(outcome: ProposalOutcome) -> int:
    if isinstance(outcome, type) and issubclass(outcome, EtcdError):
        return OUTCOME_REJECTED
    return OUTCOME_OK if outcome else OUTCOME_EMPTY
