"""Bugs, planted one at a time into the code under test, to see that they would be found.

Each is a small change that somebody could have made, or has made in some implementation of Raft or
of a key-value store. ``within`` is the number of seeds in which it must be found.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from kvorum.common import errors
from kvorum.common.h2.server.http import text_response
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Index, LeaseID
from kvorum.member.backend import Backend, CorruptRecord, reading
from kvorum.member.backend.foreign import ForeignDatabase
from kvorum.member.backend.reading import BackendReader
from kvorum.member.bootstrap import restart
from kvorum.member.ipc.connection import ProcessConnection
from kvorum.member.lease.lessor import Lessor
from kvorum.member.mvcc import indexer
from kvorum.member.mvcc.index import LayeredIndex
from kvorum.member.mvcc.indexer import Indexer
from kvorum.member.mvcc.layer import Layer
from kvorum.member.mvcc.reading import Moment
from kvorum.member.mvcc.store import WriteTxn
from kvorum.member.mvcc.watch.hub import WatchHub
from kvorum.member.mvcc.watch.stream import WatchStream
from kvorum.member.mvcc.watch.types import WatcherState
from kvorum.member.peer.status import PeerStatus
from kvorum.member.raft import confchange, core, election, following, quorum, reads, step, tracker
from kvorum.member.raft.log import RaftLog
from kvorum.member.raft.rawnode import RawNode
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import NO_LIMIT, ConfState, EntryID, HardState, MsgType, StateType
from kvorum.member.server.apply import meta
from kvorum.member.server.apply.entries import StateMachine
from kvorum.member.server.cluster.cluster_work import ClusterWork
from kvorum.member.server.consensus import raftnode
from kvorum.member.server.consensus.message_filter import MessageFilter
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.disk import logwriter
from kvorum.member.server.disk.logwriter import LogWriter
from kvorum.member.server.kv import txn as txns
from kvorum.member.server.kv.operations import take_apart
from kvorum.member.server.reactions import Reactions
from kvorum.member.server.repair import replace_db
from kvorum.member.server.repair.log_loss import LogLossDetector
from kvorum.member.server.repair.manifest import Manifest
from kvorum.member.server.repair.records import RecordRepairer
from kvorum.member.server.repair.rejoin import MemberReplacer
from kvorum.member.server.snapshots import sending
from kvorum.member.wal.encoder import Encoder
from kvorum.member.wal.reading import Collector, read_log
from sim.network import SimTransport
from sim.system import Os

Plant = Callable[["Patches"], None]


class Patches:
    """What was changed, and how to change it back."""

    def __init__(self) -> None:
        self._undo: list[tuple[Any, str, Any]] = []

    def set(self, owner: Any, name: str, value: object) -> None:
        self._undo.append((owner, name, vars(owner)[name]))
        setattr(owner, name, value)

    def wrap(self, owner: Any, name: str, made: Callable[[Any], object]) -> None:
        """Replace something by what is made of it."""
        self.set(owner, name, made(vars(owner)[name]))

    def undo(self) -> None:
        for owner, name, value in reversed(self._undo):
            setattr(owner, name, value)


@dataclass(frozen=True, slots=True)
class Bug:
    name: str
    what: str
    within: int
    plant: Plant
    fault: str = ""
    """Only seeds with this fault count, because the others cannot find the bug."""

    @contextmanager
    def planted(self) -> Iterator[None]:
        patches = Patches()
        try:
            self.plant(patches)
            yield
        finally:
            patches.undo()


BUGS: Final[dict[str, Bug]] = {}


def bug(name: str, within: int, fault: str = "") -> Callable[[Plant], Plant]:
    """Register a bug; its docstring says what it is."""

    def register(plant: Plant) -> Plant:
        what = " ".join((plant.__doc__ or "").split())
        BUGS[name] = Bug(name, what, within, plant, fault)
        return plant

    return register


# Connections


@bug("failed-dial-outweighs-streams", within=30)
def _failed_dial_outweighs_streams(p: Patches) -> None:
    """A peer that cannot be dialled counts as gone, though it has dialled us."""

    def made(deactivate: Any) -> Any:
        def hasty(self: PeerStatus, action: str, source: str, reason: object) -> None:
            self.in_touch, kept = lambda: False, self.in_touch
            deactivate(self, action, source, reason)
            self.in_touch = kept

        return hasty

    p.wrap(PeerStatus, "deactivate", made)


# The log


@bug("fsync-skipped", within=20)
def _fsync_skipped(p: Patches) -> None:
    """The log is written and not synced before it is answered."""
    p.set(Os, "fdatasync", lambda self, fd: None)


@bug("written-not-told", within=20)
def _written_not_told(p: Patches) -> None:
    """Nobody is told of a write behind which another one waits."""

    def made(synced: Any) -> Any:
        def forgetful(self: LogWriter, error: OSError | None) -> None:
            if self._waiting:
                self._syncing = [lambda result: None]
            synced(self, error)

        return forgetful

    p.wrap(LogWriter, "_synced", made)


@bug("each-write-synced-alone", within=50)
def _each_write_synced_alone(p: Patches) -> None:
    """What waits for a slow disk gets there one by one, and its member never catches up."""
    p.set(logwriter, "MERGED_BYTES", 0)


@bug("written-two-ways-at-once", within=20)
def _written_two_ways_at_once(p: Patches) -> None:
    """A batch is written on the loop while the log's thread has another one to write."""

    def write(self: LogWriter, batch: Any, done: Any) -> None:
        if self._kernel is not None and not self._syncing and self._suits_loop([batch]):
            self._write_and_sync([batch], [done], self._kernel)
        else:
            original(self, batch, done)

    original = LogWriter.write
    p.set(LogWriter, "write", write)


