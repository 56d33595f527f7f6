"""A simulated file system in which only synced data is guaranteed to survive a power loss.

Writes, truncations and directory changes go to a cache, and become durable when their file or
directory is synced. On power loss, a random prefix of the unsynced changes to each file and
directory survives, and the last write may be torn at sector boundaries. POSIX allows all of this.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import PurePosixPath
from random import Random
from typing import Any, Final

SECTOR_BYTES: Final = 512
STALL_SECONDS: Final = 3.0
STALL_PERIOD_SECONDS: Final = 7.0
"""The time between the start of one disk stall and the start of the next."""


class PowerLossInterrupt(BaseException):
    """Terminates the simulated process immediately. ``except Exception`` must not catch it."""


class SimFileInode:
    """A file's contents. Bytes between the end of ``data`` and ``size`` read as zeros."""

    def __init__(self, inode: int) -> None:
        self.inode = inode
        self.data = bytearray()
        self.size = 0
        self.lock: object = None
        self.database: Any = None
        """If this is a database file, this holds the fake LMDB database, which always survives a
        power loss."""
        self._stable = bytearray()
        self._stable_size = 0
        # A write is stored as (offset, data), and a resize as (size, None).
        self._pending: list[tuple[int, bytes | None]] = []

    def read(self, offset: int, count: int) -> bytes:
        count = max(0, min(count, self.size - offset))
        data = bytes(self.data[offset : offset + count])
        return data + bytes(count - len(data))

    def write(self, offset: int, data: bytes) -> None:
        _write_at(self.data, offset, data)
        self.size = max(self.size, offset + len(data))
        self._pending.append((offset, data))

    def resize(self, size: int) -> None:
        del self.data[size:]
        self.size = size
        self._pending.append((size, None))

    def sync(self) -> None:
        for offset, data in self._pending:
            self._persist(offset, data)
        self._pending.clear()

    def _persist(self, offset: int, data: bytes | None) -> None:
        if data is None:
            del self._stable[offset:]
            self._stable_size = offset
        else:
            _write_at(self._stable, offset, data)
            self._stable_size = max(self._stable_size, offset + len(data))

    def simulate_power_loss(self, random: Random) -> None:
        """Keep the unsynced changes up to a random point, and discard the rest."""
        survivors = random.randint(0, len(self._pending)) if self._pending else 0
        for offset, data in self._pending[:survivors]:
            self._persist(offset, data)
        torn = self._pending[survivors : survivors + 1]
        if torn and torn[0][1] and random.random() < 0.7:
            self._persist_torn_write(random, torn[0][0], torn[0][1])
        self._pending.clear()
        self.data = bytearray(self._stable)
        self.size = self._stable_size
        self.lock = None

    def _persist_torn_write(self, random: Random, offset: int, data: bytes) -> None:
        """Persist only some of the sectors in a write. Usually these are the first few sectors, but
        sometimes they are a random subset."""
        first, last = offset // SECTOR_BYTES, (offset + len(data) - 1) // SECTOR_BYTES
        sectors = range(first, last + 1)
        in_order = random.random() < 0.7
        end = random.choice(sectors)
        for sector in sectors:
            if (sector < end) if in_order else (random.random() < 0.5):
                lo = max(offset, sector * SECTOR_BYTES)
                hi = min(offset + len(data), (sector + 1) * SECTOR_BYTES)
                self._persist(lo, data[lo - offset : hi - offset])


def _write_at(data: bytearray, offset: int, new: bytes) -> None:
    if len(data) < offset:
        data.extend(bytes(offset - len(data)))
    data[offset : offset + len(new)] = new


class SimDirectoryInode:
    """A directory, which maps names to nodes."""

    def __init__(self, inode: int) -> None:
        self.inode = inode
        self.entries: dict[str, Node] = {}
        self.lock: object = None
        self._stable: dict[str, Node] = {}
        self._pending: list[dict[str, Node | None]] = []

    def update_entries(self, changes: dict[str, Node | None]) -> None:
        """Change several entries atomically. A value of None removes the entry."""
        _apply_entry_changes(self.entries, changes)
        self._pending.append(changes)

    def sync(self) -> None:
        for changes in self._pending:
            _apply_entry_changes(self._stable, changes)
        self._pending.clear()

    def simulate_power_loss(self, random: Random) -> None:
        survivors = random.randint(0, len(self._pending)) if self._pending else 0
        for changes in self._pending[:survivors]:
            _apply_entry_changes(self._stable, changes)
        self._pending.clear()
        self.entries = dict(self._stable)
        for node in self.entries.values():
            node.simulate_power_loss(random)


Node = SimFileInode | SimDirectoryInode


def _copy_node(node: Node) -> Node:
    if isinstance(node, SimDirectoryInode):
        directory = SimDirectoryInode(node.inode)
        directory.update_entries({name: _copy_node(child) for name, child in node.entries.items()})
        return directory
    file = SimFileInode(node.inode)
    file.write(0, bytes(node.data))
    file.resize(node.size)
    file.database = node.database and node.database.copy()
    return file


