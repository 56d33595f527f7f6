"""Minimal members that run on 127.0.0.1. Each consists of only a peer transport and a listener."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Self

from harness.async_runner import poll_until
from harness.free_ports import free_port
from kvorum._common.log import DEBUG, Logger, SharedLoggerState
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._member.peer.handshake import ClusterLineageID
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.peer.http_handler import (
    PEER_LIMITS,
    PeerHttpHandler,
    is_reverse_dial_upgrade,
    should_stream_body,
)
from kvorum._member.peer.rafthttp import RaftHttpTransport
from kvorum._member.peer.transport_context import TransportTiming
from kvorum._member.peer.transport_interface import (
    OutgoingSnapshot,
    SenderRemovedError,
    WrongRecipientError,
)
from kvorum._member.raft.types import Entry, Message, MsgType, Snapshot, SnapshotMetadata
from kvorum._wire.http2.core import Limits
from kvorum._wire.http2.server import GrpcServer

CLUSTER_ID = 0xC1C1
FAST_TIMING = TransportTiming(dial=1.0, idle=1.0, heartbeat=0.2, redial=0.02, probe=0.05)


class FakeTransportHost:
    """A transport host that only records the messages and callbacks it receives."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.received: list[Message] = []
        self.removed: set[int] = set()
        self.learners: set[int] = set()
        self.has_transferee = False
        self.receive_error: type[Exception] | Exception | None = None
        self.unreachable: list[int] = []
        self.down: list[int] = []
        self.snapshots: list[tuple[Message, Path]] = []
        self.snapshot_reports: list[tuple[int, bool]] = []
        self.removal_notices = 0
        self.database: Iterable[bytes] = ()
        self.database_size = 0
        self.serves_raw_copies = False
        self.raw_copy_requests: list[bool] = []
        self.index: bytes | None = None  # the key index to send
        # The key indexes received so far. Each index arrives before its database.
        self.indexes: list[Path] = []

    def receive(self, message: Message) -> None:
        if self.receive_error is not None:
            raise self.receive_error
        self.received.append(message)

    async def receive_snapshot(self, message: Message, database: Path) -> None:
        if self.receive_error is not None:
            raise self.receive_error
        self.snapshots.append((message, database))

    async def receive_key_index(self, message: Message, index: Path) -> None:
        if self.receive_error is not None:
            raise self.receive_error
        assert len(self.indexes) == len(self.snapshots)
        self.indexes.append(index)

    def snapshot_directory(self) -> Path:
        return self.directory

    @asynccontextmanager
    async def open_snapshot(
        self, message: Message, *, raw: bool = False
    ) -> AsyncIterator[OutgoingSnapshot]:
        async def iter_chunks() -> AsyncIterator[bytes]:
            for chunk in self.database:
                yield chunk

        self.raw_copy_requests.append(raw)
        is_raw_copy = raw and self.serves_raw_copies
        yield OutgoingSnapshot(message, self.database_size, iter_chunks(), is_raw_copy)

    @asynccontextmanager
    async def open_key_index(self, message: Message) -> AsyncIterator[OutgoingSnapshot | None]:
        async def iter_chunks(index: bytes) -> AsyncIterator[bytes]:
            yield index

        index = self.index
        yield index and OutgoingSnapshot(message, len(index), iter_chunks(index), raw=True)

    def history_id(self) -> ClusterLineageID:
        return ClusterLineageID()

    def is_removed(self, member: int) -> bool:
        return member in self.removed

    def is_learner(self, member: int) -> bool:
        return member in self.learners

    def is_transferring_leadership(self) -> bool:
        return self.has_transferee

    def report_sender(self, member: int, urls: Sequence[str]) -> None:
        pass

    def report_unreachable(self, member: int) -> None:
        self.unreachable.append(member)

    def report_down(self, member: int) -> None:
        self.down.append(member)

    def report_snapshot(self, member: int, ok: bool) -> None:
        self.snapshot_reports.append((member, ok))

    def on_removed(self) -> None:
        self.removal_notices += 1


class RecordingLog(SharedLoggerState):
    """A log that records each line as a (message, fields) pair."""

    def __init__(self) -> None:
        super().__init__()
        self.level = DEBUG
        self.lines: list[tuple[str, dict[str, object]]] = []

    def write(self, level: int, caller: str, msg: str, fields: Any) -> None:
        self.lines.append((msg, dict(fields)))

    def get_messages(self) -> list[str]:
        return [message for message, _ in self.lines]


