"""Gives the transport between members access to this member."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path

from kvorum._common.log import get_logger
from kvorum._common.types import Index, MemberID
from kvorum._member.backend import BackendError
from kvorum._member.membership import RaftCluster
from kvorum._member.peer.handshake import ClusterLineageID
from kvorum._member.peer.transport_interface import (
    OutgoingSnapshot,
    SenderRemovedError,
    WrongRecipientError,
)
from kvorum._member.raft.types import Message, MsgType
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.snapshots.install import SnapshotInstaller
from kvorum._member.server.snapshots.sender import SnapshotSource

lg = get_logger(__name__)


@dataclass(eq=False, repr=False, kw_only=True)
class TransportCallbacks:
    """Implements `peer.transport_interface.TransportMemberCallbacks`, which describes the
    methods."""

    cluster: RaftCluster
    raft: RaftNode
    installer: SnapshotInstaller
    source: SnapshotSource
    on_removed: Callable[[], None]
    on_peer_down: Callable[[MemberID], None]
    on_snapshot_failed: Callable[[], None]
    on_sender: Callable[[MemberID, Sequence[str]], None]
    get_history_id: Callable[[], ClusterLineageID]
    may_send_data: Callable[[], bool]

    def receive(self, message: Message) -> None:
        """Accept a Raft message. It is handled in this event loop iteration or the next one.
        Raises SenderRemovedError, WrongRecipientError."""
        self._check_sender_and_recipient(message)
        if message.type is MsgType.SNAP:
            # Snapshots must arrive through `receive_snapshot`, because they are useless without
            # their database.
            lg.warn("ignored a snapshot without a database", from_member=f"{message.from_:x}")
            return
        self.raft.receive(message)

    async def receive_snapshot(self, message: Message, database: Path) -> None:
        """Accept a MsgSnap with its database. Raises SenderRemovedError, WrongRecipientError,
        SnapError."""
        self._check_sender_and_recipient(message)
        assert message.snapshot is not None
        # The database comes first. Once Raft has the message, the snapshot is recorded in the log,
        # and a member with such a log cannot start without the database.
        await self.installer.save_received_database(database, message.snapshot.metadata.index)
        self.raft.receive(message)

    async def receive_key_index(self, message: Message, index: Path) -> None:
        """Accept the key index of a database that is sent next. Raises SenderRemovedError,
        WrongRecipientError, OSError."""
        self._check_sender_and_recipient(message)
        await self.installer.save_received_index(index)

    def _check_sender_and_recipient(self, message: Message) -> None:
        """Raise SenderRemovedError or WrongRecipientError if the message comes from a removed
        member, or is not for this one."""
        # A removed member that is still running would disturb the others with its elections (Raft
        # paper, section 6). The transport notifies it that it was removed.
        if message.from_ in self.cluster.removed:
            lg.warn(
                "rejected Raft message from removed member",
                local_member_id=f"{self.cluster.local:x}",
                removed_member_id=f"{message.from_:x}",
            )
            raise SenderRemovedError(f"{message.from_:x}")
        if message.to != self.cluster.local:
            lg.warn(
                "rejected Raft message to mismatch member",
                local_member_id=f"{self.cluster.local:x}",
                mismatch_member_id=f"{message.to:x}",
            )
            raise WrongRecipientError(f"{message.to:x}")
        # A member that is alone commits the addition of any other itself. So the sender is from
        # another history with the same IDs, and its entries would be applied to the wrong data.
        if len(self.cluster.members) == 1 and message.to in self.cluster.members:
            raise WrongRecipientError(f"{message.to:x} knows no other members")

    def snapshot_directory(self) -> Path:
        return self.installer.files.directory

    def open_snapshot(
        self, message: Message, *, raw: bool = False
    ) -> AbstractAsyncContextManager[OutgoingSnapshot]:
        """Return the database for a MsgSnap. Raises BackendError, also while its data may be wrong,
        or while this member is still replacing it. That can happen if it received a snapshot and
        became the leader shortly afterwards."""
        self._check_database_sendable()
        return self.source.open_snapshot(message, image=raw)

    def open_key_index(
        self, message: Message
    ) -> AbstractAsyncContextManager[OutgoingSnapshot | None]:
        """Return the key index for the receiver of a MsgSnap. Raises the same errors as
        `open_snapshot`."""
        from kvorum._member.server.snapshots.db_stream import (
            open_index_stream,  # few members need this
        )

        self._check_database_sendable()
        return open_index_stream(self.source.backend, message)

    def _check_database_sendable(self) -> None:
        if self.installer.is_installing:
            raise BackendError("the database is being replaced")
        if not self.may_send_data():
            raise BackendError("this member's own data is in doubt")

    def history_id(self) -> ClusterLineageID:
        return self.get_history_id()

    def is_removed(self, member: MemberID) -> bool:
        return member in self.cluster.removed

    def is_learner(self, member: MemberID) -> bool:
        return member in self.cluster.learners()

    def is_transferring_leadership(self) -> bool:
        return bool(self.raft.core.lead_transferee)

    def report_sender(self, member: MemberID, urls: Sequence[str]) -> None:
        self.on_sender(member, urls)

    def report_unreachable(self, member: MemberID) -> None:
        self.raft.report_unreachable(member)

    def report_down(self, member: MemberID) -> None:
        self.on_peer_down(member)

    def report_snapshot(self, member: MemberID, ok: bool) -> None:
        # First release the log, then notify Raft, which starts sending the entries that were
        # protected.
        self.source.on_send_finished(member, ok)
        self.raft.report_snapshot(member, ok, self.source.in_flight.pop(member, Index(0)))
        if not ok:
            self.on_snapshot_failed()
