"""Writes the index to its file in a subprocess (`IndexWriterSubprocess`).

The subprocess receives a memtable, and then writes it part by part on request. The steps of a
compaction are also requested one at a time. Each of these is one transaction. If the member is
killed, its next start must wait only for the current transaction, because LMDB allows one writer at
a time.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from kvorum.member.backend import IndexWriterSubprocess, KeyIndexFile
from kvorum.member.mvcc.index.disk_index import (
    INDEX_TABLES,
    FlushStep,
    IndexCoverageCheckpoint,
    plan_flush_steps,
    prune_compacted_rows,
    scan_superseded_revisions,
)
from kvorum.member.mvcc.index.memtable import Memtable
from kvorum.member.mvcc.index.sorted_set import add_sorted_keys

SENT_ATTRIBUTES: Final = ("newest", "older", "added", "recreated", "leased", "long_keys")
"""The attributes of a memtable that the subprocess needs in order to write it."""
ENTRIES_PER_MESSAGE: Final = 10_000
"""The number of entries in one message.

Encoding them takes 2 ms, during which no other thread can run.
"""


class SubprocessIndexWriter:
    """Sends requests to the subprocess. The methods raise OSError, like
    `IndexWriterSubprocess.send_request`."""

    def __init__(self, file: KeyIndexFile) -> None:
        self._subprocess = IndexWriterSubprocess(file.path, __name__)
        self._write_count = 0
        self.close = file.on_close = self._subprocess.close
        file.interrupt = self._subprocess.kill

    @property
    def write_id(self) -> bytes:
        """Identifies the latest write in the file. See `disk_index.plan_flush_steps`."""
        return self._subprocess.token + self._write_count.to_bytes(8, "big")

    def send_memtable(self, memtable: Memtable, checkpoint: IndexCoverageCheckpoint) -> int:
        """Send a memtable, and return the number of parts in which it will be written."""
        self._write_count += 1
        for name in SENT_ATTRIBUTES:
            entries = getattr(memtable, name)
            items = iter(entries.items() if isinstance(entries, dict) else entries)
            while batch := list(islice(items, ENTRIES_PER_MESSAGE)):
                self.call("add_entries", name, batch)
        return int(self.call("start_write", self.write_id, *checkpoint))

    def call(self, name: str, *arguments: Any) -> Any:
        """Call a method of `MemtableWriter`, or run a step of a compaction."""
        return self._subprocess.send_request(name, *arguments)


class MemtableWriter:
    """Runs in the subprocess: receives a memtable and writes it part by part."""

    def __init__(self, file: KeyIndexFile) -> None:
        file.open_shared(INDEX_TABLES)
        self._file = file
        self._memtable = Memtable()
        self._parts: list[FlushStep] = []

    def add_entries(self, name: str, entries: list[Any]) -> None:
        """Add a batch of entries to the memtable."""
        if name == "added":  # they arrive in order, and building the tree at once is much faster
            self._memtable.added = add_sorted_keys(self._memtable.added, entries)
        else:
            getattr(self._memtable, name).update(entries)

    def start_write(self, write_id: bytes, *checkpoint: Any) -> int:
        """Start writing the memtable, which is now complete. Return its number of parts."""
        self._parts = plan_flush_steps(
            self._memtable, IndexCoverageCheckpoint(*checkpoint), iter, write_id
        )
        self._memtable = Memtable()
        return len(self._parts)

    def write(self) -> None:
        """Write the next part. The memtable is freed with the last one."""
        self._file.write(self._parts.pop(0))


def worker(file: KeyIndexFile) -> Callable[..., Any]:
    """Return the function that handles the requests of `SubprocessIndexWriter`."""
    writer = MemtableWriter(file)

    def handle_request(name: str, *arguments: Any) -> Any:
        method = getattr(writer, name, None)
        return run_compaction_step(file, name, *arguments) if method is None else method(*arguments)

    return handle_request


def run_compaction_step(file: KeyIndexFile, name: str, *arguments: Any, paced: bool = False) -> Any:
    """Run one step of a compaction (`scan_superseded_revisions` or `prune_compacted_rows`) with the
    given arguments."""
    if name == scan_superseded_revisions.__name__:
        return file.read(
            lambda tables: scan_superseded_revisions(tables, *arguments), throttled=paced
        )
    assert name == prune_compacted_rows.__name__, name
    return file.write(lambda tables: prune_compacted_rows(tables, *arguments), throttled=paced)
