"""Sends a snapshot to another member: the current database, with a matching MsgSnap.

Raft requests a snapshot of a certain index. As in etcd, the receiver gets the latest state, which
includes at least that index. The index, term and members in the message are read from the same view
as the file, so they match it even if entries are applied in the meantime.

After the snapshot, the receiver needs the entries that follow it. So the log in memory is not
truncated while a snapshot is being sent, and for `LOG_RETENTION_SECONDS` afterwards. Otherwise,
these entries could be gone when the receiver requests them, and it would need one snapshot after
another.

The log in memory keeps 5,000 entries for slow followers, within a limit on their size. A member
without peers keeps 16 MiB. A Kvorum member receives the database file as it is, because converting
a gigabyte to bolt and back would take seconds at both ends. It also receives the leader's index
file, which may be older than the database but not newer. A small database is sent in parts, with
pauses in between, so that clients hardly notice.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from kvorum._common.log import get_logger
from kvorum._common.types import Index, MemberID
from kvorum._member.backend import Backend
from kvorum._member.membership import RaftCluster
from kvorum._member.peer.transport_interface import OutgoingSnapshot
from kvorum._member.raft.types import ConfState, Message, MsgType, Snapshot, SnapshotMetadata

if TYPE_CHECKING:
    from kvorum._member.server.snapshots.db_stream import DatabaseStream

LOG_RETENTION_SECONDS: Final = 30.0
"""Seconds that the log in memory is kept after a snapshot was delivered, as in etcd."""

MAX_RETAINED_LOG_BYTES: Final = 256 * 1024 * 1024
"""If more bytes than this are written to the log while it is kept, it is truncated anyway, because
it takes up memory."""

lg = get_logger()


@dataclass(eq=False, repr=False)
class SnapshotSource:
    """Provides databases to other members, and determines when the log in memory must be kept for
    them.

    The owner adds the size of each write to the log to ``logged_bytes``.
    """

    cluster: RaftCluster
    backend: Backend
    loop: asyncio.AbstractEventLoop
    get_quota_bytes: Callable[[], int]

    def __post_init__(self) -> None:
        self.logged_bytes = 0
        self.in_flight: dict[MemberID, Index] = {}
        """The index of the snapshot that each member is receiving. The owner removes it."""
        self._retain_count = 0  # snapshots that are being sent, or were delivered recently
        self._retained_since = 0  # `logged_bytes` when the first of these started

    # Keeping the log

    @property
    def is_retaining_log(self) -> bool:
        """Whether the log in memory must not be truncated."""
        retained_bytes = self.logged_bytes - self._retained_since
        return self._retain_count > 0 and retained_bytes < MAX_RETAINED_LOG_BYTES

    def on_send_finished(self, member: MemberID, ok: bool) -> None:
        """Record that a snapshot was delivered to ``member``, or that this failed."""
        # If it failed, Raft will request another snapshot, which keeps the log again.
        if ok:
            self._retain_log()
            self.loop.call_later(LOG_RETENTION_SECONDS, self._release_log)

    def _retain_log(self) -> None:
        if not self._retain_count:
            # The bytes are counted from the first of several overlapping snapshots.
            self._retained_since = self.logged_bytes
        self._retain_count += 1

    def _release_log(self) -> None:
        assert self._retain_count > 0, self._retain_count
        self._retain_count -= 1

    # Opening a snapshot

    @asynccontextmanager
    async def open_snapshot(
        self, message: Message, *, image: bool = False
    ) -> AsyncIterator[OutgoingSnapshot]:
        """Open the database for the MsgSnap ``message``. ``image`` means that the receiver can use
        a Kvorum LMDB file. Raises BackendError. Reading the chunks raises the errors listed in
        `open_database_stream`."""
        from kvorum._member.server.snapshots.db_stream import open_database_stream

        self._retain_log()
        try:
            async with open_database_stream(self.backend, image=image) as database:
                merged = _build_snapshot_message(message, database, self.cluster)
                log_fields = {
                    "from": f"{self.cluster.local:x}",
                    "to": f"{message.to:x}",
                    "snapshot_index": database.index,
                    "bytes": database.size,
                }
                self.in_flight[message.to] = database.index
                started_at = self.loop.time()
                lg.info("sending merged snapshot", **log_fields)
                if not image and 0 < self.get_quota_bytes() < database.size:
                    lg.warn(
                        "the uncompressed database exceeds this member's quota; the etcd member"
                        " needs a larger --quota-backend-bytes, or it will raise the NOSPACE alarm",
                        **log_fields,
                    )
                yield OutgoingSnapshot(
                    merged, database.size, _iter_chunks_and_log(database), database.image
                )
                took = timedelta(seconds=self.loop.time() - started_at)
                lg.info("sent merged snapshot", **log_fields, took=took)
        finally:
            # `on_send_finished` is called a moment later, and extends this if the snapshot was
            # delivered.
            self.loop.call_later(1.0, self._release_log)


async def _iter_chunks_and_log(database: DatabaseStream) -> AsyncIterator[bytes]:
    """Pass the chunks on, and write a log line after the last one."""
    async for chunk in database.chunks:
        yield chunk
    lg.info("sent database snapshot to writer", bytes=database.size)


def _build_snapshot_message(
    message: Message, database: DatabaseStream, current_cluster: RaftCluster
) -> Message:
    """Return the MsgSnap with the index, term and members of this database, instead of those that
    Raft requested."""
    from kvorum._member.membership.v2store import encode_v2_store

    assert message.snapshot is not None
    requested, index = message.snapshot.metadata.index, database.index
    assert index >= requested, (
        f"the database ends at {index}, before the requested snapshot at {requested}"
    )
    # Not the current members, because the message must match the file.
    cluster = RaftCluster(current_cluster.id, current_cluster.local, database.metadata)
    cluster.restore()
    state = ConfState(tuple(cluster.voters()), tuple(cluster.learners()))
    assert state.voters, (
        f"the database at {index} has no voters, so the receiver could not elect a leader"
    )
    meta = SnapshotMetadata(state, index, database.term)
    data = encode_v2_store(cluster.members.values(), cluster.removed, cluster.version)
    snapshot = Snapshot(data, meta)
    return Message(MsgType.SNAP, message.to, message.from_, message.term, snapshot=snapshot)
