"""What `RaftNode` needs from the layers above it. Only type checkers import this."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.backend import CorruptRecordError
from kvorum._member.raft.types import ConfChange, ConfState, Entry, Message, Snapshot
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import Proposal
from kvorum._member.wal.log import WriteSyncDurations


class RaftObserver(Protocol):
    """Receives consensus events from `RaftNode`. In a member, this is `EventDispatcher`."""

    def on_leader_changed(self, leader: MemberID, *, is_leader: bool, term: Term) -> None: ...
    def on_applied(self, batch: AppliedBatch) -> None: ...
    def on_apply_blocked(self, error: CorruptRecordError) -> None:
        """Repair the records that the next entry needs, then call `ApplyDriver.resume`."""

    def on_wal_write(self, times: WriteSyncDurations, size: int) -> None: ...
    def on_send_messages(self, messages: Sequence[Message]) -> None: ...
    def on_snapshot_received(self, snapshot: Snapshot) -> None:
        """Handle a snapshot from the leader, whose record is about to enter the log."""

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write the ``.snap`` file. Called in the log's thread."""

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the state with that of the snapshot, whose record is now in the log. Then call
        `ApplyDriver.on_snapshot_installed`."""

    def on_fatal_error(self, error: BaseException) -> None: ...


ApplyConfChange = Callable[[ConfChange], ConfState]


class LogApplier(Protocol):
    """Applies committed entries: see `Applier`. ``index`` is that of the last applied one."""

    @property
    def index(self) -> Index: ...
    @property
    def conf_state(self) -> ConfState: ...
    @property
    def has_open_entry(self) -> bool:
        """Whether the entry after ``index`` is partly applied."""

    def validate_entry(self, entry: Entry) -> Proposal | None:
        """See `message_filter.EntryValidator`."""

    def apply(
        self, entries: Sequence[Entry], apply_to_raft: ApplyConfChange, deadline: float
    ) -> AppliedBatch:
        """Apply a batch, or the part of it that is done by ``deadline``."""

    def skip_applied_entry(self, entry: Entry, apply_to_raft: ApplyConfChange) -> None:
        """Skip an entry whose result was already in the leader's database."""
