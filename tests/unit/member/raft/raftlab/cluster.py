"""A cluster in one process: members with storage, their pending work, and the network between.

The traces call one round of `take_messages`, `take_reads`, `take_unstable` and `take_committed` a
Ready. Everything that is printed comes from the results of these calls.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from kvorum.common.types import MemberID
from kvorum.member.raft.codec import decode_entry_conf_change
from kvorum.member.raft.config import Config
from kvorum.member.raft.errors import RaftError
from kvorum.member.raft.rawnode import RawNode, Write
from kvorum.member.raft.step import step
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import (
    ConfState,
    Entry,
    EntryType,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from tests.unit.member.raft.raftlab import describe
from tests.unit.member.raft.raftlab.driver import store
from tests.unit.member.raft.raftlab.output import Output


class Delivery(NamedTuple):
    """A call to a member that waits in the network until the trace delivers it."""

    to: MemberID
    kind: MsgType
    text: str
    call: Callable[[], object]
    local: bool = True


class Job(NamedTuple):
    """Work for one of a member's storage threads, and the calls that follow when it is done."""

    text: str
    work: Callable[[], None]
    responses: list[Delivery]


class HistoryStorage(MemoryStorage):
    """Gives out the snapshot of the newest state, whatever the log was last compacted to."""

    def __init__(self) -> None:
        super().__init__()
        self.history: list[Snapshot] = []

    def snapshot(self) -> Snapshot:
        return self.history[-1]


class Member:
    """A member whose state machine appends all it is given to one string of bytes. If it is
    ``threaded``, it writes and applies only when the trace says so."""

    def __init__(self, config: Config, storage: HistoryStorage, *, threaded: bool) -> None:
        self.config = config
        self.storage = storage
        self.node = RawNode(config)
        self.threaded = threaded
        self.role = (self.node.raft.lead, self.node.raft.state)  # as last printed
        self.append_work: deque[Job] = deque()
        self.apply_work: deque[Job] = deque()

    @property
    def id(self) -> MemberID:
        return self.config.id

    def has_work(self) -> bool:
        raft = self.node.raft
        log = raft.log
        can_apply = log.applying < min(log.committed, log.offset - 1) and not log.unstable_snapshot
        return self.node.has_output() or can_apply or self.role != (raft.lead, raft.state)

    def apply(self, entries: Iterable[Entry]) -> None:
        history = self.storage.history
        for entry in entries:
            before = history[-1]
            conf_state: ConfState = before.metadata.conf_state
            update = entry.data
            if entry.type is not EntryType.NORMAL:
                change = decode_entry_conf_change(entry)
                conf_state = self.node.apply_conf_change(change)
                update = change.context
            meta = SnapshotMetadata(conf_state, entry.index, entry.term)
            history.append(Snapshot(before.data + update, meta))


