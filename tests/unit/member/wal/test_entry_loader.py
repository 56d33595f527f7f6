"""Tests that evicted entries come back unchanged, or count as compacted."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.errors import LogCompactedError
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import NO_LIMIT, Entry, HardState, MsgType
from kvorum._member.wal.entry_loader import WALEntryLoader
from kvorum._member.wal.log import WAL
from tests.unit.member.raft.rafttest.node_driver import make_network


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[MemoryStorage]:
    """About 200 entries in several segments. Some have replaced others of the same term."""
    # With a few other seeds, the first segment would not have the entry that a test damages.
    storage, rng = MemoryStorage(), random.Random(1)
    with closing(WAL.create(tmp_path / "wal", b"metadata", segment_size=100_000)) as wal:
        while storage.last_index() < 200:
            first = max(1, storage.last_index() + 1 - rng.choice([0, 0, 0, 2, 9]))
            indexes = map(Index, range(first, first + 7))
            entries = [Entry(Term(2), index, data=rng.randbytes(1500)) for index in indexes]
            wal.write(wal.encode(HardState(Term(2), MemberID(1), Index(first - 1)), entries))
            storage.append(entries)
        storage.create_snapshot(Index(190))
        yield storage


def read_all(storage: MemoryStorage) -> list[Entry]:
    return storage.entries(storage.first_index(), Index(storage.last_index() + 1), NO_LIMIT)


@pytest.mark.parametrize("compacted", [1, 60, 100, 140, 189])
def test_evicted_entries_are_read_again_once(
    storage: MemoryStorage, tmp_path: Path, compacted: int
) -> None:
    expected, loader = read_all(storage), WALEntryLoader(tmp_path / "wal")
    storage.evict(Index(100), loader)
    storage.compact(Index(compacted))
    storage.evict(Index(999), loader)
    assert min(entry.index for entry in storage._entries if len(entry.data) > 4) == 191
    assert read_all(storage) == expected[compacted:]
    storage.evict(Index(999), loader)
    assert storage._entries == expected[compacted:]


@pytest.mark.parametrize("fault", ["purged", "damaged", "truncated"])
def test_unreadable_entries_are_compacted(
    storage: MemoryStorage, tmp_path: Path, fault: str
) -> None:
    expected, segment = read_all(storage), min(tmp_path.glob("wal/*.wal"))
    storage.evict(Index(150), WALEntryLoader(segment.parent))
    content = segment.read_bytes()
    segment.write_bytes(content.replace(expected[3].data, expected[4].data) * (fault == "damaged"))
    if fault == "purged":
        segment.unlink()
    with pytest.raises(LogCompactedError):
        read_all(storage)
    assert read_all(storage) == expected[150:]


def test_follower_gets_a_snapshot_instead_of_unreadable_entries(tmp_path: Path) -> None:
    net = make_network().elect(1)
    leader = net[1]
    net.isolate(3)
    leader.propose(b"data")
    net.deliver_all()
    storage = leader.node.raft.log.storage
    storage.create_snapshot(storage.last_index())
    storage.evict(storage.last_index(), WALEntryLoader(tmp_path))
    leader.node.report_unreachable(MemberID(3))
    leader.receive(MsgType.HEARTBEAT_RESP, 3, 1)
    assert [message.type for message in leader.take_sent()] == [MsgType.SNAP]
