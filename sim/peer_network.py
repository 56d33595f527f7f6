"""The network between members, with message loss, delay, duplication, reordering and partitions.

Messages are encoded and decoded with the real codec. A "cut" blocks traffic in one direction
between two members, and a partition is a set of cuts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Final

from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import PeerMetrics
from kvorum._common.types import MemberID
from kvorum._member.backend import BackendError
from kvorum._member.peer.peer_status import PeerStatus
from kvorum._member.peer.transport_interface import (
    OutgoingSnapshot,
    SenderRemovedError,
    TransportMemberCallbacks,
    WrongRecipientError,
)
from kvorum._member.raft.codec import decode_message, encode_message
from kvorum._member.raft.types import Message, MsgType
from kvorum._member.snap.errors import SnapError
from sim.dial_faults import DialFault, Firewall
from sim.scheduler import EventScheduler

if TYPE_CHECKING:
    from sim.fake_stdlib import FakeStdlibModules
    from sim.peer_http import SimPeerServer
    from sim.process import SimProcess

SNAPSHOT_CHUNK_SECONDS: Final = 0.004
"""Time to transfer one snapshot chunk."""
MAX_QUEUED_MESSAGES: Final = 100
"""The maximum number of messages that are queued for retransmission while a link is cut."""
RAW_SNAPSHOT_PROBABILITY: Final = 0.7
"""The fraction of snapshots sent as raw database files. The rest are sent in bbolt format."""
PEER_TIMEOUT_SECONDS: Final = 5.0
"""A peer is considered disconnected if no message has arrived from it for this long."""


@dataclass(slots=True)
class NetworkConditions:
    """The network conditions that apply to every link. Delays are in seconds, and each rate is the
    fraction of messages affected."""

    delay: float = 0.002
    jitter: float = 0.003
    loss_rate: float = 0.0
    duplicate_rate: float = 0.0
    in_order: bool = True
    """Whether messages arrive in order, as they would over a single connection."""
    retransmits: bool = False
    """If true, messages that are sent while a link is cut are delivered once the link is restored.
    This models TCP retransmission."""


@dataclass(slots=True)
class DirectedLink:
    """A one-way link from one member to another."""

    extra_delay: float = 0.0
    last_arrival: float = 0.0
    last_received_at: float | None = None
    queued: list[bytes] = field(default_factory=list)


@dataclass(slots=True)
class PeerNetwork:
    """Routes messages between members, subject to partitions and the firewall."""

    scheduler: EventScheduler
    random: Random
    conditions: NetworkConditions = field(default_factory=NetworkConditions)
    cuts: set[tuple[MemberID, MemberID]] = field(default_factory=set)
    sent: int = 0
    lost: int = 0
    transports: dict[MemberID, SimTransport] = field(default_factory=dict)
    links: dict[tuple[MemberID, MemberID], DirectedLink] = field(default_factory=dict)
    http_servers: dict[str, SimPeerServer] = field(default_factory=dict)
    on_send: Callable[[Message], None] = lambda message: None
    """Called for every outgoing message."""
    crash_trigger: Callable[[Message], None] | None = None
    """Called for every outgoing message, so that the fault injector can crash the sender."""
    trace: Callable[[str], None] = lambda line: None
    """Appends a line to the trace."""
    firewall: Firewall = field(init=False)

    def __post_init__(self) -> None:
        self.firewall = Firewall(self.scheduler, self._on_dial_failed)

    def _on_dial_failed(self, source: MemberID, target: MemberID) -> None:
        transport = self.transports.get(source)
        if transport is not None and transport.process.alive:
            transport.process.run_event(lambda: transport.on_dial_failed(target))
        if self.firewall.get_fault(source, target) is DialFault.REFUSED:
            self.scheduler.call_later(
                self.sample_http_latency(), self._report_if_down, source, target
            )

    def close_connections(self, member: MemberID) -> None:
        """Close a killed member's connections, as its kernel would."""
        for peer in sorted(self.transports):
            if peer != member and self.can_deliver(member, peer):
                delay = self.sample_message_delay(member, peer) + 2 * self.sample_http_latency()
                self.scheduler.call_later(delay, self._report_if_down, peer, member)

    def _report_if_down(self, observer: MemberID, member: MemberID) -> None:
        transport, peer = self.transports.get(observer), self.transports.get(member)
        is_up = peer is not None and peer.process.alive and self.can_deliver(member, observer)
        if not is_up and transport is not None and transport.process.alive:
            self.get_link(member, observer).last_received_at = None
            transport.process.run_event(lambda: transport.on_peer_down(member))

    def get_link(self, source: MemberID, target: MemberID) -> DirectedLink:
        pair = (source, target)
        link = self.links.get(pair)
        if link is None:
            link = self.links[pair] = DirectedLink()
        return link

    def cut_links(self, sources: Iterable[MemberID], targets: Iterable[MemberID]) -> None:
        """Block all messages from ``sources`` to ``targets``."""
        targets = list(targets)
        self.cuts |= {(a, b) for a in sources for b in targets if a != b}

    def restore_links(self, cuts: Iterable[tuple[MemberID, MemberID]]) -> None:
        """Restore the given links and deliver their queued messages."""
        for source, target in sorted(cuts):
            self.cuts.discard((source, target))
            link = self.get_link(source, target)
            for data in link.queued:
                delay = self.sample_message_delay(source, target)
                self.scheduler.call_later(delay, self._deliver_message, source, target, data)
            link.queued.clear()

    def heal(self) -> None:
        self.restore_links(self.cuts)
        self.firewall.clear_faults()
        for link in self.links.values():
            link.extra_delay = 0.0

    def can_deliver(self, source: MemberID, target: MemberID) -> bool:
        """Return whether Raft messages from ``source`` can reach ``target``. They can use a
        connection opened by either side."""
        can_dial = self.firewall.can_dial
        return (source, target) not in self.cuts and (
            can_dial(source, target) or can_dial(target, source)
        )

    def can_send_request(self, source: MemberID, target: MemberID) -> bool:
        """Return whether an HTTP request from ``source`` can reach ``target``. This requires a
        connection opened by ``source``."""
        return self.can_deliver(source, target) and self.firewall.can_dial(source, target)

    def sample_message_delay(self, source: MemberID, target: MemberID) -> float:
        """Return the delay for the next Raft message on a link, in seconds."""
        conditions, random = self.conditions, self.random
        link = self.get_link(source, target)
        delay = conditions.delay + random.expovariate(1 / conditions.jitter) + link.extra_delay
        if conditions.in_order:
            arrival = max(link.last_arrival + 1e-6, self.scheduler.now + delay)
            link.last_arrival = arrival
            delay = arrival - self.scheduler.now
        return delay

    def sample_http_latency(self) -> float:
        """Return a random one-way delay for non-Raft traffic, in seconds."""
        return self.conditions.delay + self.random.expovariate(1 / self.conditions.jitter)

    def find_member_id(self, process: SimProcess) -> MemberID | None:
        """Return the process's member ID, if it has one yet."""
        for member, transport in self.transports.items():
            if transport.process is process:
                return member
        return None

    def transmit(
        self, source: MemberID, target: MemberID, data: bytes, *, at_most_once: bool = False
    ) -> bool:
        """Send an encoded message. Return False if the target is unreachable.

        If ``at_most_once`` is set, the message is never duplicated. Raft tolerates most duplicate
        messages, but a duplicate proposal would be applied twice. As in etcd, the transport is
        responsible for never duplicating a proposal.
        """
        self.sent += 1
        conditions, random = self.conditions, self.random
        if not self.can_deliver(source, target):
            queued = self.get_link(source, target).queued
            if conditions.retransmits and len(queued) < MAX_QUEUED_MESSAGES:
                queued.append(data)
            self.lost += 1
            return False
        if random.random() < conditions.loss_rate:
            self.lost += 1
            return True
        for _ in range(
            2 if random.random() < conditions.duplicate_rate and not at_most_once else 1
        ):
            delay = self.sample_message_delay(source, target)
            self.scheduler.call_later(delay, self._deliver_message, source, target, data)
        return True

    def _deliver_message(self, source: MemberID, target: MemberID, data: bytes) -> None:
        transport = self.transports.get(target)
        if transport is None or not transport.process.alive or transport.closed:
            self.lost += 1
            return
        if not self.can_deliver(source, target):
            self.lost += 1
            return
        self._record_peer_activity(source, target, transport)
        transport.process.run_event(lambda: transport.receive(source, decode_message(data)))

    def _record_peer_activity(
        self, source: MemberID, target: MemberID, transport: SimTransport
    ) -> None:
        if not self.has_recently_received(source, target):
            transport.on_peer_connected(source)
        self.get_link(source, target).last_received_at = self.scheduler.now

    def has_recently_received(self, source: MemberID, target: MemberID) -> bool:
        """Return whether the target has recently received a message from the source."""
        received_at = self.get_link(source, target).last_received_at
        return received_at is not None and self.scheduler.now - received_at <= PEER_TIMEOUT_SECONDS


