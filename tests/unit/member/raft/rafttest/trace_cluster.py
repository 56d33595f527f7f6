"""An in-process cluster for replaying traces. It models the members, their pending storage work,
and the network.

Where a trace processes one of etcd's ``Ready`` structs, this cluster calls `take_messages`,
`take_read_states`, `take_unstable` and `take_committed`. All trace output is derived from the
results of these calls.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from kvorum._common.types import MemberID
from kvorum._member.raft.codec import decode_entry_conf_change
from kvorum._member.raft.config import Config
from kvorum._member.raft.errors import RaftError
from kvorum._member.raft.rawnode import PendingStorageWrite, RawNode
from kvorum._member.raft.step import step
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
    ConfState,
    Entry,
    EntryType,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from tests.unit.member.raft.rafttest import trace_format
from tests.unit.member.raft.rafttest.node_driver import persist_write
from tests.unit.member.raft.rafttest.trace_logger import TraceLogger


class InFlightMessage(NamedTuple):
    """A message or storage callback that stays queued until the trace delivers it."""

    to: MemberID
    msg_type: MsgType
    text: str
    deliver: Callable[[], object]
    local: bool = True


class StorageJob(NamedTuple):
    """A job for a member's append thread or apply thread. It includes the responses to send when
    the job is done."""

    text: str
    run: Callable[[], None]
    responses: list[InFlightMessage]


class LatestSnapshotStorage(MemoryStorage):
    """A Raft storage implementation whose snapshot always reflects the latest applied state,
    regardless of how far the log has been compacted."""

    def __init__(self) -> None:
        super().__init__()
        self.history: list[Snapshot] = []

    def snapshot(self) -> Snapshot:
        return self.history[-1]


class TraceMember:
    """A member whose state machine concatenates the data of all applied entries.

    If ``async_storage`` is set, the member writes and applies entries only when a trace command
    tells it to.
    """

    def __init__(
        self, config: Config, storage: LatestSnapshotStorage, *, async_storage: bool
    ) -> None:
        self.config = config
        self.storage = storage
        self.node = RawNode(config)
        self.async_storage = async_storage
        # This is the leader and role that were last printed in the trace output.
        self.soft_state = (self.node.raft.lead, self.node.raft.state)
        self.append_jobs: deque[StorageJob] = deque()
        self.apply_jobs: deque[StorageJob] = deque()

    @property
    def id(self) -> MemberID:
        return self.config.id

    def has_work(self) -> bool:
        raft = self.node.raft
        log = raft.log
        can_apply = log.applying < min(log.committed, log.offset - 1) and not log.unstable_snapshot
        return self.node.has_output() or can_apply or self.soft_state != (raft.lead, raft.state)

    def apply_entries(self, entries: Iterable[Entry]) -> None:
        history = self.storage.history
        for entry in entries:
            previous = history[-1]
            conf_state: ConfState = previous.metadata.conf_state
            update = entry.data
            if entry.type is not EntryType.NORMAL:
                change = decode_entry_conf_change(entry)
                conf_state = self.node.apply_conf_change(change)
                update = change.context
            meta = SnapshotMetadata(conf_state, entry.index, entry.term)
            history.append(Snapshot(previous.data + update, meta))


class TraceCluster:
    """A cluster of members with the IDs 1 to n. It also holds the messages that are in flight
    between them."""

    def __init__(self, output: TraceLogger) -> None:
        self.output = output
        self.members: list[TraceMember] = []
        self.in_flight: list[InFlightMessage] = []

    def get_member(self, member_id: int) -> TraceMember:
        return self.members[member_id - 1]

    def select_members(self, member_ids: Iterable[int]) -> list[TraceMember]:
        """Return the members with these IDs, or all members if the list is empty."""
        return [self.get_member(member_id) for member_id in member_ids] or self.members

    # --- processing a Ready or a storage job

    def process_ready(self, member: TraceMember) -> None:
        if member.async_storage:
            self._process_ready_async(member)
        else:
            self._process_ready_sync(member)

    def _process_ready_async(self, member: TraceMember) -> None:
        node = member.node
        messages, write, batch = node.take_messages(), node.take_unstable(), node.take_committed()
        jobs = []
        if write is not None:
            jobs.append(self._make_append_job(member, write))
            member.append_jobs.append(jobs[-1])
        if batch:
            jobs.append(_make_apply_job(member, batch))
            member.apply_jobs.append(jobs[-1])
        job_lines = [
            trace_format.format_with_responses(job.text, [r.text for r in job.responses])
            for job in jobs
        ]
        self._print_ready(
            member, write, batch, [*map(trace_format.format_message, messages), *job_lines]
        )
        self.send(messages)

    def _make_append_job(self, member: TraceMember, write: PendingStorageWrite) -> StorageJob:
        # Traces deliver deferred messages individually, so remove them from the write.
        responses, write.deferred_messages = (
            [self._make_in_flight_message(m) for m in write.deferred_messages],
            [],
        )
        if write.last_entry_id is not None or write.snapshot is not None:
            text, deliver = (
                trace_format.format_storage_append_response(member.id, write),
                partial(member.node.on_persisted, write),
            )
            responses.append(InFlightMessage(member.id, MsgType.STORAGE_APPEND_RESP, text, deliver))
        work = partial(persist_write, member.storage, write)
        return StorageJob(trace_format.format_storage_append(member.id, write), work, responses)

    def _process_ready_sync(self, member: TraceMember) -> None:
        node = member.node
        messages, write = node.take_messages(), node.take_unstable()
        self_addressed = []
        if write is not None:
            # Traces expect a member to apply entries before it counts its own vote or
            # acknowledgment.
            self_addressed = [m for m in write.deferred_messages if m.to == member.id]
            write.deferred_messages = [m for m in write.deferred_messages if m.to != member.id]
            persist_write(member.storage, write)
            messages += node.on_persisted(write)
        batch = node.take_committed()
        self._print_ready(member, write, batch, [*map(trace_format.format_message, messages)])
        member.apply_entries(batch)
        self.send(messages)
        for m in self_addressed:
            step(node.raft, m)
        if batch:
            node.on_applied(batch[-1].index)

    def _print_ready(
        self,
        member: TraceMember,
        write: PendingStorageWrite | None,
        batch: list[Entry],
        messages: list[str],
    ) -> None:
        raft, body = member.node.raft, ""
        if member.soft_state != (raft.lead, raft.state):
            member.soft_state = (raft.lead, raft.state)
            body = f"Lead:{raft.lead} State:{raft.state}\n"
        body += "".join(trace_format.format_ready_lines(write, member.node.take_read_states()))
        if batch:
            body += "CommittedEntries:\n" + trace_format.format_entries(batch)
        if messages:
            body += "Messages:\n" + "".join(f"{text}\n" for text in messages)
        sync = str(write is not None and write.must_sync).lower()
        self.output.write(f"Ready MustSync={sync}:\n{body}" if body else "<empty Ready>")

    def process_append(self, member: TraceMember) -> None:
        self._process_next_job(member.append_jobs, "append")

    def process_apply(self, member: TraceMember) -> None:
        self._process_next_job(member.apply_jobs, "apply")

    def _process_next_job(self, jobs: deque[StorageJob], name: str) -> None:
        if not jobs:
            self.output.write(f"no {name} work to perform")
            return
        job = jobs.popleft()
        self.output.write(f"Processing:\n{job.text}\n")
        job.run()
        self.output.write("Responses:\n" + "".join(f"{r.text}\n" for r in job.responses))
        self.in_flight += job.responses

    # --- the network

    def send(self, messages: Iterable[Message]) -> None:
        self.in_flight += map(self._make_in_flight_message, messages)

    def _make_in_flight_message(self, m: Message) -> InFlightMessage:
        def deliver() -> None:
            self.get_member(m.to).node.step(m)

        return InFlightMessage(
            m.to, m.type, trace_format.format_message(m), deliver, local=m.from_ == m.to
        )

    def get_pending_messages(
        self, to: int, msg_type: MsgType | None = None, *, drop: bool = False
    ) -> list[InFlightMessage]:
        """Return the in-flight messages that are addressed to member ``to``. If ``drop`` is set,
        leave out local messages, because they cannot be dropped."""
        return [
            delivery
            for delivery in self.in_flight
            if delivery.to == to
            and (msg_type is None or delivery.msg_type is msg_type)
            and not (drop and delivery.local)
        ]

    def deliver_messages(
        self, to: int, msg_type: MsgType | None = None, *, drop: bool = False
    ) -> int:
        """Deliver or drop the in-flight messages that are addressed to member ``to``, and return
        how many there were."""
        deliveries = self.get_pending_messages(to, msg_type, drop=drop)
        taken = {id(delivery) for delivery in deliveries}
        self.in_flight = [delivery for delivery in self.in_flight if id(delivery) not in taken]
        for delivery in deliveries:
            self.output.write(f"{'dropped: ' if drop else ''}{delivery.text}\n")
            try:
                if not drop:
                    delivery.deliver()
            except RaftError as error:
                self.output.write(f"{error}\n")
        return len(deliveries)

    # --- running until idle

    def stabilize(self, members: list[TraceMember]) -> None:
        while self._run_stabilize_round(members):
            pass

    def _run_stabilize_round(self, members: list[TraceMember]) -> bool:
        did_work = False
        for member in members:
            if member.has_work():
                did_work = True
                self.output.write(f"> {member.id} handling Ready\n")
                with self.output.indented():
                    self.process_ready(member)
        for member in members:
            if self.get_pending_messages(member.id):
                did_work = True
                self.output.write(f"> {member.id} receiving messages\n")
                with self.output.indented():
                    self.deliver_messages(member.id)
        for member in members:
            if member.append_jobs:
                did_work = True
                self.output.write(f"> {member.id} processing append thread\n")
                while member.append_jobs:
                    with self.output.indented():
                        self.process_append(member)
        for member in members:
            if member.apply_jobs:
                did_work = True
                self.output.write(f"> {member.id} processing apply thread\n")
                while member.apply_jobs:
                    with self.output.indented():
                        self.process_apply(member)
        return did_work


def _make_apply_job(member: TraceMember, batch: list[Entry]) -> StorageJob:
    text, deliver = (
        trace_format.format_storage_apply_response(member.id, batch),
        partial(member.node.on_applied, batch[-1].index),
    )
    response = InFlightMessage(member.id, MsgType.STORAGE_APPLY_RESP, text, deliver)
    return StorageJob(
        trace_format.format_storage_apply(member.id, batch),
        partial(member.apply_entries, batch),
        [response],
    )
