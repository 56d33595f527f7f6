"""A fake network for in-process members, with configurable loss, delay and partitions.

Messages are encoded and decoded as on a real network, so members never share objects.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Sequence
from itertools import count
from pathlib import Path

from kvorum._common.types import MemberID
from kvorum._member.peer.transport_interface import (
    SenderRemovedError,
    TransportMemberCallbacks,
    WrongRecipientError,
)
from kvorum._member.raft import codec
from kvorum._member.raft.types import Message, MsgType

SEND_RAW_DATABASES = False
"""Whether snapshots are sent as raw database copies instead of bolt files."""


class FakeNetwork:
    """The network between members. ``cut_links`` holds the blocked (source, target) pairs, ``loss``
    is the fraction of messages to drop, and ``delay`` is in seconds."""

    def __init__(self, seed: int = 0) -> None:
        self.loop = asyncio.get_running_loop()
        self.hosts: dict[MemberID, TransportMemberCallbacks] = {}
        self.cut_links: set[tuple[MemberID, MemberID]] = set()
        self.loss = 0.0
        self.delay = 0.0
        self.rng = random.Random(seed)
        self.sent_counts: dict[MsgType, int] = {}
        self.nonempty_appends = 0  # number of MsgApp messages sent with entries
        self.snapshots: list[tuple[MemberID, int]] = []
        self.up_since: dict[MemberID, float] = {}
        self.tasks: set[asyncio.Task[None]] = set()

    def isolate(self, member: MemberID) -> None:
        for other in self.hosts:
            if other != member:
                self.cut_links |= {(member, other), (other, member)}

    def heal(self) -> None:
        self.cut_links.clear()
        self.loss = self.delay = 0.0

    def can_reach(self, source: MemberID, target: MemberID) -> bool:
        return (
            target in self.hosts and source in self.hosts and (source, target) not in self.cut_links
        )

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


class FakePeerTransport:
    """One member's transport on the fake network."""

    _file_ids = count()

    def __init__(
        self, network: FakeNetwork, member: MemberID, host: TransportMemberCallbacks
    ) -> None:
        self._network = network
        self._id = member
        self._host = host
        self._paused = False
        self.peers: dict[MemberID, tuple[str, ...]] = {}
        network.hosts[member] = host
        network.up_since[member] = network.loop.time()

    def send(self, messages: Sequence[Message]) -> None:
        network = self._network
        for message in messages:
            network.sent_counts[message.type] = network.sent_counts.get(message.type, 0) + 1
            network.nonempty_appends += message.type is MsgType.APP and bool(message.entries)
            if message.to not in self.peers or self._paused:
                continue
            if message.type is MsgType.SNAP:
                task = network.loop.create_task(self._send_snapshot(message))
                network.tasks.add(task)
                task.add_done_callback(network.tasks.discard)
            elif not network.can_reach(self._id, message.to):
                network.loop.call_soon(self._host.report_unreachable, message.to)
            elif network.rng.random() >= network.loss:
                assert all(entry.data is not None for entry in message.entries)
                data = codec.encode_message(message)
                network.loop.call_later(network.delay, self._deliver_message, message.to, data)

    def _deliver_message(self, target: MemberID, data: bytes) -> None:
        host = self._network.hosts.get(target)
        if host is None or not self._network.can_reach(self._id, target):
            return
        try:
            host.receive(codec.decode_message(data))
        except SenderRemovedError:
            self._host.on_removed()
        except WrongRecipientError:
            raise AssertionError(f"a message for {target:x} reached the wrong member") from None

    async def _send_snapshot(self, message: Message) -> None:
        network, ok = self._network, False
        try:
            if SEND_RAW_DATABASES:
                await self._send_index(message)
            async with self._host.open_snapshot(message, raw=SEND_RAW_DATABASES) as snapshot:
                if network.can_reach(self._id, message.to):
                    host = network.hosts[message.to]
                    path = host.snapshot_directory() / f"tmp-{next(self._file_ids)}.in"
                    size = await _write_chunks(path, snapshot.chunks)
                    assert size == snapshot.size
                    received = codec.decode_message(codec.encode_message(snapshot.message))
                    assert received.snapshot is not None
                    if network.can_reach(self._id, message.to):
                        await host.receive_snapshot(received, path)
                        network.snapshots.append((message.to, received.snapshot.metadata.index))
                        ok = True
        finally:
            self._host.report_snapshot(message.to, ok)

    async def _send_index(self, message: Message) -> None:
        network = self._network
        async with self._host.open_key_index(message) as index:
            if index is not None and network.can_reach(self._id, message.to):
                host = network.hosts[message.to]
                path = host.snapshot_directory() / f"tmp-{next(self._file_ids)}.in"
                assert await _write_chunks(path, index.chunks) == index.size
                await host.receive_key_index(message, path)

    def add_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        self.peers.setdefault(member, tuple(urls))

    def update_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        assert member in self.peers
        self.peers[member] = tuple(urls)

    def remove_peer(self, member: MemberID) -> None:
        self.peers.pop(member, None)

    def was_heard_within(self, member: MemberID, seconds: float) -> bool:
        return self.active_since(member) is not None

    def runs_etcd(self, member: MemberID) -> bool:
        return False

    def runs_kvorum(self, member: MemberID) -> bool:
        return True

    def active_since(self, member: MemberID) -> float | None:
        if member not in self.peers or not self._network.can_reach(member, self._id):
            return None
        return max(self._network.up_since[member], self._network.up_since[self._id])

    def pause(self) -> None:
        self._paused = True

    def resume(self) -> None:
        self._paused = False

    async def close(self) -> None:
        if self._network.hosts.get(self._id) is self._host:
            del self._network.hosts[self._id]


async def _write_chunks(path: Path, chunks: Iterable[bytes]) -> int:
    total = 0
    with path.open("wb") as file:
        async for chunk in chunks:
            file.write(chunk)
            total += len(chunk)
    return total
