"""A harness for `RaftNode` with a fake WAL, disk and applier. Tests decide when writes complete."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.null_transport import NullTransport
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.config import Config
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
    NO_LIMIT,
    ConfChange,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    Snapshot,
    SnapshotMetadata,
)
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.wal.encoder import WriteBatch
from kvorum._member.wal.errors import WALWriteError
from kvorum._member.wal.log import WriteSyncDurations
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import RecordingCaller

LOCAL_ID = MemberID(5)


class FakeLoop:
    """An event loop that the test runs one iteration at a time. Callbacks scheduled in one
    iteration run in the next."""

    def __init__(self) -> None:
        self._callbacks: list[Callable[[], None]] = []

    def time(self) -> float:
        return 0.0

    def call_soon(self, callback: Callable[..., None], *args: object) -> None:
        self._callbacks.append(partial(callback, *args))

    def run_once(self) -> None:
        ready, self._callbacks = self._callbacks, []
        for callback in ready:
            callback()

    def run_until_idle(self) -> None:
        while self._callbacks:
            self.run_once()


class FakeWriteBatch(WriteBatch):
    """A write batch that keeps its hard state and entries unencoded."""

    def __init__(self, state: HardState | None, entries: Sequence[Entry]) -> None:
        super().__init__(0, 0)
        self.size = 10
        self.state = state
        self.entries = list(entries)


class FakeWAL:
    """An in-memory WAL. ``written`` lists the batches that count as being on disk."""

    def __init__(self) -> None:
        self.written: list[tuple[HardState | None, list[Entry]]] = []
        self.write_count = 0
        self.encode_error: WALWriteError | None = None

    def encode(self, state: HardState | None, entries: Sequence[Entry]) -> FakeWriteBatch:
        if self.encode_error is not None:
            raise self.encode_error
        return FakeWriteBatch(state, entries)

    def encode_snapshot(self, record: object) -> FakeWriteBatch:
        return FakeWriteBatch(None, [])

    def release_locks_to(self, index: Index) -> None:
        """Do nothing, because this WAL has no segments."""

    def write_all(self, batches: Sequence[FakeWriteBatch]) -> WriteSyncDurations:
        self.written += [(batch.state, batch.entries) for batch in batches]
        self.write_count += 1
        return WriteSyncDurations(0.25, 0.5)


class FakeDiskExecutor:
    """A disk that queues writes until the test completes them."""

    def __init__(self) -> None:
        self.pending_jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()

    def submit(self, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.pending_jobs.append((work, done))

    def write_without_callback(self) -> Callable[[Any], None]:
        """Perform the next write without reporting its completion. Return a function that reports
        it."""
        work, done = self.pending_jobs.popleft()
        result = work()
        return lambda _: done(result)

    def complete_write(self) -> None:
        self.write_without_callback()(None)

    def fail_write(self, error: BaseException) -> None:
        _, done = self.pending_jobs.popleft()
        done(error)


class FakeApplier:
    """An applier that records the applied entries and responds to their callers."""

    def __init__(self, harness: RaftNodeHarness) -> None:
        self.index = Index(0)
        self.conf_state = ConfState()
        self.has_open_entry = False
        self.skipped: list[Index] = []
        self.is_slow = False
        """If set, applying a single entry uses up the time budget for the whole batch."""
        self._harness = harness

    def validate_entry(self, entry: Entry) -> None:
        """Accept every entry."""

    def skip_applied_entry(self, entry: Entry, apply_to_raft: object) -> None:
        self.skipped.append(entry.index)

    def apply(
        self,
        entries: Sequence[Entry],
        apply_to_raft: Callable[[ConfChange], ConfState],
        deadline: float,
    ) -> AppliedBatch:
        harness = self._harness
        entries = entries[:1] if self.is_slow else entries
        on_disk = {entry.index for _, written in harness.log.written for entry in written}
        for entry in entries:
            assert entry.index == self.index + 1
            assert entry.index in on_disk or entry.index <= harness.initial_durable_index
            self.index = entry.index
            if entry.type is EntryType.CONF_CHANGE:
                self.conf_state = apply_to_raft(ConfChange(node_id=LOCAL_ID))
            elif entry.local is not None:
                if harness.apply_error is not None:
                    raise harness.apply_error
                proposal: Any = entry.local
                harness.events.append(f"apply {proposal.request.steps[0].key.decode()}")
                assert harness.proposer.pop_pending(proposal.id) is proposal
                proposal.caller.reply(proposal.request.steps[0].key)
        batch = AppliedBatch()
        batch.counts = {"put": len(entries)}
        return batch


class RaftNodeHarness:
    """A Raft node that is the only member of its cluster.

    ``initial_entries`` is the number of committed entries that its log starts with, and ``applied``
    is how many of them have already been applied.
    """

    def __init__(
        self,
        *,
        initial_entries: int = 1,
        applied: int = 0,
        max_apply_size: int = NO_LIMIT,
        pre_vote: bool = False,
        apply_seconds: float = inf,
    ) -> None:
        self.loop, self.log, self.disk = FakeLoop(), FakeWAL(), FakeDiskExecutor()
        self.events: list[str] = []
        self.failures: list[BaseException] = []
        self.sent: list[Message] = []
        self.batches: list[dict[str, int]] = []
        self.logged_bytes: list[int] = []
        self.apply_error: Exception | None = None
        self.initial_durable_index = initial_entries
        self.now = 0.0
        self.proposer = Proposer(
            RequestIdGenerator(LOCAL_ID, 0),
            max_request_bytes=1 << 20,
            clock=lambda: self.now,
        )
        self.reads = LinearizableReadQueue(
            next_id=self.proposer.ids.next,
            clock=lambda: self.now,
        )
        self.storage = make_storage(initial_entries, applied)
        self.applier = FakeApplier(self)
        self.applier.index = Index(applied)
        if applied:
            self.applier.conf_state = ConfState((LOCAL_ID,))
        self.node = RawNode(
            Config(
                id=LOCAL_ID,
                storage=self.storage,
                applied=Index(applied),
                max_apply_size=max_apply_size,
                pre_vote=pre_vote,
            )
        )
        self.raft = RaftNode(
            on_message=lambda message: None,
            node=self.node,
            storage=self.storage,
            wal=self.log,
            writer=WALWriter(
                self.log,
                self.disk,
                aio=None,
                loop=self.loop,
            ),
            applier=self.applier,
            proposer=self.proposer,
            reads=self.reads,
            observer=self,
            transport=NullTransport(),
            loop=self.loop,
            apply_seconds=apply_seconds,
        )

    # Observer callbacks

    def on_leader_changed(self, leader: MemberID, *, is_leader: bool, term: Term) -> None:
        role = "leader" if is_leader else "follower"
        self.events.append(f"{role} in term {term}, led by {leader}")

    def on_applied(self, batch: AppliedBatch) -> None:
        self.batches.append(batch.counts)

    def on_wal_write(self, times: WriteSyncDurations, size: int) -> None:
        assert times == WriteSyncDurations(0.25, 0.5)
        self.logged_bytes.append(size)

    def on_send_messages(self, messages: Sequence[Message]) -> None:
        self.sent.extend(messages)

    def on_snapshot_received(self, snapshot: Snapshot) -> None:
        self.events.append(f"receiving snapshot {snapshot.metadata.index}")

    def save_snapshot(self, snapshot: Snapshot) -> None:
        self.events.append(f"saving snapshot {snapshot.metadata.index}")

    def install_snapshot(self, snapshot: Snapshot) -> None:
        self.events.append(f"installing snapshot {snapshot.metadata.index}")

    def on_fatal_error(self, error: BaseException) -> None:
        self.failures.append(error)
        self.raft.stop()

    # Test helpers

    def become_leader(self) -> RaftNodeHarness:
        """Start the node, let it become the leader, and clear everything recorded so far."""
        self.raft.start()
        self.run_until_idle()
        assert self.raft.is_leader
        self.events.clear()
        self.batches.clear()
        self.log.written.clear()
        self.initial_durable_index = self.storage.last_index()
        return self

    def run_until_idle(self) -> None:
        """Run callbacks and complete disk writes until no work is left."""
        self.loop.run_until_idle()
        while self.disk.pending_jobs:
            self.disk.complete_write()
            self.loop.run_until_idle()

    def add_voters(self, *members: int) -> ConfState:
        """Add voters as if their entries had been applied, and return the new configuration."""
        for member in members:
            change = ConfChange(node_id=MemberID(member))
            self.applier.conf_state = self.node.apply_conf_change(change)
        return self.applier.conf_state

    def propose_put(self, name: str) -> RecordingCaller:
        caller = RecordingCaller()
        request = pb.PutRequest(key=name.encode())
        self.proposer.propose("put", request, caller)
        return caller

    def request_read(self, name: str) -> None:
        self.reads.read(
            lambda request, _: self.events.append(f"read {request}"), name, RecordingCaller()
        )

    def get_written_keys(self, batch: int) -> list[str]:
        """Return the keys in a batch that was written to the WAL. Batches are numbered from 0, in
        the order in which they were written."""
        _, entries = self.log.written[batch]
        return [entry.local.request.steps[0].key.decode() for entry in entries]


def make_storage(initial_entries: int, applied: int) -> MemoryStorage:
    storage = MemoryStorage()
    change = ConfChange(node_id=LOCAL_ID, context=ClusterMember(LOCAL_ID, ("http://p",)).to_json())
    first = Entry(Term(1), Index(1), *encode_conf_change(change))
    rest = [Entry(Term(1), Index(i), EntryType.NORMAL, b"") for i in range(2, initial_entries + 1)]
    if applied:
        meta = SnapshotMetadata(ConfState((LOCAL_ID,)), Index(0), Term(0))
        storage.apply_snapshot(Snapshot(metadata=meta))
    storage.append([first, *rest])
    storage.set_hard_state(HardState(Term(1), LOCAL_ID, Index(initial_entries)))
    return storage
