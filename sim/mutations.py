"""Bugs that are injected into Kvorum one at a time, to verify that the simulator finds them.

Each is a small, plausible mistake. Some have occurred in other Raft implementations or key-value
stores. A bug must be found within ``max_seeds`` seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, takewhile
from typing import Any, Final

from kvorum._common import errors
from kvorum._common.types import Index, LeaseID, Term
from kvorum._member.api.rpc import lock_queue
from kvorum._member.backend import Backend, CorruptRecordError, reader
from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase
from kvorum._member.backend.observer import NullObserver
from kvorum._member.backend.reader import BackendReader
from kvorum._member.bootstrap import restart
from kvorum._member.ipc.connection import ProcessConnection
from kvorum._member.lease.lessor import Lessor
from kvorum._member.mvcc.index import file_manager
from kvorum._member.mvcc.index.file_manager import IndexFileManager
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.store import WriteTxn
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.mvcc.watch.hub import WatchHub
from kvorum._member.mvcc.watch.stream import WatchStream
from kvorum._member.mvcc.watch.watcher import WatcherSyncState
from kvorum._member.peer.peer_status import PeerStatus
from kvorum._member.raft import (
    confchange,
    core,
    election,
    follower,
    quorum,
    read_index,
    step,
    tracker,
)
from kvorum._member.raft.log import RaftLog
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
    NO_LIMIT,
    ConfState,
    Entry,
    EntryID,
    HardState,
    MsgType,
    StateType,
)
from kvorum._member.server.apply import meta_bucket
from kvorum._member.server.apply.applier import Applier
from kvorum._member.server.apply.state_machine import StateMachine
from kvorum._member.server.autopilot.agent import AutopilotAgent
from kvorum._member.server.autopilot.measurements import RevisionAgeTracker
from kvorum._member.server.consensus import raftnode
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.message_filter import RaftMessageValidator
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.disk import wal_writer
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.server.event_dispatcher import EventDispatcher
from kvorum._member.server.kv import txn as txns
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.leadership.tracker import LeaderTracker
from kvorum._member.server.maintenance.lease_expiry import ExpiredLeaseRevoker
from kvorum._member.server.repair.log_loss import LogLossDetector
from kvorum._member.server.repair.record_repair import RecordRepairer
from kvorum._member.server.repair.startup import operator_advice
from kvorum._member.server.snapshots import sender
from kvorum._member.wal.encoder import Encoder
from kvorum._member.wal.reader import ReadResultBuilder
from kvorum._operations.sidecar.insight.rules import autopilot as autopilot_rules
from kvorum._wire.http2.server.http_messages import text_response
from kvorum._wire.pb import etcdserverpb as pb
from sim.fake_stdlib import FakeOs
from sim.peer_network import SimTransport

Injector = Callable[["MonkeyPatcher"], None]


class MonkeyPatcher:
    """Patches attributes and remembers their original values."""

    def __init__(self) -> None:
        self._originals: list[tuple[Any, str, Any]] = []

    def set_attribute(self, owner: Any, name: str, value: object) -> None:
        self._originals.append((owner, name, vars(owner)[name]))
        setattr(owner, name, value)

    def wrap_attribute(self, owner: Any, name: str, make_wrapper: Callable[[Any], object]) -> None:
        """Replace an attribute with ``make_wrapper(original)``."""
        self.set_attribute(owner, name, make_wrapper(vars(owner)[name]))

    def undo(self) -> None:
        for owner, name, value in reversed(self._originals):
            setattr(owner, name, value)


@dataclass(frozen=True, slots=True)
class InjectableBug:
    name: str
    description: str
    max_seeds: int
    injector: Injector
    required_fault: str = ""
    """The fault that is needed to trigger this bug, if any. Seeds that do not enable the fault are
    skipped."""

    @contextmanager
    def inject(self) -> Iterator[None]:
        patches = MonkeyPatcher()
        try:
            self.injector(patches)
            yield
        finally:
            patches.undo()


BUGS: Final[dict[str, InjectableBug]] = {}


def register_bug(name: str, max_seeds: int, fault: str = "") -> Callable[[Injector], Injector]:
    """Register a bug. The decorated function's docstring is used as the bug's description."""

    def register(injector: Injector) -> Injector:
        description = " ".join((injector.__doc__ or "").split())
        BUGS[name] = InjectableBug(name, description, max_seeds, injector, fault)
        return injector

    return register


# Connections


@register_bug("peer-down-after-failed-dial", max_seeds=30)
def _inject_peer_down_after_failed_dial(patcher: MonkeyPatcher) -> None:
    """Treat a peer as down after a failed dial, even though an inbound connection from that peer is
    still open."""

    def make_wrapper(deactivate: Any) -> Any:
        def mutant(self: PeerStatus, action: str, source: str, reason: object) -> None:
            self.has_working_stream, original = lambda: False, self.has_working_stream
            deactivate(self, action, source, reason)
            self.has_working_stream = original

        return mutant

    patcher.wrap_attribute(PeerStatus, "deactivate", make_wrapper)


# Write-ahead log


@register_bug("fsync-skipped", max_seeds=20)
def _inject_skipped_fsync(patcher: MonkeyPatcher) -> None:
    """Acknowledge WAL writes without syncing them."""
    patcher.set_attribute(FakeOs, "fdatasync", lambda self, fd: None)


@register_bug("write-callback-lost", max_seeds=20)
def _inject_lost_write_callback(patcher: MonkeyPatcher) -> None:
    """Drop a write's completion callback if another write is queued behind it."""

    def make_wrapper(synced: Any) -> Any:
        def mutant(self: WALWriter, error: OSError | None) -> None:
            if self._queue:
                self._sync_callbacks = [lambda result: None]
            synced(self, error)

        return mutant

    patcher.wrap_attribute(WALWriter, "_on_aio_sync_done", make_wrapper)