class PeerTransportHarness:
    """A transport, its fake host, and a listener that can be stopped and started again."""

    def __init__(
        self,
        member: int,
        directory: Path,
        *,
        cluster: int = CLUSTER_ID,
        timing: TransportTiming = FAST_TIMING,
        limits: Limits = PEER_LIMITS,
        port: int | None = None,
    ) -> None:
        self.id = member
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.host = FakeTransportHost(directory)
        self.telemetry = MemberMetricGroups()
        self.http = HttpClient()
        self.log = RecordingLog()
        self.errors: list[BaseException] = []
        self.transport = RaftHttpTransport(
            self.host,
            local_id=member,
            cluster_id=cluster,
            urls=[self.url],
            http=self.http,
            telemetry=self.telemetry,
            timing=timing,
            logger=Logger(self.log),
        )
        self.service = PeerHttpHandler(self.transport)
        self._limits = limits
        self._server: GrpcServer | None = None

    async def listen(self) -> None:
        server = GrpcServer(
            {},
            self.service.handle,
            self._limits,
            report=lambda _, error: self.errors.append(error),
            wants_body_stream=should_stream_body,
            accepts_upgrade=is_reverse_dial_upgrade,
            serves_peers=True,
        )
        self.service.set_reverse_dial_listener(server)
        await server.listen(socket.create_server(("127.0.0.1", self.port)))
        self._server = server

    def stop_listening(self) -> None:
        """Stop listening and close all accepted connections."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def close(self) -> None:
        await self.transport.close()
        await self.http.close()
        self.stop_listening()
        assert [repr(error) for error in self.errors] == []

    async def __aenter__(self) -> Self:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def add_peers(self, *others: PeerTransportHarness) -> None:
        for other in others:
            self.transport.add_peer(other.id, [other.url])

    def has_streams_to(self, other: PeerTransportHarness) -> bool:
        """Return whether both outgoing streams to `other` are open."""
        peer = self.transport.peers.get(other.id)
        return (
            peer is not None
            and peer._msgapp_writer.is_attached
            and peer._message_writer.is_attached
        )

    def make_message(
        self, to: PeerTransportHarness, type: MsgType = MsgType.HEARTBEAT, **fields: Any
    ) -> Message:
        return Message(type, to.id, self.id, 1, **fields)

    def make_append(
        self, to: PeerTransportHarness, index: int, *sizes: int, term: int = 1
    ) -> Message:
        """Return a MsgApp with one entry for each item in `sizes`. The first entry is at `index` +
        1."""
        entries = [Entry(term, index + n, data=b"%d" % n * size) for n, size in enumerate(sizes, 1)]
        return Message(
            MsgType.APP, to.id, self.id, term, log_term=term, index=index, entries=entries
        )

    def make_snapshot(self, to: PeerTransportHarness, index: int = 10) -> Message:
        return self.make_message(
            to, MsgType.SNAP, snapshot=Snapshot(b"v2", SnapshotMetadata(index=index, term=1))
        )


@contextlib.asynccontextmanager
async def start_nodes(
    count: int, directory: Path, **options: Any
) -> AsyncIterator[list[PeerTransportHarness]]:
    """Start `count` nodes as peers of each other, and wait until all streams are open."""
    nodes = []
    async with contextlib.AsyncExitStack() as stack:
        for number in range(1, count + 1):
            node_dir = directory / f"n{number}"
            node_dir.mkdir(exist_ok=True)
            nodes.append(
                await stack.enter_async_context(PeerTransportHarness(number, node_dir, **options))
            )
        for node in nodes:
            node.add_peers(*(other for other in nodes if other is not node))
        for node, other in iter_node_pairs(nodes):
            await poll_until(lambda node=node, other=other: node.has_streams_to(other))
        yield nodes


def iter_node_pairs(
    nodes: list[PeerTransportHarness],
) -> Iterator[tuple[PeerTransportHarness, PeerTransportHarness]]:
    return ((node, other) for node in nodes for other in nodes if node is not other)


__all__ = [
    "CLUSTER_ID",
    "FAST_TIMING",
    "FakeTransportHost",
    "PeerTransportHarness",
    "SenderRemovedError",
    "WrongRecipientError",
    "start_nodes",
]