@bug("vote-not-logged", within=20)
def _vote_not_logged(p: Patches) -> None:
    """The term is logged, who got the vote is not."""
    encode = Encoder.encode

    def forgetful(self: Encoder, state: HardState | None, entries: Sequence[Any]) -> Any:
        return encode(self, state and state._replace(vote=0), entries)  # type: ignore[arg-type]

    p.set(Encoder, "encode", forgetful)


@bug("append-answered-early", within=20)
def _append_answered_early(p: Patches) -> None:
    """A follower acknowledges entries that are on their way to its disk."""
    _early(p, MsgType.APP_RESP)


@bug("vote-answered-early", within=50, fault="ambush")
def _vote_answered_early(p: Patches) -> None:
    """A vote is given before it is on disk."""
    _early(p, MsgType.VOTE_RESP)


@bug("votes-asked-for-early", within=100)
def _votes_asked_for_early(p: Patches) -> None:
    """A candidate asks for votes while its own is on its way to its disk."""
    p.set(raftnode, "_hold_vote_requests", lambda messages, write: messages)


def _early(p: Patches, kind: MsgType) -> None:
    send = core.Raft.send

    def hasty(self: core.Raft, m: Any) -> None:
        send(self, m)
        held = self.msgs_after_append
        if m.type is kind and m.to != self.id and held and held[-1] is m:
            self.msgs.append(held.pop())

    p.set(core.Raft, "send", hasty)


@bug("tail-not-cut-in-memory", within=200)
def _tail_not_cut_in_memory(p: Patches) -> None:
    """Entries that replace others leave what comes after them in place."""

    def append(self: MemoryStorage, entries: Sequence[Any]) -> None:
        if entries:
            offset = max(0, entries[0].index - self._first)
            entries = entries[max(0, self._first - entries[0].index) :]
            self._entries[offset : offset + len(entries)] = entries

    p.set(MemoryStorage, "append", append)


@bug("tail-not-cut-at-start", within=50)
def _tail_not_cut_at_start(p: Patches) -> None:
    """When the log is read again, an entry replaces another one, and those after it stay. The check
    that would drop them for their lower terms is missing, too."""

    def add_entry(self: Collector, entry: Any) -> None:
        position = entry.index - self._start.index - 1
        if position >= 0:
            self._entries[position : position + 1] = [entry]
        self.last_index = entry.index

    p.set(Collector, "_add_entry", add_entry)
    p.set(restart, "without_leftovers", lambda entries, start: entries)


@bug("unstable-taken-for-stable", within=200)
def _unstable_taken_for_stable(p: Patches) -> None:
    """The word that a write is done counts for entries that have replaced the written ones."""

    def made(persisted: Any) -> Any:
        def gullible(self: RawNode, write: Any) -> Any:
            log, last, write.last = self.raft.log, write.last, None
            released = persisted(self, write)
            if last is not None and log.offset <= last.index <= log.last_index():
                log._term_before = log.unstable[last.index - log.offset].term
                del log.unstable[: last.index - log.offset + 1]
                log.offset = Index(last.index + 1)
                log.unwritten = max(log.unwritten, log.offset)
            return released

        return gullible

    p.wrap(RawNode, "persisted", made)