@register_bug("fsyncs-not-batched", max_seeds=50)
def _inject_unbatched_fsyncs(patcher: MonkeyPatcher) -> None:
    """Sync queued writes one by one, so that a member with a slow disk never catches up."""
    patcher.set_attribute(wal_writer, "MAX_MERGED_BYTES", 0)


@register_bug("concurrent-wal-writes", max_seeds=20)
def _inject_concurrent_wal_writes(patcher: MonkeyPatcher) -> None:
    """Write a batch on the event loop while the WAL thread is still writing another."""

    def write(self: WALWriter, batch: Any, on_done: Any) -> None:
        if (
            self._aio is not None
            and not self._sync_callbacks
            and self._can_write_on_event_loop([batch])
        ):
            self._write_and_start_aio_sync([batch], [on_done], self._aio)
        else:
            original(self, batch, on_done)

    original = WALWriter.write
    patcher.set_attribute(WALWriter, "write", write)


@register_bug("vote-not-logged", max_seeds=20)
def _inject_unpersisted_vote(patcher: MonkeyPatcher) -> None:
    """Persist the term but not the vote."""
    encode = Encoder.encode

    def mutant(self: Encoder, state: HardState | None, entries: Sequence[Any]) -> Any:
        return encode(self, state and state._replace(vote=0), entries)  # type: ignore[arg-type]

    patcher.set_attribute(Encoder, "encode", mutant)


@register_bug("append-acked-early", max_seeds=20)
def _inject_append_ack_before_fsync(patcher: MonkeyPatcher) -> None:
    """Acknowledge appended entries before they reach the follower's disk."""
    _send_before_persisting(patcher, MsgType.APP_RESP)


@register_bug("vote-granted-early", max_seeds=50, fault="crash_after_send")
def _inject_vote_response_before_fsync(patcher: MonkeyPatcher) -> None:
    """Grant a vote before persisting it."""
    _send_before_persisting(patcher, MsgType.VOTE_RESP)


@register_bug("votes-requested-early", max_seeds=100)
def _inject_vote_request_before_fsync(patcher: MonkeyPatcher) -> None:
    """Request votes before the candidate has persisted its own vote."""
    patcher.set_attribute(
        raftnode, "_defer_vote_requests_until_persisted", lambda messages, write: messages
    )


def _send_before_persisting(patcher: MonkeyPatcher, kind: MsgType) -> None:
    send = core.Raft.send

    def mutant(self: core.Raft, m: Any) -> None:
        send(self, m)
        deferred = self.msgs_after_append
        if m.type is kind and m.to != self.id and deferred and deferred[-1] is m:
            self.msgs.append(deferred.pop())

    patcher.set_attribute(core.Raft, "send", mutant)


@register_bug("log-not-truncated-in-memory", max_seeds=200)
def _inject_untruncated_log_in_memory(patcher: MonkeyPatcher) -> None:
    """Overwrite conflicting entries without truncating the entries after them."""

    def append(self: MemoryStorage, entries: Sequence[Any]) -> None:
        if entries:
            offset = max(0, entries[0].index - self._first)
            entries = entries[max(0, self._first - entries[0].index) :]
            self._entries[offset : offset + len(entries)] = entries

    patcher.set_attribute(MemoryStorage, "append", append)