class SimTransport:
    """Implements `kvorum._member.peer.transport_interface.Transport` for one simulated process."""

    def __init__(
        self,
        network: PeerNetwork,
        process: SimProcess,
        system: FakeStdlibModules,
        member: MemberID,
        *,
        host: TransportMemberCallbacks,
        metrics: PeerMetrics,
    ) -> None:
        self.process = process
        self.closed = False
        self._network = network
        self._system = system
        self._member = member
        self._host = host
        self._metrics = metrics
        self._peers: dict[MemberID, PeerStatus] = {}
        self._remotes: set[MemberID] = set()
        self._received = 0

    def listen(self) -> None:
        """Make this member reachable by its peers."""
        self._network.transports[self._member] = self

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._network.on_send(message)
            if self._network.crash_trigger is not None:
                self._network.crash_trigger(message)
            is_known_peer = message.to in self._peers or message.to in self._remotes
            if not is_known_peer or self.closed:
                continue
            if message.type is MsgType.SNAP:
                self.process.loop.create_task(self._send_snapshot(message))
            elif not self._transmit(message):
                self._report_unreachable(message.to)

    def _transmit(self, message: Message) -> bool:
        at_most_once = message.type is MsgType.PROP
        data = encode_message(message)
        return self._network.transmit(self._member, message.to, data, at_most_once=at_most_once)

    def _report_unreachable(self, target: MemberID) -> None:
        """Randomly decide whether to tell Raft that a connection is broken. If so, report it after
        a short delay."""
        random = self._network.random
        if random.random() < 0.3:
            delay = random.expovariate(1 / 0.05)
            host = self._host
            self.process.loop.call_later(delay, lambda: host.report_unreachable(target))

    async def _send_snapshot(self, message: Message) -> None:
        target = message.to
        try:
            image = self._network.random.random() < RAW_SNAPSHOT_PROBABILITY
            if image:
                async with self._host.open_key_index(message) as index:
                    if index is not None:
                        await self._transfer_snapshot(index, target, is_index=True)
            async with self._host.open_snapshot(message, raw=image) as outgoing:
                ok = await self._transfer_snapshot(outgoing, target)
        except (BackendError, TimeoutError) as error:
            self._network.trace(f"no snapshot to {target:x}: {error!r}")
            ok = False
        self._host.report_snapshot(target, ok)

    async def _transfer_snapshot(
        self, outgoing: OutgoingSnapshot, target: MemberID, *, is_index: bool = False
    ) -> bool:
        """Send a snapshot chunk by chunk, so that a partition can interrupt it at any point."""
        network, size, chunks = self._network, 0, []
        async for chunk in outgoing.chunks:
            await asyncio.sleep(SNAPSHOT_CHUNK_SECONDS)
            if not network.can_deliver(self._member, target):
                return False
            chunks.append(chunk)
            size += len(chunk)
        assert size == outgoing.size, f"{size} bytes of a snapshot of {outgoing.size}"
        ack = self.process.loop.create_future()
        data = encode_message(outgoing.message)
        delay = network.sample_message_delay(self._member, target)
        network.scheduler.call_later(
            delay, self._deliver_snapshot, target, data, chunks, is_index, ack
        )
        return await asyncio.wait_for(ack, timeout=10.0)

    def _deliver_snapshot(
        self,
        target: MemberID,
        data: bytes,
        chunks: list[bytes],
        is_index: bool,
        ack: asyncio.Future[bool],
    ) -> None:
        network = self._network
        receiver = network.transports.get(target)
        if (
            receiver is None
            or not receiver.process.alive
            or not network.can_deliver(self._member, target)
        ):
            return  # the sender will time out

        def send_ack(ok: bool) -> None:
            delay = network.sample_message_delay(target, self._member)
            network.scheduler.call_later(
                delay, self._on_snapshot_ack, ack, ok, process=self.process
            )

        coro = receiver.receive_snapshot(decode_message(data), chunks, is_index, send_ack)
        receiver.process.spawn_task(coro)

    def _on_snapshot_ack(self, ack: asyncio.Future[bool], ok: bool) -> None:
        if not ack.done():
            ack.set_result(ok)

    async def receive_snapshot(
        self,
        message: Message,
        chunks: list[bytes],
        is_index: bool,
        send_ack: Callable[[bool], None],
    ) -> None:
        directory = self._host.snapshot_directory()
        self._received += 1
        path = directory / f"tmp-received-{self._received}"
        try:
            path.write_bytes(b"".join(chunks))
            fd = self._system.os.open(path, self._system.os.O_RDONLY)
            self._system.os.fsync(fd)
            self._system.os.close(fd)
            receive = self._host.receive_key_index if is_index else self._host.receive_snapshot
            await receive(message, path)
        except (SenderRemovedError, WrongRecipientError, SnapError, BackendError, OSError):
            send_ack(False)
        else:
            send_ack(True)

    def receive(self, source: MemberID, message: Message) -> None:
        try:
            self._host.receive(message)
            # As in rafthttp, allow responses to any sender, even one not in the member list.
            self._remotes.add(source)
        except SenderRemovedError:
            # This error means that the member that created the message has been removed. A peer
            # that merely forwarded the message to the new leader may still be a member, so it must
            # not be told that it was removed.
            sender = self._network.transports.get(source) if message.from_ == source else None
            if sender is not None and sender.process.alive:
                sender.process.run_event(sender._host.on_removed)
        except WrongRecipientError:
            pass

    def add_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        if member in self._peers:
            return
        clock, logger = self.process.loop.time, get_logger(__name__)
        status = PeerStatus(self._member, member, self._metrics, clock, logger)
        status.has_working_stream = lambda: self._network.has_recently_received(
            member, self._member
        )
        self._peers[member] = status
        if status.has_working_stream():
            status.activate()

    def update_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        pass

    def remove_peer(self, member: MemberID) -> None:
        self._peers.pop(member, None)
        self._remotes.discard(member)

    def active_since(self, member: MemberID) -> float | None:
        status = self._peers.get(member)
        return status.active_since if status is not None and status.has_working_stream() else None

    def was_heard_within(self, member: MemberID, seconds: float) -> bool:
        return self.active_since(member) is not None

    def runs_etcd(self, member: MemberID) -> bool:
        return False

    def runs_kvorum(self, member: MemberID) -> bool:
        return True

    def on_peer_connected(self, member: MemberID) -> None:
        """Mark a peer as active when its first message arrives, or when messages resume after a
        timeout."""
        if member in self._peers:
            self._peers[member].stop()
            self._peers[member].activate()

    def on_dial_failed(self, member: MemberID) -> None:
        if member in self._peers:
            self._peers[member].deactivate("dial", "stream Message", "blocked by the firewall")

    def on_peer_down(self, member: MemberID) -> None:
        if member in self._peers and not self.closed:
            self._host.report_down(member)

    async def close(self) -> None:
        self.closed = True
