"""The contract between a member and the transport for its raft messages.

The member calls `Transport`, and the transport calls `TransportMemberCallbacks`, both only on the
event loop. `rafthttp` has the transport of real clusters. Simulations and tests have their own.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from kvorum._common.types import MemberID
from kvorum._member.peer.handshake import ClusterLineageID
from kvorum._member.raft.types import Message


class OutgoingSnapshot(NamedTuple):
    """A database that is being sent to a peer, or its key index."""

    message: Message
    """The MsgSnap to send. Its index and term are those of the database, which may be newer than
    the snapshot that raft requested."""
    size: int
    """The size of the file, which is exactly the total size of ``chunks``."""
    chunks: AsyncIterator[bytes]
    """The contents of the file."""
    raw: bool = False
    """Whether the file is one of Kvorum's LMDB databases, and not in bbolt's format."""


class Transport(Protocol):
    """Sends raft messages. Its methods never block. Each peer has its own bounded queues, so that a
    slow or dead peer does not delay the others. If a queue is full, the message is dropped, and the
    peer is reported to the host as unreachable."""

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages to other members. Messages to unknown members are dropped. A MsgSnap is
        sent with the database from `TransportMemberCallbacks.open_snapshot`."""

    def add_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        """Start to exchange messages with a member. If it is already a peer, it keeps its URLs."""

    def update_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        """Replace the URLs of a peer. This has no effect if the member is not a peer."""

    def remove_peer(self, member: MemberID) -> None:
        """Stop exchanging messages with a member."""

    def active_since(self, member: MemberID) -> float | None:
        """Return the loop time since which the connection to the member has been working, or None
        if it is down."""

    def was_heard_within(self, member: MemberID, seconds: float) -> bool:
        """Return whether the member has just sent anything. Connections outlast a member that is
        frozen."""

    def runs_etcd(self, member: MemberID) -> bool:
        """Return whether the member ran etcd when it last opened a stream. False if unknown."""

    def runs_kvorum(self, member: MemberID) -> bool:
        """Return whether the member ran Kvorum when it last opened a stream. False if unknown."""

    async def close(self) -> None:
        """Stop exchanging messages with all members. Queued messages are dropped."""


class TransportMemberCallbacks(Protocol):
    """The member, as seen by its transport, which calls it the host. The server's
    `TransportCallbacks` implements this."""

    def receive(self, message: Message) -> None:
        """Process a raft message from a peer. The host passes it to its state machine in this or
        the next event loop iteration.

        Raises SenderRemovedError if the sender was removed from the cluster, and
        WrongRecipientError if the message is addressed to another member.
        """

    async def receive_snapshot(self, message: Message, database: Path) -> None:
        """Process a MsgSnap and its database: a complete file on disk, in bbolt's or Kvorum's
        format. The host moves or deletes the file. If this raises an exception, the transport
        deletes the file if it still exists.

        Raises SenderRemovedError and WrongRecipientError like `receive`, and SnapError or OSError
        if the database cannot be used or stored.
        """

    async def receive_key_index(self, message: Message, index: Path) -> None:
        """Receive the key index of a database that follows, in the same way as
        `receive_snapshot`."""

    def snapshot_directory(self) -> Path:
        """Return the directory in which incoming databases are stored, as files with names like
        ``tmp*``."""

    def open_snapshot(
        self, message: Message, *, raw: bool = False
    ) -> AbstractAsyncContextManager[OutgoingSnapshot]:
        """Return the database for a MsgSnap that raft wants to send. With ``raw``, the receiver
        can use Kvorum's own file, so that no bbolt file has to be created. Any exception means that
        the snapshot has failed."""

    def open_key_index(
        self, message: Message
    ) -> AbstractAsyncContextManager[OutgoingSnapshot | None]:
        """Return the key index to send before Kvorum's own file, or None if there is none yet.
        Without it, the receiver has to read the whole database. Open it before the database: the
        index may lack some of the latest keys, but must not be ahead of the database."""

    def history_id(self) -> ClusterLineageID:
        """Return the member's history ID, as far as it is known. Senders with a conflicting history
        are rejected."""

    def is_removed(self, member: MemberID) -> bool:
        """Whether the member once belonged to the cluster and was removed."""

    def is_learner(self, member: MemberID) -> bool:
        """Whether the member is known to be a learner."""

    def is_transferring_leadership(self) -> bool:
        """Whether this member is handing over leadership, which blocks all writes."""

    def report_sender(self, member: MemberID, urls: Sequence[str]) -> None:
        """Called for each request from a member of this cluster, with the URLs that it announces.
        This member may not have applied its addition, or the change of its URLs, yet."""

    def report_unreachable(self, member: MemberID) -> None:
        """Called when messages to a member were lost. They may have included appends, so raft has
        to find out which entries the member has."""

    def report_down(self, member: MemberID) -> None:
        """Called, possibly repeatedly, when a member has closed all its streams and refuses new
        connections. Either its process has exited, or a firewall has begun to reject it. Never
        called if any peer is known to run etcd."""

    def report_snapshot(self, member: MemberID, ok: bool) -> None:
        """Called when a MsgSnap was delivered or has failed. This must happen for every MsgSnap,
        because raft does not send any entries to the receiver until then."""

    def on_removed(self) -> None:
        """Called when a peer reports that this member was removed from the cluster, so it has to
        stop."""


class SenderRemovedError(Exception):
    """Raised when the sender of a message was removed from the cluster."""


class WrongRecipientError(Exception):
    """Raised when a message is addressed to another member."""


TransportFactory = Callable[[TransportMemberCallbacks], Transport]
"""Creates the transport of a member."""