@register_bug("log-not-truncated-on-restart", max_seeds=50)
def _inject_untruncated_log_on_restart(patcher: MonkeyPatcher) -> None:
    """Overwrite conflicting entries during WAL replay without truncating the entries after them.
    Also disable the check that would notice that the leftover entries have lower terms and drop
    them."""

    def add_entry(self: ReadResultBuilder, entry: Any) -> None:
        position = entry.index - self._start_snapshot.index - 1
        if position >= 0:
            self._entries[position : position + 1] = [entry]
        self.last_index = entry.index

    patcher.set_attribute(ReadResultBuilder, "_add_entry", add_entry)
    patcher.set_attribute(restart, "drop_stale_entries", lambda entries, snapshot: entries)


@register_bug("unstable-marked-stable", max_seeds=200)
def _inject_unstable_entries_marked_stable(patcher: MonkeyPatcher) -> None:
    """Mark entries as stable when a write completes, even if they were replaced while the write was
    in progress."""

    def make_wrapper(persisted: Any) -> Any:
        def mutant(self: RawNode, write: Any) -> Any:
            log, last, write.last_entry_id = self.raft.log, write.last_entry_id, None
            released = persisted(self, write)
            if last is not None and log.offset <= last.index <= log.last_index():
                log._term_before_offset = log.unstable[last.index - log.offset].term
                del log.unstable[: last.index - log.offset + 1]
                log.offset = Index(last.index + 1)
                log.unwritten = max(log.unwritten, log.offset)
            return released

        return mutant

    patcher.wrap_attribute(RawNode, "on_persisted", make_wrapper)


# Elections and commits


@register_bug("vote-counted-twice", max_seeds=50)
def _inject_double_counted_vote(patcher: MonkeyPatcher) -> None:
    """Count an extra vote that was never granted."""

    def majority_vote(voters: quorum.Voters, votes: Any) -> quorum.VoteResult:
        granted = sum(votes.get(voter, False) for voter in voters)
        if granted and len(voters) > 1:
            votes = {**votes, next(v for v in sorted(voters, reverse=True)): True}
        return original(voters, votes)

    original = quorum.tally_majority_vote
    patcher.set_attribute(quorum, "tally_majority_vote", majority_vote)


@register_bug("vote-without-log-check", max_seeds=20)
def _inject_vote_without_log_check(patcher: MonkeyPatcher) -> None:
    """Grant votes without checking that the candidate's log is up to date."""
    patcher.set_attribute(RaftLog, "is_up_to_date", lambda self, other: True)


@register_bug("two-votes-per-term", max_seeds=100)
def _inject_two_votes_per_term(patcher: MonkeyPatcher) -> None:
    """Grant a vote even after voting for another candidate in the same term."""

    def make_wrapper(original: Any) -> Any:
        def mutant(r: Any, m: Any) -> None:
            if m.type is MsgType.VOTE:
                r.vote = m.from_
            original(r, m)

        return mutant

    mutant = make_wrapper(election.on_vote_request)
    for kind in (MsgType.VOTE, MsgType.PRE_VOTE):
        _patch_dict_item(patcher, step._COMMON_HANDLERS, kind, mutant)


def _patch_dict_item(
    patcher: MonkeyPatcher, table: dict[Any, Any], key: object, value: object
) -> None:
    class DictItemProxy:
        def __setattr__(self, name: str, new: object) -> None:
            table[key] = new

        def __init__(self) -> None:
            self.__dict__["value"] = table[key]

    patcher.set_attribute(DictItemProxy(), "value", value)


@register_bug("old-term-committed", max_seeds=200)
def _inject_old_term_commit(patcher: MonkeyPatcher) -> None:
    """Commit an entry from an older term by counting replicas (figure 8 of the Raft paper)."""

    def maybe_commit(self: RaftLog, entry_id: EntryID) -> bool:
        if entry_id.index > self.committed:
            self.commit_to(entry_id.index)
            return True
        return False

    patcher.set_attribute(RaftLog, "maybe_commit", maybe_commit)


