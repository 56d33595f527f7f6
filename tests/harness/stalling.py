"""A disk that keeps a database's commits waiting."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from kvorum.member.backend import Backend
from kvorum.member.backend.committer import Batches
from kvorum.member.backend.database import Sizes


@contextmanager
def stalled(backend: Backend) -> Iterator[None]:
    """No commit that begins meanwhile ends before this does."""
    database = backend.database
    write, works = database.write, threading.Event()

    def waiting(batches: Batches) -> Sizes:
        works.wait()
        return write(batches)

    database.write = waiting  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        works.set()
        database.write = write  # type: ignore[method-assign]
