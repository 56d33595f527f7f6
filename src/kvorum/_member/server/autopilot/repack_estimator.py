"""Tracks how many of the bytes in use a defragmentation would free."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from kvorum._member.backend import BackendError
from kvorum._member.backend.database import Database
from kvorum._member.backend.defrag import estimate_repack_gain
from kvorum._member.server.components import ServerComponents
from kvorum._member.server.task_manager import TaskManager

REFRESH_TIMEOUT_SECONDS: Final = 0.5
"""How long a report waits for an estimate. A slow disk must not make the member seem to be down."""


class RepackEstimator:
    """New records fill their pages, so an estimate is valid until the next compaction, or until the
    file is replaced."""

    def __init__(self, components: ServerComponents, tasks: TaskManager) -> None:
        self._state = components.state
        self._compactions = components.maintenance.compactions
        self._tasks = tasks
        self._task: asyncio.Task[None] | None = None
        self._gain = 0
        self._valid_for: tuple[Database, int] | None = None

    @property
    def gain(self) -> int | None:
        """The estimate in bytes, or None if it is out of date."""
        current = (self._state.backend.database, self._state.store.compact_rev)
        return self._gain if self._valid_for == current else None

    async def refresh(self) -> None:
        """Update the estimate if necessary. After a timeout, this continues in the background."""
        if self.gain is not None:
            return
        if self._task is None or self._task.done():
            self._task = self._tasks.spawn(self._measure())
        await asyncio.wait((self._task,), timeout=REFRESH_TIMEOUT_SECONDS)

    async def _measure(self) -> None:
        backend = self._state.backend
        if self._compactions.is_running or backend.is_defragmenting:
            return
        database, compacted = backend.database, self._state.store.compact_rev
        with suppress(BackendError):  # the member is stopping
            gain = await backend.run_in_thread(lambda: estimate_repack_gain(database))
            if database is backend.database:
                self._gain, self._valid_for = gain, (database, compacted)

    @contextmanager
    def reset_on_success(self) -> Iterator[None]:
        """Wrap a defragmentation. Records of mixed sizes leave gaps even in a repacked file, and
        counting those again would cause one defragmentation after another."""
        compacted, was_compacting = self._state.store.compact_rev, self._compactions.is_running
        yield
        if not was_compacting:
            self._gain, self._valid_for = 0, (self._state.backend.database, compacted)