@register_bug("learner-counted", max_seeds=100)
def _inject_learner_in_quorum(patcher: MonkeyPatcher) -> None:
    """Count learners toward the commit quorum."""

    def committed(self: tracker.ProgressTracker) -> Index:
        matches = sorted((progress.match for progress in self.progress.values()), reverse=True)
        return Index(matches[len(self.config.voters) // 2])

    patcher.set_attribute(tracker.ProgressTracker, "committed_index", committed)


@register_bug("half-is-a-majority", max_seeds=20)
def _inject_half_as_majority(patcher: MonkeyPatcher) -> None:
    """Commit an entry as soon as half of the voters (for example, two out of four) have it."""

    def majority_index(voters: quorum.Voters, acked: Any) -> int:
        ordered = sorted([acked.get(voter, 0) for voter in voters])
        return ordered[len(ordered) // 2] if ordered else NO_LIMIT

    patcher.set_attribute(quorum, "compute_majority_index", majority_index)


@register_bug("stale-leader-accepted", max_seeds=100)
def _inject_stale_leader_appends(patcher: MonkeyPatcher) -> None:
    """Accept entries from the leader of an older term."""

    def make_wrapper(on_older_term: Any) -> Any:
        def mutant(r: Any, m: Any) -> None:
            if m.type is MsgType.APP and r.state is StateType.FOLLOWER:
                follower.on_append(r, m)
            else:
                on_older_term(r, m)

        return mutant

    patcher.wrap_attribute(step, "_on_older_term", make_wrapper)


# Membership


@register_bug("learners-restart-as-voters", max_seeds=200)
def _inject_learners_restart_as_voters(patcher: MonkeyPatcher) -> None:
    """Treat learners as voters after a restart."""
    patcher.set_attribute(
        restart,
        "ConfState",
        lambda voters=(), learners=(): ConfState(tuple(sorted({*voters, *learners}))),
    )


@register_bug("removed-member-in-quorum", max_seeds=100)
def _inject_removed_member_in_quorum(patcher: MonkeyPatcher) -> None:
    """Remove a member from the member list but keep it in Raft's voter set."""
    patcher.set_attribute(confchange._ConfigBuilder, "_remove_member", lambda self, member: None)


# Reads


@register_bug("read-without-quorum", max_seeds=200)
def _inject_read_without_quorum(patcher: MonkeyPatcher) -> None:
    """Respond to ReadIndex without confirming leadership."""
    patcher.set_attribute(
        read_index,
        "_confirm_read",
        lambda r, m: read_index._send_read_index_response(r, m, r.log.committed),
    )


@register_bug("read-confirmed-by-two-of-five", max_seeds=50)
def _inject_read_confirmed_by_two_of_five(patcher: MonkeyPatcher) -> None:
    """Treat a leader and a follower as a majority of any number of voters."""
    patcher.set_attribute(
        read_index,
        "_is_majority_with",
        lambda r, member: member != r.id and member in r.tracker.config.voters,
    )


@register_bug("read-confirmed-by-leader-twice", max_seeds=20)
def _inject_read_confirmed_by_leader_twice(patcher: MonkeyPatcher) -> None:
    """Count a leader as the second voter for its own reads, and thereby for its leases."""
    patcher.wrap_attribute(
        read_index,
        "_is_confirmed_by_sender",
        lambda check: lambda r, m: check(r, m) if m.from_ else len(r.tracker.config.voters) == 3,
    )


@register_bug("read-request-confirms-leases", max_seeds=50)
def _inject_read_request_confirms_leases(patcher: MonkeyPatcher) -> None:
    """Treat a follower's request for a read index like a response to the latest heartbeat."""
    is_confirmed = read_index._is_confirmed_by_sender

    def mutant(r: Any, m: Any) -> bool:
        if is_confirmed(r, m):
            r.read_only.acknowledge(m.from_, r.read_only.heartbeat_context())
            read_index.respond_to_confirmed_reads(r)
        return is_confirmed(r, m)

    patcher.set_attribute(read_index, "_is_confirmed_by_sender", mutant)


@register_bug("read-before-first-commit", max_seeds=200)
def _inject_read_before_first_commit(patcher: MonkeyPatcher) -> None:
    """Respond to ReadIndex before the new leader has committed an entry in its term."""
    _patch_dict_item(
        patcher,
        step._HANDLERS_BY_ROLE[StateType.LEADER],
        MsgType.READ_INDEX,
        read_index._confirm_read,
    )


@register_bug("read-before-applied", max_seeds=100)
def _inject_read_before_apply(patcher: MonkeyPatcher) -> None:
    """Serve a read without waiting for its read index to be applied."""
    release = LinearizableReadQueue.serve_ready_reads
    patcher.set_attribute(
        LinearizableReadQueue,
        "serve_ready_reads",
        lambda self, applied: release(self, Index(1 << 62)),
    )


@register_bug("reads-always-serializable", max_seeds=20)
def _inject_always_serializable_reads(patcher: MonkeyPatcher) -> None:
    """Serve linearizable reads directly from local state."""
    patcher.set_attribute(
        LinearizableReadQueue,
        "read",
        lambda self, handler, request, caller: handler(request, caller),
    )


# Applying entries, snapshots and restarts


@register_bug("applied-twice", max_seeds=20)
def _inject_double_apply(patcher: MonkeyPatcher) -> None:
    """Reapply the last few entries after a restart."""
    read = meta_bucket.read_consistent_index

    def mutant(backend: Any) -> Any:
        index, term = read(backend)
        return Index(max(0, index - 3)), term

    patcher.set_attribute(restart, "read_consistent_index", mutant)


@register_bug("consistent-index-late", max_seeds=20)
def _inject_late_consistent_index(patcher: MonkeyPatcher) -> None:
    """Persist the consistent index one backend commit too late."""

    def make_wrapper(original: Any) -> Any:
        def mutant(self: Backend) -> Any:
            observer, self.observer = self.observer, NullObserver()
            try:
                batches = original(self)
            finally:
                self.observer = observer
            observer.before_commit()
            return batches

        return mutant

    patcher.wrap_attribute(Backend, "take_pending_writes", make_wrapper)


@register_bug("index-ahead-of-database", max_seeds=50)
def _inject_key_index_ahead_of_database(patcher: MonkeyPatcher) -> None:
    """Flush the key index before the corresponding records are on disk, and skip the index check at
    startup."""

    def make_wrapper(write: Any) -> Any:
        async def mutant(self: Any, on_started: Any) -> None:
            async def commit() -> None: ...

            backend = self._backend
            backend.commit = commit
            try:
                await write(self, on_started)
            finally:
                vars(backend).pop("commit", None)  # an overlapping write may have removed it

        return mutant

    patcher.wrap_attribute(IndexFileManager, "_flush", make_wrapper)
    patcher.set_attribute(
        IndexFileManager, "_matches_database", lambda self, checkpoint, finished_rev: True
    )


@register_bug("index-overcompacted", max_seeds=50)
def _inject_key_index_overcompaction(patcher: MonkeyPatcher) -> None:
    """Compact the key index too far, dropping revisions that the next compaction needs."""

    def make_wrapper(prune: Any) -> Any:
        return lambda tables, name, start, main: prune(tables, name, start, main + 5)

    patcher.wrap_attribute(file_manager, "prune_compacted_rows", make_wrapper)


@register_bug("reads-skip-frozen-memtable", max_seeds=50)
def _inject_reads_skip_frozen_index(patcher: MonkeyPatcher) -> None:
    """Hide index changes from reads while those changes are being flushed."""

    def mutant(self: LayeredIndex, key: bytes) -> bytes | None:
        return self.disk.find_entry(key) if self.disk is not None and key else None

    patcher.set_attribute(LayeredIndex, "_find_in_lower_layers", mutant)


@register_bug("commit-during-revision", max_seeds=200)
def _inject_commit_during_revision(patcher: MonkeyPatcher) -> None:
    """Commit the database whenever a transaction pauses in the middle."""

    def make_wrapper(run_steps: Any) -> Any:
        def mutant(self: Applier, steps: Any, deadline: float) -> Any:
            result = run_steps(self, steps, deadline)
            if self._store.in_write_txn:
                self._store.backend.holds_commits = False
                self._store.backend._committer._start_commit()
            return result

        return mutant

    patcher.wrap_attribute(Applier, "_run_steps", make_wrapper)


@register_bug("wrong-snapshot-index", max_seeds=50)
def _inject_wrong_snapshot_index(patcher: MonkeyPatcher) -> None:
    """Label a snapshot with the log index that Raft requested instead of the database's applied
    index."""
    patcher.set_attribute(sender, "_build_snapshot_message", lambda message, *rest: message)


@register_bug("snapshot-without-leases", max_seeds=50)
def _inject_stale_leases_after_snapshot(patcher: MonkeyPatcher) -> None:
    """Keep the old leases when installing a snapshot."""

    def make_wrapper(restore_snapshot: Any) -> Any:
        def mutant(self: Any, snapshot: Any) -> None:
            lessor = self._state.lessor
            restore, lessor.restore = lessor.restore, lambda records: None
            try:
                restore_snapshot(self, snapshot)
            finally:
                lessor.restore = restore

        return mutant

    patcher.wrap_attribute(EventDispatcher, "restore_from_snapshot", make_wrapper)


@register_bug("proposal-sent-twice", max_seeds=20)
def _inject_duplicate_proposals(patcher: MonkeyPatcher) -> None:
    """Send every proposal twice, like a transport that retries unacknowledged messages."""

    def make_wrapper(send: Any) -> Any:
        def mutant(self: Any, messages: Sequence[Any]) -> None:
            send(self, messages)
            send(self, [m for m in messages if m.type is MsgType.PROP])

        return mutant

    patcher.wrap_attribute(SimTransport, "send", make_wrapper)


@register_bug("nondeterministic-txn", max_seeds=20)
def _inject_nondeterministic_txn(patcher: MonkeyPatcher) -> None:
    """Make a transaction's outcome depend on member-local state."""

    def make_wrapper(choose: Any) -> Any:
        def mutant(reader: Any, request: Any, *rest: Any) -> Any:
            txn = pb.TxnRequest.FromString(request.encoded if len(request.steps) > 1 else b"")
            if reader.snapshot.store.backend.commit_count % 40 == 39 and txn.failure:
                txn = pb.TxnRequest(failure=txn.failure, compare=txn.compare)
                txn.success.extend(txn.failure)
                request = from_message(txn)
            return choose(reader, request, *rest)

        return mutant

    patcher.wrap_attribute(txns, "_choose_branches", make_wrapper)


# The sidecar


@register_bug("sidecar-messages-reversed", max_seeds=50)
def _inject_reordered_sidecar_messages(patcher: MonkeyPatcher) -> None:
    """Reverse the order of the messages sent to the sidecar in each event loop iteration."""

    def make_wrapper(flush: Any) -> Any:
        def mutant(self: ProcessConnection) -> None:
            self._outbox.reverse()
            flush(self)

        return mutant

    patcher.wrap_attribute(ProcessConnection, "_flush", make_wrapper)


@register_bug("sidecar-reads-stale-records", max_seeds=50)
def _inject_stale_sidecar_records(patcher: MonkeyPatcher) -> None:
    """Make the sidecar read from a view of the database that is older than its key index."""

    def make_wrapper(begin: Any) -> Any:
        def mutant(self: Any, database: Any) -> None:
            begin(self, database)
            if isinstance(database, ReadOnlyDatabase):
                opened_txns = vars(self).setdefault("opened_txns", [])
                opened_txns.append(self._txn)
                self._txn = opened_txns[-2:][0]
                self._get = self._txn.get

        return mutant

    patcher.wrap_attribute(BackendReader, "begin_read", make_wrapper)


# Watches and leases


@register_bug("watch-skips-revision", max_seeds=20)
def _inject_skipped_watch_revision(patcher: MonkeyPatcher) -> None:
    """Skip the first revision of a watch that starts at a past revision."""

    def make_wrapper(add_watcher: Any) -> Any:
        def mutant(self: Any, watcher: Any, start: int, *, progress_notify: bool) -> None:
            shifted_start = start + 1 if 0 < start <= self.rev else start
            add_watcher(self, watcher, shifted_start, progress_notify=progress_notify)

        return mutant

    patcher.wrap_attribute(WatchHub, "add_watcher", make_wrapper)


@register_bug("watch-repeats-revision", max_seeds=20)
def _inject_repeated_watch_revision(patcher: MonkeyPatcher) -> None:
    """Resend the last revision when a watch catches up."""

    def make_wrapper(catch_up: Any) -> Any:
        def mutant(self: Any, watcher: Any, batch: Any) -> None:
            pending = watcher.bucket.watched_range.pending
            positions = [
                position for position in pending if batch.revision_at(position) >= watcher.next_rev
            ]
            catch_up(self, watcher, batch)
            if positions and watcher.state is WatcherSyncState.SYNCED:
                self._send_responses(watcher, batch.get_responses(watcher.flags, positions[-1:]))

        return mutant

    patcher.wrap_attribute(WatchHub, "_catch_up_watcher", make_wrapper)


@register_bug("watch-gap-after-snapshot", max_seeds=200)
def _inject_watch_gap_after_snapshot(patcher: MonkeyPatcher) -> None:
    """After installing a snapshot, skip the watch events for the revisions that the snapshot
    covers."""

    def restore(self: Any) -> None:
        self.rev = self._store.rev

    patcher.set_attribute(WatchHub, "restore", restore)


@register_bug("progress-notified-early", max_seeds=20)
def _inject_early_progress_notification(patcher: MonkeyPatcher) -> None:
    """Send a progress notification while a watch is still catching up."""

    def progress(self: WatchStream) -> None:
        if self.watchers:
            self.send(self._hub.encode_reply_header() + b"\x10" + b"\xff" * 9 + b"\x01")

    patcher.set_attribute(WatchStream, "request_progress", progress)


@register_bug("lease-revoke-not-atomic", max_seeds=20)
def _inject_nonatomic_lease_revoke(patcher: MonkeyPatcher) -> None:
    """Delete each key of a revoked lease in a separate revision."""

    def revoke(self: StateMachine, request: Any) -> bytes:
        self.lessor.revoke(LeaseID(request.ID))
        for key in sorted(chain.from_iterable(self.store.index.iter_lease_keys(request.ID))):
            write = self.store.begin_write()
            write.delete_key(key)
            write.end()
        return b""

    patcher.set_attribute(StateMachine, "_apply_lease_revoke", revoke)


@register_bug("lease-not-extended", max_seeds=20)
def _inject_no_lease_extension(patcher: MonkeyPatcher) -> None:
    """Give leases less than their full TTL when a new leader takes over."""

    def make_wrapper(promote: Any) -> Any:
        def mutant(self: Any, now: float, extend: float) -> None:
            promote(self, now, extend)
            for lease in self._leases.values():
                lease.expiry = lease.queued_expiry = now + lease.ttl / 4
            self._expiries.reset({lease.id: lease.expiry for lease in self._leases.values()})

        return mutant

    patcher.wrap_attribute(Lessor, "promote", make_wrapper)


@register_bug("txn-reads-later-revision", max_seeds=50)
def _inject_txn_read_at_later_revision(patcher: MonkeyPatcher) -> None:
    """Let a transaction's deferred reads see later writes."""

    def mutant(self: WriteTxn, rev: int = 0) -> StoreSnapshot:
        return StoreSnapshot(self.store, self.store.rev, b"\xff")

    patcher.set_attribute(WriteTxn, "snapshot", mutant)


@register_bug("forged-message-accepted", max_seeds=50)
def _inject_unvalidated_peer_messages(patcher: MonkeyPatcher) -> None:
    """Accept peer messages without validating them."""
    patcher.set_attribute(RaftMessageValidator, "accept", lambda self, m: True)
    patcher.set_attribute(
        RaftMessageValidator, "filter_proposed_entries", lambda self, m: list(m.entries)
    )


@register_bug("etcd-entry-unhandled", max_seeds=50)
def _inject_unhandled_range_entry(patcher: MonkeyPatcher) -> None:
    """Remove the handler for range requests, which only etcd members put in the log."""

    def make_wrapper(handlers: Any) -> Any:
        def mutant(self: StateMachine) -> Any:
            return {k: v for k, v in handlers(self).items() if k != "range"}

        return mutant

    patcher.wrap_attribute(StateMachine, "build_handlers", make_wrapper)


@register_bug("follower-expires-leases", max_seeds=50)
def _inject_lease_expiry_on_follower(patcher: MonkeyPatcher) -> None:
    """Keep expiring and revoking leases after losing leadership."""

    def expire_leases(self: ExpiredLeaseRevoker) -> None:
        self.revoke_expired(self.leadership.loop.time())

    patcher.set_attribute(Lessor, "demote", lambda self: None)
    patcher.set_attribute(ExpiredLeaseRevoker, "expire_leases", expire_leases)


# Failover


@register_bug("lease-relies-on-slow-election", max_seeds=200, fault="rejecting_firewall")
def _inject_unconfirmed_renewals(patcher: MonkeyPatcher) -> None:
    """Let a leader that has lost its connections renew leases until it steps down. After a fast
    election, they expire early."""

    def make_wrapper(can_skip: Any) -> Any:
        def mutant(self: Any, now: float) -> bool:
            connected = [self.raft.transport.active_since(voter) for voter in self.cluster.voters()]
            return bool(can_skip(self, now) or (self.is_stable and not any(connected)))

        return mutant

    patcher.wrap_attribute(LeaderTracker, "can_skip_quorum_check", make_wrapper)


@register_bug("lost-request-proposed-again", max_seeds=200)
def _inject_second_proposal(patcher: MonkeyPatcher) -> None:
    """Send a request that was forwarded to the previous leader to the new one, too."""

    def propose_again(self: Proposer, term: int) -> None:
        for proposal in self.forwarded.values():
            if 0 < proposal.ended_term < term:
                proposal.ended_term = Term(0)
                self.requeue_entries([Entry(data=proposal.data, local=proposal)])
        self.wake()

    patcher.set_attribute(Proposer, "fail_proposed_before", propose_again)


# Disk corruption


@register_bug("log-loss-undetected", max_seeds=50, fault="corruption")
def _inject_undetected_log_loss(patcher: MonkeyPatcher) -> None:
    """Let a member keep its ID after losing the end of its log, which allows it to vote twice in
    one term."""
    patcher.set_attribute(LogLossDetector, "_check_acks_against_log", lambda self, report: None)


@register_bug("rolled-back-leader-votes", max_seeds=50, fault="corruption")
def _inject_rolled_back_leader_votes(patcher: MonkeyPatcher) -> None:
    """After a leader's disk is rolled back, let that member vote for a candidate even if the
    candidate lacks entries that were replicated before the rollback."""
    patcher.set_attribute(LogLossDetector, "_restrict_votes", lambda self, report: None)


@register_bug("autopilot-ignores-backups", max_seeds=30, fault="backup_outage")
def _inject_compaction_of_unarchived_history(patcher: MonkeyPatcher) -> None:
    """Let the autopilot compact history that the backups still need."""
    patcher.set_attribute(autopilot_rules, "_get_archived_revision", lambda cluster: None)


@register_bug("autopilot-ignores-age", max_seeds=50, fault="backup_outage")
def _inject_compaction_of_recent_history(patcher: MonkeyPatcher) -> None:
    """Let the autopilot compact history that is newer than the minimum."""
    patcher.wrap_attribute(
        RevisionAgeTracker, "__init__", lambda init: lambda self, min_age: init(self, 0.0)
    )


@register_bug("autopilot-actions-overlap", max_seeds=30, fault="backup_outage")
def _inject_overlapping_actions(patcher: MonkeyPatcher) -> None:
    """Do not tell the autopilot that a member is still defragmenting."""
    patcher.set_attribute(AutopilotAgent, "is_busy", False)


@register_bug("corruption-as-txn-error", max_seeds=200, fault="corruption")
def _inject_corruption_as_txn_error(patcher: MonkeyPatcher) -> None:
    """Fail a transaction on a member that has a corrupt record, even though the other members apply
    the transaction."""

    def make_wrapper(apply: Any) -> Any:
        def fail_if_corrupt(steps: Any) -> Any:
            with suppress(CorruptRecordError):
                yield from takewhile(lambda step: not isinstance(step, CorruptRecordError), steps)
            raise errors.CorruptRecord

        return lambda self, request: fail_if_corrupt(apply(self, request))

    patcher.wrap_attribute(StateMachine, "_apply_txn", make_wrapper)


@register_bug("repair-blocks-peers", max_seeds=200, fault="corruption")
def _inject_repair_blocks_peers(patcher: MonkeyPatcher) -> None:
    """Reject repair requests from peers while this member is waiting for one of its own records to
    be repaired. This mimics a repair that blocks the event loop."""

    def make_wrapper(handle: Any) -> Any:
        return lambda self, request: (
            text_response(503, "") if self.corrupt_revisions else handle(self, request)
        )

    patcher.wrap_attribute(RecordRepairer, "handle_request", make_wrapper)


@register_bug("learner-replaced-by-voter", max_seeds=50, fault="corruption")
def _inject_learner_replaced_by_voter(patcher: MonkeyPatcher) -> None:
    """When a learner loses its log, tell the operator to add a voter in its place."""

    def make_wrapper(advise: Any) -> Any:
        return lambda *arguments: advise(*arguments).replace(" --learner", "")

    patcher.wrap_attribute(operator_advice, "advise_replacement", make_wrapper)


@register_bug("corrupt-record-served", max_seeds=50, fault="corruption")
def _inject_unverified_checksums(patcher: MonkeyPatcher) -> None:
    """Write checksums but never verify them."""
    patcher.set_attribute(reader, "checksum_matches", lambda key, stored: True)


@register_bug("lock-cleanup-deletes-holder", max_seeds=30)
def _inject_lock_cleanup_deletes_holder(patcher: MonkeyPatcher) -> None:
    """Delete the key of a Lock or Campaign call that has timed out, even if a retry has already got
    the lock with it."""
    patcher.wrap_attribute(
        lock_queue,
        "_build_leave_request",
        lambda build: lambda entry: build(entry._replace(is_private=True)),
    )
