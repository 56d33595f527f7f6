"""A driver of consensus whose log, disk and applier are doubles: a test says when they are done."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.membership import ClusterMember
from kvorum.member.peer.alone import Alone
from kvorum.member.raft.codec import encode_conf_change
from kvorum.member.raft.config import Config
from kvorum.member.raft.rawnode import RawNode
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import (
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
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.proposer import Proposer
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.consensus.request import RequestIds
from kvorum.member.server.disk.logwriter import LogWriter
from kvorum.member.wal.encoder import WriteBatch
from kvorum.member.wal.errors import WriteFailed
from kvorum.member.wal.log import DiskTimes
from tests.unit.member.server.server_kit import Caller

ME = MemberID(5)


class Loop:
    """Callbacks of one turn run in the next."""

    def __init__(self) -> None:
        self._soon: list[Callable[[], None]] = []

    def call_soon(self, callback: Callable[..., None], *arguments: object) -> None:
        self._soon.append(partial(callback, *arguments))

    def turn(self) -> None:
        ready, self._soon = self._soon, []
        for callback in ready:
            callback()

    def settle(self) -> None:
        while self._soon:
            self.turn()


class Batch(WriteBatch):
    """Keeps what was encoded as it was."""

    def __init__(self, state: HardState | None, entries: Sequence[Entry]) -> None:
        super().__init__(0, 0)
        self.size = 10
        self.state = state
        self.entries = list(entries)


class Log:
    """``written`` is what has reached the disk."""

    def __init__(self) -> None:
        self.written: list[tuple[HardState | None, list[Entry]]] = []
        self.writes = 0
        self.broken: WriteFailed | None = None

    def encode(self, state: HardState | None, entries: Sequence[Entry]) -> Batch:
        if self.broken is not None:
            raise self.broken
        return Batch(state, entries)

    def encode_snapshot(self, record: object) -> Batch:
        return Batch(None, [])

    def release_to(self, index: Index) -> None:
        """No segments are kept."""

    def write_all(self, batches: Sequence[Batch]) -> DiskTimes:
        self.written += [(batch.state, batch.entries) for batch in batches]
        self.writes += 1
        return DiskTimes(0.25, 0.5)


class Disk:
    """Holds the writes until the test lets them happen."""

    def __init__(self) -> None:
        self.waiting: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()

    def submit(self, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.waiting.append((work, done))

    def write(self) -> Callable[[Any], None]:
        """The next write happens, but the loop has not heard of it."""
        work, done = self.waiting.popleft()
        result = work()
        return lambda _: done(result)

    def finish(self) -> None:
        self.write()(None)

    def fail(self, error: BaseException) -> None:
        _, done = self.waiting.popleft()
        done(error)


class Applier:
    """Writes down what is applied, and answers."""

    def __init__(self, bench: Bench) -> None:
        self.index = Index(0)
        self.conf_state = ConfState()
        self.passed_over: list[Index] = []
        self.is_slow = False
        """Whether each entry takes all the time that there is."""
        self._bench = bench

    def examine(self, entry: Entry) -> None:
        """All is welcome."""

    def pass_over(self, entry: Entry, change_conf: object) -> None:
        self.passed_over.append(entry.index)

    def apply(
        self,
        entries: Sequence[Entry],
        change_conf: Callable[[ConfChange], ConfState],
        until: float,
    ) -> Applied:
        bench = self._bench
        entries = entries[:1] if self.is_slow else entries
        on_disk = {entry.index for _, written in bench.log.written for entry in written}
        for entry in entries:
            assert entry.index == self.index + 1
            assert entry.index in on_disk or entry.index <= bench.on_disk_before
            self.index = entry.index
            if entry.type is EntryType.CONF_CHANGE:
                self.conf_state = change_conf(ConfChange(node_id=ME))
            elif entry.local is not None:
                if bench.apply_fails is not None:
                    raise bench.apply_fails
                proposal: Any = entry.local
                bench.events.append(f"apply {proposal.request.key.decode()}")
                assert bench.proposer.done(proposal.id) is proposal
                proposal.caller.reply(proposal.request.key)
        batch = Applied()
        batch.counts = {"put": len(entries)}
        return batch


class Bench:
    """A member alone in its cluster, started on a log of ``entries`` of which the first are
    committed and applied."""

    def __init__(
        self,
        *,
        before: int = 1,
        applied: int = 0,
        max_applied: int = NO_LIMIT,
        pre_vote: bool = False,
        apply_seconds: float = inf,
    ) -> None:
        self.loop, self.log, self.disk = Loop(), Log(), Disk()
        self.events: list[str] = []
        self.failures: list[BaseException] = []
        self.sent: list[Message] = []
        self.batches: list[dict[str, int]] = []
        self.logged_bytes: list[int] = []
        self.apply_fails: Exception | None = None
        self.on_disk_before = before
        self.now = 0.0
        self.proposer = Proposer(
            RequestIds(ME, 0),
            max_request_bytes=1 << 20,
            clock=lambda: self.now,
        )
        self.reads = LinearizableReads(
            next_id=self.proposer.ids.next,
            clock=lambda: self.now,
        )
        self.storage = storage_of(before, applied)
        self.applier = Applier(self)
        self.applier.index = Index(applied)
        if applied:
            self.applier.conf_state = ConfState((ME,))
        self.node = RawNode(
            Config(
                id=ME,
                storage=self.storage,
                applied=Index(applied),
                max_apply_size=max_applied,
                pre_vote=pre_vote,
            )
        )
        self.raft = RaftNode(
            node=self.node,
            storage=self.storage,
            wal=self.log,  # type: ignore[arg-type]
            writer=LogWriter(
                self.log,  # type: ignore[arg-type]
                self.disk,
                kernel=None,
                loop=self.loop,  # type: ignore[arg-type]
            ),
            applier=self.applier,  # type: ignore[arg-type]
            proposer=self.proposer,
            reads=self.reads,
            observer=self,
            transport=Alone(),
            loop=self.loop,  # type: ignore[arg-type]
            apply_seconds=apply_seconds,
        )

    # What the driver reports

    def leader_changed(self, leader: MemberID, *, is_leader: bool, term: Term) -> None:
        role = "leader" if is_leader else "follower"
        self.events.append(f"{role} in term {term}, led by {leader}")

    def applied(self, batch: Applied) -> None:
        self.batches.append(batch.counts)

    def logged(self, times: DiskTimes, size: int) -> None:
        assert times == DiskTimes(0.25, 0.5)
        self.logged_bytes.append(size)

    def sending(self, messages: Sequence[Message]) -> None:
        self.sent.extend(messages)

    def receiving_snapshot(self, snapshot: Snapshot) -> None:
        self.events.append(f"receiving snapshot {snapshot.metadata.index}")

    def save_snapshot(self, snapshot: Snapshot) -> None:
        self.events.append(f"saving snapshot {snapshot.metadata.index}")

    def install_snapshot(self, snapshot: Snapshot) -> None:
        self.events.append(f"installing snapshot {snapshot.metadata.index}")

    def failed(self, error: BaseException) -> None:
        self.failures.append(error)
        self.raft.stop()

    # What the test does

    def lead(self) -> Bench:
        """Start, and become leader with all that follows."""
        self.raft.start()
        self.run()
        assert self.raft.is_leader
        self.events.clear()
        self.batches.clear()
        self.log.written.clear()
        self.on_disk_before = self.storage.last_index()
        return self

    def run(self) -> None:
        """Until there is nothing to do, with a disk that works."""
        self.loop.settle()
        while self.disk.waiting:
            self.disk.finish()
            self.loop.settle()

    def put(self, name: str) -> Caller:
        caller = Caller()
        request = pb.PutRequest(key=name.encode())
        self.proposer.propose("put", request, caller)
        return caller

    def read(self, name: str) -> None:
        self.reads.read(lambda request, _: self.events.append(f"read {request}"), name, Caller())

    def names(self, batch: int) -> list[str]:
        """The keys in a write that has happened."""
        _, entries = self.log.written[batch]
        return [entry.local.request.key.decode() for entry in entries]  # type: ignore[attr-defined]


def storage_of(before: int, applied: int) -> MemoryStorage:
    storage = MemoryStorage()
    change = ConfChange(node_id=ME, context=ClusterMember(ME, ("http://p",)).to_json())
    first = Entry(Term(1), Index(1), *encode_conf_change(change))
    rest = [Entry(Term(1), Index(i), EntryType.NORMAL, b"") for i in range(2, before + 1)]
    if applied:
        meta = SnapshotMetadata(ConfState((ME,)), Index(0), Term(0))
        storage.apply_snapshot(Snapshot(metadata=meta))
    storage.append([first, *rest])
    storage.set_hard_state(HardState(Term(1), ME, Index(before)))
    return storage
