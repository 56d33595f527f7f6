"""Waits for results with a watch, also through outages."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from math import inf
from typing import Any, Final

from celery import VERSION, states
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import ResultSet

from kvorum._toolkit.blocking.outages import keep_trying
from kvorum._toolkit.key_watch import KeyWatch
from kvorum.client import Client, Compacted, OutcomeUnknown, Unavailable
from kvorum.integrations.celery.backend.storage import read_values, read_whole
from kvorum.integrations.celery.store_format import check_format

Meta = dict[str, Any]

_ZERO_MEANS_NO_TIMEOUT: Final = VERSION < (5, 7)
"""As in Celery's own backends, which now look only once."""


def list_unfinished(result: Any) -> Iterator[Any]:
    """Yield the tasks of a result or a nested group that are not yet known to have finished."""
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from list_unfinished(member)
    elif not result._cache:  # which Celery sets only once a task has finished
        yield result


class Timer:
    """Enforces the timeout of a wait, and calls Celery's ``on_interval``."""

    def __init__(
        self, timeout: float | None, interval: float, on_interval: Callable[[], object] | None
    ) -> None:
        if timeout is None or (timeout == 0 and _ZERO_MEANS_NO_TIMEOUT):
            timeout = inf
        self.deadline = time.monotonic() + timeout
        self._interval, self._on_interval = interval, on_interval
        self._next_tick = 0.0

    def tick(self) -> float:
        """Return the seconds until the next call. Raises Celery's TimeoutError."""
        if time.monotonic() >= self._next_tick:
            if self._on_interval:
                with suppress(OutcomeUnknown, Unavailable):  # Celery's own reads other results
                    self._on_interval()
            if time.monotonic() >= self.deadline:
                raise ResultTimeoutError("The operation timed out.")
            self._next_tick = min(time.monotonic() + self._interval, self.deadline)
        return max(self._next_tick - time.monotonic(), 0)


class Wait:
    """One wait for some tasks. `task_ids` has the ID for each key, and `receive` decodes each
    state."""

    def __init__(
        self, db: Client, task_ids: dict[str, str], receive: Callable[[bytes], Meta], timer: Timer
    ) -> None:
        self._db, self._pending, self._receive, self._timer = db, task_ids, receive, timer
        self._is_first_read = True

    def __iter__(self) -> Iterator[tuple[str, Meta]]:
        """Yield the ID and the final state of each task."""
        while self._pending:
            with suppress(Compacted, Unavailable):
                revision, values = keep_trying(self._read, "get()", deadline=self._timer.deadline)
                for key, value in values.items():
                    yield from self._accept(key, value)
                if self._pending:
                    yield from self._watch(revision)

    def _read(self) -> tuple[int, dict[str, bytes]]:
        """Return the revision after which a watch misses nothing, and the states."""
        if not self._is_first_read:
            self._timer.tick()
        self._is_first_read = False
        check_format(self._db)
        return read_values(self._db, list(self._pending))

    def _watch(self, revision: int) -> Iterator[tuple[str, Meta]]:
        with closing(KeyWatch(self._db, list(self._pending), after=revision)) as watch:
            watch.start()
            while self._pending:
                for change in watch.poll(self._timer.tick()):
                    if change.entry and change.key in self._pending:
                        yield from self._accept(change.key, read_whole(self._db, change.entry))

    def _accept(self, key: str, value: bytes | None) -> Iterator[tuple[str, Meta]]:
        if value is not None and (meta := self._receive(value))["status"] in states.READY_STATES:
            yield self._pending.pop(key), meta