# Elections and commits


@bug("vote-counted-twice", within=50)
def _vote_counted_twice(p: Patches) -> None:
    """Somebody's vote counts for two."""

    def majority_vote(voters: quorum.Voters, votes: Any) -> quorum.VoteResult:
        granted = sum(votes.get(voter, False) for voter in voters)
        if granted and len(voters) > 1:
            votes = {**votes, next(v for v in sorted(voters, reverse=True)): True}
        return count(voters, votes)

    count = quorum.majority_vote
    p.set(quorum, "majority_vote", majority_vote)


@bug("votes-for-anybody", within=20)
def _votes_for_anybody(p: Patches) -> None:
    """Votes are given without a look at how much the candidate has."""
    p.set(RaftLog, "is_up_to_date", lambda self, other: True)


@bug("two-votes-a-term", within=100)
def _two_votes_a_term(p: Patches) -> None:
    """Whoever asks gets the vote, even if somebody else has got it."""

    def on_vote_request(original: Any) -> Any:
        def generous(r: Any, m: Any) -> None:
            if m.type is MsgType.VOTE:
                r.vote = m.from_
            original(r, m)

        return generous

    generous = on_vote_request(election.on_vote_request)
    for kind in (MsgType.VOTE, MsgType.PRE_VOTE):
        _set_item(p, step._ANY_ROLE, kind, generous)


def _set_item(p: Patches, table: dict[Any, Any], key: object, value: object) -> None:
    class Cell:
        """A place in a table, as something that has attributes."""

    class Table:
        def __setattr__(self, name: str, new: object) -> None:
            table[key] = new

        def __init__(self) -> None:
            self.__dict__["value"] = table[key]

    p.set(Table(), "value", value)


@bug("old-term-committed", within=200)
def _old_term_committed(p: Patches) -> None:
    """An entry of an older term is committed by counting who has it (figure 8 of the paper)."""

    def maybe_commit(self: RaftLog, at: EntryID) -> bool:
        if at.index > self.committed:
            self.commit_to(at.index)
            return True
        return False

    p.set(RaftLog, "maybe_commit", maybe_commit)