def _apply_entry_changes(entries: dict[str, Node], changes: dict[str, Node | None]) -> None:
    for name, node in changes.items():
        if node is None:
            entries.pop(name, None)
        else:
            entries[name] = node


class OpenFile:
    """The state behind a file descriptor. ``position`` is the offset of the next sequential read or
    write."""

    __slots__ = ("node", "position")

    def __init__(self, node: Node) -> None:
        self.node = node
        self.position = 0


class SimDisk:
    """One member's disk.

    The duration of each write and sync is multiplied by ``slowness``, and ``extra_sync_seconds`` is
    added to every sync. ``io_seconds`` is the total time spent on writes and syncs. If ``stalls``
    is set, syncs periodically block for up to `STALL_SECONDS`.
    """

    def __init__(self) -> None:
        self.slowness = 1.0
        self.extra_sync_seconds = 0.0
        self.stalls = False
        self.io_seconds = 0.0
        self.syncs = 0
        self._last_inode = 1
        self.failed = False
        """Whether an I/O error has been injected since this flag was last cleared."""
        self._ops_until_power_loss: int | None = None
        self._ops_until_error: int | None = None
        self.root = SimDirectoryInode(0)

    def allocate_inode(self) -> int:
        self._last_inode += 1
        return self._last_inode

    # Faults

    def lose_power_after(self, operations: int | None) -> None:
        """Raise `PowerLossInterrupt` after this many more operations. None cancels the fault."""
        self._ops_until_power_loss = operations

    def fail_after(self, operations: int | None) -> None:
        """Raise EIO once, after this many more operations. None cancels the fault."""
        self._ops_until_error = operations

    def simulate_power_loss(self, random: Random) -> None:
        self.root.simulate_power_loss(random)

    def copy_files(self) -> SimDirectoryInode:
        """Return a copy of all files, like a VM snapshot."""
        root = _copy_node(self.root)
        assert isinstance(root, SimDirectoryInode)
        return root

    def release_locks(self) -> None:
        for node in self.walk(self.root):
            node.lock = None

    def walk(self, node: Node) -> Iterator[Node]:
        yield node
        if isinstance(node, SimDirectoryInode):
            for child in node.entries.values():
                yield from self.walk(child)

    def trigger_pending_faults(self) -> None:
        """Count one operation that modifies the disk, and raise if an injected fault is due."""
        if self._ops_until_power_loss is not None:
            if self._ops_until_power_loss <= 0:
                raise PowerLossInterrupt
            self._ops_until_power_loss -= 1
        if self._ops_until_error is not None:
            if self._ops_until_error <= 0:
                self._ops_until_error, self.failed = None, True
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            self._ops_until_error -= 1

    def extra_sync_delay(self, now: float) -> float:
        """Return the extra latency, in seconds, for a sync that starts at time ``now``."""
        phase = now % STALL_PERIOD_SECONDS if self.stalls else STALL_SECONDS
        return self.extra_sync_seconds + max(0.0, STALL_SECONDS - phase)

    def sync(self, node: Node, cost: float) -> None:
        self.trigger_pending_faults()
        self.syncs += 1
        self.io_seconds += cost
        node.sync()

    # Paths

    def find_node(self, path: str) -> Node | None:
        """Return the node at an absolute path, or None."""
        node: Node = self.root
        for name in PurePosixPath(path).parts[1:]:
            if not isinstance(node, SimDirectoryInode) or name not in node.entries:
                return None
            node = node.entries[name]
        return node

    def require_node(self, path: str) -> Node:
        node = self.find_node(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return node

    def resolve_parent(self, path: str) -> tuple[SimDirectoryInode, str]:
        """Return a path's parent directory and its final component."""
        pure_path = PurePosixPath(path)
        node = self.require_node(str(pure_path.parent))
        if not isinstance(node, SimDirectoryInode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return node, pure_path.name

    def create(self, path: str, node: Node) -> Node:
        self.trigger_pending_faults()
        directory, name = self.resolve_parent(path)
        directory.update_entries({name: node})
        return node

    def remove(self, path: str) -> None:
        self.require_node(path)
        self.trigger_pending_faults()
        directory, name = self.resolve_parent(path)
        directory.update_entries({name: None})

    def rename(self, source: str, target: str) -> None:
        """Rename a file or directory. A rename within one directory is atomic. In a move between
        directories, the new entry is created before the old one is removed."""
        node = self.require_node(source)
        self.trigger_pending_faults()
        old, old_name = self.resolve_parent(source)
        new, new_name = self.resolve_parent(target)
        if isinstance(new.entries.get(new_name), SimDirectoryInode):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), target)
        if old is new:
            old.update_entries({old_name: None, new_name: node})
        else:
            new.update_entries({new_name: node})
            old.update_entries({old_name: None})
