"""Writes the index to its file in a subprocess.

When a thread of the member did this, the member handled 20% fewer puts, although the thread needed
only a tenth of its CPU time.

The subprocess receives a memtable, and then writes it part by part on request. The steps of a
compaction are also requested one at a time. Each of these is one transaction. If the member is
killed, its next start must wait only for the current transaction, because LMDB allows one writer at
a time.

The subprocess runs while tens of thousands of keys are being written, needs about 25 MiB, and exits
20 seconds later.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable
from functools import cache
from itertools import islice
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from kvorum._common.worker_processes import Worker
from kvorum._member.backend import KeyIndexFile
from kvorum._member.backend.derived_index_file import IndexFileTransaction, generate_random_id
from kvorum._member.mvcc.index.disk_index import (
    INDEX_TABLES,
    FlushStep,
    IndexCheckpoint,
    plan_flush_steps,
)
from kvorum._member.mvcc.index.memtable import Memtable

SENT_ATTRIBUTES: Final = ("newest", "older", "added", "recreated", "leased", "long_keys")
"""The attributes of a memtable that the subprocess needs in order to write it."""
ENTRIES_PER_MESSAGE: Final = 5000
"""The number of entries in one message.

Encoding them takes 2 ms, during which no other thread can run.
"""
NICENESS: Final = 5
"""Gives priority to the member's own process."""

P = ParamSpec("P")
T = TypeVar("T")


class SubprocessIndexWriter:
    """Sends requests to the subprocess, which is started when needed. After an OSError, a request
    may or may not have been completed. Only one thread at a time may use this, except for `kill`.
    """

    def __init__(self, file: KeyIndexFile) -> None:
        self.worker = Worker(niceness=NICENESS)
        self._path = file.path
        self._token = generate_random_id()
        self._write_count = 0

    @property
    def write_id(self) -> bytes:
        """Identifies the latest write in the file. See `disk_index.plan_flush_steps`."""
        return self._token + self._write_count.to_bytes(8, "big")

    def send_memtable(self, memtable: Memtable, checkpoint: IndexCheckpoint) -> int:
        """Send a memtable, and return the number of parts in which it will be written."""
        self._write_count += 1
        for name in SENT_ATTRIBUTES:
            entries = getattr(memtable, name)
            # A dictionary is pickled without a tuple for each entry.
            collect = dict if isinstance(entries, dict) else list
            items = iter(entries.items() if collect is dict else entries)
            while batch := collect(islice(items, ENTRIES_PER_MESSAGE)):
                self.call(MemtableWriter.add_entries, name, batch)
        return self.call(MemtableWriter.start_write, self.write_id, checkpoint)

    def call(
        self, job: Callable[Concatenate[MemtableWriter, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a method of the subprocess's `MemtableWriter`."""
        try:
            return self.worker.call(_run_job, self._path, job, *args, **kwargs)
        except OSError:
            self.close()
            raise

    def kill(self) -> None:
        """Kill the process. A thread that waits for its response gets an error."""
        self.worker.kill()

    def close(self) -> None:
        """Stop the process until it is needed again."""
        self.worker.close()
        self.worker = Worker(niceness=NICENESS)


class MemtableWriter:
    """Runs in the subprocess: receives a memtable and writes it part by part."""

    def __init__(self, file: KeyIndexFile) -> None:
        file.open_shared(INDEX_TABLES)
        self.file = file
        self._memtable = Memtable()
        self._parts: list[FlushStep] = []

    def add_entries(self, name: str, entries: Iterable[Any]) -> None:
        """Add a batch of entries to the memtable."""
        getattr(self._memtable, name).update(entries)

    def start_write(self, write_id: bytes, checkpoint: IndexCheckpoint) -> int:
        """Start writing the memtable, which is now complete. Return its number of parts."""
        self._parts = plan_flush_steps(self._memtable, checkpoint, iter, write_id)
        self._memtable = Memtable()
        return len(self._parts)

    def write(self) -> None:
        """Write the next part. The memtable is freed with the last one."""
        self.file.write(self._parts.pop(0))

    def run_compaction_step(self, step: Callable[[IndexFileTransaction], T], *, writes: bool) -> T:
        return self.file.write(step) if writes else self.file.read(step)


@cache
def _open_writer(path: Any) -> MemtableWriter:
    gc.disable()  # it would check thousands of rows again and again without finding a cycle
    return MemtableWriter(KeyIndexFile(path, None, lambda error: None))


def _run_job(
    path: Any,
    job: Callable[Concatenate[MemtableWriter, P], T],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """After an error, the member does the same work itself, and gets the same error."""
    return job(_open_writer(path), *args, **kwargs)