@bug("learner-counted", within=100)
def _learner_counted(p: Patches) -> None:
    """What a learner has counts for the majority."""

    def committed(self: tracker.ProgressTracker) -> Index:
        matches = sorted((one.match for one in self.progress.values()), reverse=True)
        return Index(matches[len(self.config.voters) // 2])

    p.set(tracker.ProgressTracker, "committed", committed)


@bug("half-is-a-majority", within=20)
def _half_is_a_majority(p: Patches) -> None:
    """Of four voters two are enough to commit."""

    def majority_index(voters: quorum.Voters, acked: Any) -> int:
        ordered = sorted([acked.get(voter, 0) for voter in voters])
        return ordered[len(ordered) // 2] if ordered else NO_LIMIT

    p.set(quorum, "majority_index", majority_index)


@bug("old-leader-obeyed", within=100)
def _old_leader_obeyed(p: Patches) -> None:
    """Entries of a leader of an older term are taken."""

    def made(on_older_term: Any) -> Any:
        def obedient(r: Any, m: Any) -> None:
            if m.type is MsgType.APP and r.state is StateType.FOLLOWER:
                following.on_append(r, m)
            else:
                on_older_term(r, m)

        return obedient

    p.wrap(step, "_on_older_term", made)


# Members


@bug("learners-restart-as-voters", within=200)
def _learners_restart_as_voters(p: Patches) -> None:
    """After a restart a member takes learners for voters."""
    p.set(
        restart,
        "ConfState",
        lambda voters=(), learners=(): ConfState(tuple(sorted({*voters, *learners}))),
    )


@bug("removal-not-counted", within=100)
def _removal_not_counted(p: Patches) -> None:
    """A member that is removed leaves the list, and stays among those who decide."""
    p.set(confchange._Draft, "_remove", lambda self, member: None)


# Reads


@bug("read-without-quorum", within=200)
def _read_without_quorum(p: Patches) -> None:
    """A leader answers a read index without asking whether it still leads."""
    p.set(reads, "_confirm", lambda r, m: reads._answer(r, m, r.log.committed))


@bug("read-before-first-commit", within=200)
def _read_before_first_commit(p: Patches) -> None:
    """A new leader answers with a commit index that it has from before."""
    _set_item(p, step._BY_ROLE[StateType.LEADER], MsgType.READ_INDEX, reads._confirm)


@bug("read-before-applied", within=100)
def _read_before_applied(p: Patches) -> None:
    """A read is answered when its index is known, applied or not."""
    release = LinearizableReads.release
    p.set(LinearizableReads, "release", lambda self, applied: release(self, Index(1 << 62)))


@bug("serializable-for-all", within=20)
def _serializable_for_all(p: Patches) -> None:
    """All reads are answered from what is here."""
    p.set(LinearizableReads, "read", lambda self, run, request, caller: run(request, caller))


# Applying, snapshots, restarts


@bug("applied-twice", within=20)
def _applied_twice(p: Patches) -> None:
    """After a restart the last few entries are applied again."""
    read = meta.read_applied

    def behind(backend: Any) -> Any:
        index, term = read(backend)
        return Index(max(0, index - 3)), term

    p.set(restart, "read_applied", behind)


@bug("index-commits-apart", within=20)
def _index_commits_apart(p: Patches) -> None:
    """How far the backend reaches is written with the commit after the one it belongs to."""

    def take(original: Any) -> Any:
        def late(self: Backend) -> Any:
            hook, self.pre_commit = self.pre_commit, lambda: None
            try:
                batches = original(self)
            finally:
                self.pre_commit = hook
            hook()
            return batches

        return late

    p.wrap(Backend, "take", take)


@bug("index-believed-unseen", within=50)
def _index_believed_unseen(p: Patches) -> None:
    """The index of the keys is written before its records are on disk, and a start believes it."""

    def made(write: Any) -> Any:
        async def hasty(self: Any) -> None:
            async def commit() -> None: ...

            backend = self._backend
            backend.commit = commit
            try:
                await write(self)
            finally:
                vars(backend).pop("commit", None)  # two writes may overlap

        return hasty

    p.wrap(Indexer, "_write", made)
    p.set(Indexer, "_is_ours", lambda self, reached, finished: True)


@bug("index-forgets-too-much", within=50)
def _index_forgets_too_much(p: Patches) -> None:
    """After a compaction the index also forgets what the next one would have to know."""

    def made(forget: Any) -> Any:
        return lambda tables, name, start, main: forget(tables, name, start, main + 5)

    p.wrap(indexer, "forget", made)


@bug("lag-of-the-index-seen", within=50)
def _lag_of_the_index_seen(p: Patches) -> None:
    """Reads do not look into what is being written to the index's file."""

    def made(freeze: Any) -> Any:
        def blind(self: LayeredIndex) -> Layer:
            layer: Layer = freeze(self)
            self._old = Layer()
            return layer

        return blind

    p.wrap(LayeredIndex, "freeze", made)


@bug("snapshot-of-another-index", within=50)
def _snapshot_of_another_index(p: Patches) -> None:
    """A snapshot is sent under the index that was asked for, and not that of the database."""
    p.set(sending, "_complete", lambda message, *rest: message)


@bug("snapshot-without-leases", within=50)
def _snapshot_without_leases(p: Patches) -> None:
    """Whoever takes over a snapshot keeps the leases that it had."""

    def made(take_over: Any) -> Any:
        def forgetful(self: Any, snapshot: Any) -> None:
            lessor = self._state.lessor
            restore, lessor.restore = lessor.restore, lambda records: None
            try:
                take_over(self, snapshot)
            finally:
                lessor.restore = restore

        return forgetful

    p.wrap(Reactions, "take_over", made)


@bug("proposal-sent-twice", within=20)
def _proposal_sent_twice(p: Patches) -> None:
    """The transport sends a message again of which it does not know whether it arrived."""

    def made(send: Any) -> Any:
        def insistent(self: Any, messages: Sequence[Any]) -> None:
            send(self, messages)
            send(self, [m for m in messages if m.type is MsgType.PROP])

        return insistent

    p.wrap(SimTransport, "send", made)


@bug("compare-on-own-clock", within=20)
def _compare_on_own_clock(p: Patches) -> None:
    """A member lets something of its own decide how a transaction ends."""

    def made(choose: Any) -> Any:
        def moody(store: Any, steps: Any) -> Any:
            txn = steps[0][1]
            if store.backend.commits % 40 == 39 and txn.failure:
                txn = pb.TxnRequest(failure=txn.failure, compare=txn.compare)
                txn.success.extend(txn.failure)
                steps = take_apart(txn)
            return choose(store, steps)

        return moody

    p.wrap(txns, "choose_branches", made)


# The sidecar


@bug("sidecar-told-backwards", within=50)
def _sidecar_told_backwards(p: Patches) -> None:
    """What is told to the sidecar in one turn arrives in the wrong order."""

    def made(flush: Any) -> Any:
        def backwards(self: ProcessConnection) -> None:
            self._unsent.reverse()
            flush(self)

        return backwards

    p.wrap(ProcessConnection, "_flush", made)


@bug("sidecar-opens-records-first", within=50)
def _sidecar_opens_records_first(p: Patches) -> None:
    """The sidecar reads an index that is newer than the records."""

    def made(begin: Any) -> Any:
        def late(self: Any, database: Any) -> None:
            begin(self, database)
            if isinstance(database, ForeignDatabase):
                self.__dict__.setdefault("former", []).append(self._txn)
                self._txn = self.former[-2:][0]
                self._get = self._txn.get

        return late

    p.wrap(BackendReader, "begin_read", made)


# Watches and leases


@bug("watch-skips-one", within=20)
def _watch_skips_one(p: Patches) -> None:
    """A watch that goes on in the past leaves out the first revision."""

    def made(admit: Any) -> Any:
        def hasty(self: Any, watcher: Any, start: int, *, notices: bool) -> None:
            late = start + 1 if 0 < start <= self.rev else start
            admit(self, watcher, late, notices=notices)

        return hasty

    p.wrap(WatchHub, "admit", made)


@bug("watch-repeats-one", within=20)
def _watch_repeats_one(p: Patches) -> None:
    """A watch that has caught up is sent the last revision once more."""

    def made(ride: Any) -> Any:
        def repeating(self: Any, watcher: Any, batch: Any) -> None:
            pending = watcher.crowd.spot.pending
            places = [each for each in pending if batch.rev(each) >= watcher.next_rev]
            ride(self, watcher, batch)
            if places and watcher.state is WatcherState.SYNCED:
                self._send(watcher, batch.responses(watcher.kind, places[-1:]))

        return repeating

    p.wrap(WatchHub, "_ride", made)


@bug("watch-forgets-a-snapshot", within=200)
def _watch_forgets_a_snapshot(p: Patches) -> None:
    """Watches go on after a snapshot as if nothing had happened before it."""

    def restore(self: Any) -> None:
        self.rev = self._store.rev

    p.set(WatchHub, "restore", restore)


@bug("progress-for-all", within=20)
def _progress_for_all(p: Patches) -> None:
    """A progress notice is sent although a watch is still catching up."""

    def progress(self: WatchStream) -> None:
        if self.watchers:
            self.send(self._hub.reply_header() + b"\x10" + b"\xff" * 9 + b"\x01")

    p.set(WatchStream, "progress", progress)


@bug("lease-ends-key-by-key", within=20)
def _lease_ends_key_by_key(p: Patches) -> None:
    """The keys of a lease go one after the other, each in a revision of its own."""

    def revoke(self: StateMachine, request: Any) -> bytes:
        for key in self.lessor.revoke(LeaseID(request.ID)):
            write = self.store.write()
            write.delete_range(key, b"")
            write.end()
        return b""

    p.set(StateMachine, "_lease_revoke", revoke)


@bug("lease-not-extended", within=20)
def _lease_not_extended(p: Patches) -> None:
    """A new leader counts a lease's time from when it was granted, not from when it leads."""

    def made(promote: Any) -> Any:
        def strict(self: Any, now: float, extend: float) -> None:
            promote(self, now, extend)
            for lease in self._leases.values():
                lease.expiry = lease.queued = now + lease.ttl / 4
            self._expiries.reset({each.id: each.expiry for each in self._leases.values()})

        return strict

    p.wrap(Lessor, "promote", made)


@bug("long-answer-of-another-moment", within=50)
def _long_answer_of_another_moment(p: Patches) -> None:
    """What a transaction returns is read later, and shows what was written meanwhile."""

    def moment(self: WriteTxn, rev: int = 0) -> Moment:
        return Moment(self.store, self.store.rev, b"\xff")

    p.set(WriteTxn, "moment", moment)


@bug("forged-message-believed", within=50)
def _forged_message_believed(p: Patches) -> None:
    """What comes from another member is not looked at."""
    p.set(MessageFilter, "accept", lambda self, m: True)
    p.set(MessageFilter, "accept_proposed", lambda self, m: list(m.entries))


@bug("foreign-entry-unknown", within=50)
def _foreign_entry_unknown(p: Patches) -> None:
    """Reads in the log, which only members of etcd's put there, are not provided for."""

    def made(handlers: Any) -> Any:
        def few(self: StateMachine) -> Any:
            return {k: v for k, v in handlers(self).items() if k != "range"}

        return few

    p.wrap(StateMachine, "handlers", made)


@bug("lease-ended-by-a-follower", within=50)
def _lease_ended_by_a_follower(p: Patches) -> None:
    """Who led before goes on counting the time of leases, and has them revoked."""

    def demoted(self: Any) -> None:
        for wait in self._waiting.values():
            wait.clear()

    def expire(self: Any) -> None:
        self.expiry.check(self.clock())

    p.set(Lessor, "demote", demoted)
    p.set(ClusterWork, "expire_leases", expire)


# Damaged disks


@bug("forgotten-votes", within=50, fault="damage")
def _forgotten_votes(p: Patches) -> None:
    """A member that has lost the end of its log continues under its old ID, and may vote twice."""
    p.set(LogLossDetector, "_check_received", lambda self, witness: None)


@bug("rolled-back-leader-votes", within=50, fault="damage")
def _rolled_back_leader_votes(p: Patches) -> None:
    """A leader whose disk was rolled back helps to elect a member without the entries it sent."""
    p.set(LogLossDetector, "_restrict_votes", lambda self, witness: None)


@bug("damage-becomes-result", within=200, fault="damage")
def _damage_becomes_result(p: Patches) -> None:
    """A transaction that needs a damaged record is refused here, and applied on the others."""

    def made(apply: Any) -> Any:
        def refusing(self: StateMachine, steps: Any) -> Any:
            try:
                return apply(self, steps)
            except CorruptRecord:
                raise errors.DamagedRecord from None

        return refusing

    p.wrap(StateMachine, "_txn", made)


@bug("log-from-entry-1-is-complete", within=200, fault="damage")
def _log_from_entry_1_is_complete(p: Patches) -> None:
    """Every log that starts at entry 1 is taken for the whole history, also after a restore."""

    def made(read: Any) -> Any:
        def credulous(self: Manifest, member_dir: Any) -> None:
            read(self, member_dir)
            self.facts = self.facts._replace(log_is_complete=True)

        return credulous

    p.wrap(Manifest, "__init__", made)
    for module in (restart, replace_db):
        p.set(module, "check_history", read_log)


@bug("repair-blocks-peers", within=200, fault="damage")
def _repair_blocks_peers(p: Patches) -> None:
    """A member that waits for a record does not respond to others, as if its loop were blocked."""

    def made(handle: Any) -> Any:
        return lambda self, request: (
            text_response(503, "") if self.damaged else handle(self, request)
        )

    p.wrap(RecordRepairer, "handle", made)


@bug("removed-and-not-added", within=50, fault="damage")
def _removed_and_not_added(p: Patches) -> None:
    """Only the member that has begun a replacement finishes it, unless it is killed first."""

    async def finish_replacements(self: MemberReplacer) -> None:
        """Leave it to that member."""

    p.set(MemberReplacer, "finish_replacements", finish_replacements)


@bug("learner-rejoins-as-voter", within=50, fault="damage")
def _learner_rejoins_as_voter(p: Patches) -> None:
    """A learner that has lost its log comes back as a voter."""

    def made(plan: Any) -> Any:
        return lambda self, former, urls: plan(self, former, urls)._replace(is_learner=False)

    p.wrap(MemberReplacer, "_plan", made)


@bug("damaged-record-served", within=50, fault="damage")
def _damaged_record_served(p: Patches) -> None:
    """Checksums are written, but not compared."""
    p.set(reading, "is_sound", lambda rev, stored: True)
    p.set(reading, "are_sound", lambda revs, stored: None not in stored)