class Cluster:
    """Members 1 to n, and the messages under way between them."""

    def __init__(self, output: Output) -> None:
        self.output = output
        self.members: list[Member] = []
        self.network: list[Delivery] = []

    def member(self, number: int) -> Member:
        return self.members[number - 1]

    def chosen(self, numbers: Iterable[int]) -> list[Member]:
        """The members with these numbers, all if there are none."""
        return [self.member(number) for number in numbers] or self.members

    # --- one piece of work

    def process_ready(self, member: Member) -> None:
        if member.threaded:
            self._hand_to_threads(member)
        else:
            self._do_at_once(member)

    def _hand_to_threads(self, member: Member) -> None:
        node = member.node
        messages, write, batch = node.take_messages(), node.take_unstable(), node.take_committed()
        jobs = []
        if write is not None:
            jobs.append(self._append_job(member, write))
            member.append_work.append(jobs[-1])
        if batch:
            jobs.append(_apply_job(member, batch))
            member.apply_work.append(jobs[-1])
        shown = [describe.with_responses(job.text, [r.text for r in job.responses]) for job in jobs]
        self._show_ready(member, write, batch, [*map(describe.message, messages), *shown])
        self.send(messages)

    def _append_job(self, member: Member, write: Write) -> Job:
        # A trace delivers the held messages one by one, so they are taken out of the write.
        responses, write.held = [self._delivery(m) for m in write.held], []
        if write.last is not None or write.snapshot is not None:
            text, call = describe.persisted(member.id, write), partial(member.node.persisted, write)
            responses.append(Delivery(member.id, MsgType.STORAGE_APPEND_RESP, text, call))
        work = partial(store, member.storage, write)
        return Job(describe.take_unstable(member.id, write), work, responses)

    def _do_at_once(self, member: Member) -> None:
        node = member.node
        messages, write = node.take_messages(), node.take_unstable()
        own = []
        if write is not None:
            # In the traces, a member counts its own vote or acknowledgement after it has applied.
            own = [m for m in write.held if m.to == member.id]
            write.held = [m for m in write.held if m.to != member.id]
            store(member.storage, write)
            messages += node.persisted(write)
        batch = node.take_committed()
        self._show_ready(member, write, batch, [*map(describe.message, messages)])
        member.apply(batch)
        self.send(messages)
        for m in own:
            step(node.raft, m)
        if batch:
            node.applied(batch[-1].index)

    def _show_ready(
        self, member: Member, write: Write | None, batch: list[Entry], messages: list[str]
    ) -> None:
        raft, body = member.node.raft, ""
        if member.role != (raft.lead, raft.state):
            member.role = (raft.lead, raft.state)
            body = f"Lead:{raft.lead} State:{raft.state}\n"
        body += "".join(describe.write(write, member.node.take_reads()))
        if batch:
            body += "CommittedEntries:\n" + describe.entries(batch)
        if messages:
            body += "Messages:\n" + "".join(f"{text}\n" for text in messages)
        sync = str(write is not None and write.must_sync).lower()
        self.output.write(f"Ready MustSync={sync}:\n{body}" if body else "<empty Ready>")

    def process_append(self, member: Member) -> None:
        self._process(member.append_work, "append")

    def process_apply(self, member: Member) -> None:
        self._process(member.apply_work, "apply")

    def _process(self, jobs: deque[Job], name: str) -> None:
        if not jobs:
            self.output.write(f"no {name} work to perform")
            return
        job = jobs.popleft()
        self.output.write(f"Processing:\n{job.text}\n")
        job.work()
        self.output.write("Responses:\n" + "".join(f"{r.text}\n" for r in job.responses))
        self.network += job.responses

    # --- the network

    def send(self, messages: Iterable[Message]) -> None:
        self.network += map(self._delivery, messages)

    def _delivery(self, m: Message) -> Delivery:
        def call() -> None:
            self.member(m.to).node.step(m)

        return Delivery(m.to, m.type, describe.message(m), call, local=m.from_ == m.to)

    def pending(
        self, to: int, kind: MsgType | None = None, *, drop: bool = False
    ) -> list[Delivery]:
        """The messages under way to ``to``; local ones cannot be dropped."""
        return [
            one
            for one in self.network
            if one.to == to and (kind is None or one.kind is kind) and not (drop and one.local)
        ]

    def deliver(self, to: int, kind: MsgType | None = None, *, drop: bool = False) -> int:
        """Deliver or drop the messages under way to ``to``; returns how many there were."""
        deliveries = self.pending(to, kind, drop=drop)
        taken = {id(one) for one in deliveries}
        self.network = [one for one in self.network if id(one) not in taken]
        for one in deliveries:
            self.output.write(f"{'dropped: ' if drop else ''}{one.text}\n")
            try:
                if not drop:
                    one.call()
            except RaftError as error:
                self.output.write(f"{error}\n")
        return len(deliveries)

    # --- until nothing is left to do

    def stabilize(self, members: list[Member]) -> None:
        while self._round(members):
            pass

    def _round(self, members: list[Member]) -> bool:
        busy = False
        for member in members:
            if member.has_work():
                busy = True
                self.output.write(f"> {member.id} handling Ready\n")
                with self.output.indented():
                    self.process_ready(member)
        for member in members:
            if self.pending(member.id):
                busy = True
                self.output.write(f"> {member.id} receiving messages\n")
                with self.output.indented():
                    self.deliver(member.id)
        for member in members:
            if member.append_work:
                busy = True
                self.output.write(f"> {member.id} processing append thread\n")
                while member.append_work:
                    with self.output.indented():
                        self.process_append(member)
        for member in members:
            if member.apply_work:
                busy = True
                self.output.write(f"> {member.id} processing apply thread\n")
                while member.apply_work:
                    with self.output.indented():
                        self.process_apply(member)
        return busy


def _apply_job(member: Member, batch: list[Entry]) -> Job:
    text, call = describe.applied(member.id, batch), partial(member.node.applied, batch[-1].index)
    done = Delivery(member.id, MsgType.STORAGE_APPLY_RESP, text, call)
    return Job(describe.take_committed(member.id, batch), partial(member.apply, batch), [done])
