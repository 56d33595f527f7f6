"""Simulates a stalled disk by blocking database commits."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from kvorum._member.backend import Backend
from kvorum._member.backend.committer import CommitBatches
from kvorum._member.backend.database import DatabaseSizes


@contextmanager
def stall_commits(backend: Backend) -> Iterator[None]:
    """Block all new commits until the context exits."""
    database = backend.database
    write, released = database.write, threading.Event()

    def blocking_write(batches: CommitBatches) -> DatabaseSizes:
        released.wait()
        return write(batches)

    database.write = blocking_write
    try:
        yield
    finally:
        released.set()
        database.write = write
