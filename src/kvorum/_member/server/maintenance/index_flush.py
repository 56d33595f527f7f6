"""Writes the key index to its file whenever enough of it has changed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvorum._common.interpreter import can_spawn_python
from kvorum._member.backend import ViewClosedError
from kvorum._member.mvcc.index.file_manager import FLUSH_THRESHOLD_BYTES, FLUSH_THRESHOLD_CHANGES
from kvorum._member.mvcc.store import Store
from kvorum._member.server.task_manager import TaskCoroutine

IDLE_TIMEOUT_SECONDS: Final = 20.0
"""How long the idle subprocess that writes the index is kept for the next flush."""


@dataclass(eq=False, repr=False)
class IndexFlusher:
    """Runs the writes of the index, one at a time.

    ``on_progress`` is called at the start and the end of each write, when the index may have room
    for more changes.
    """

    store: Store
    spawn: Callable[[TaskCoroutine], asyncio.Task[None]]
    """Runs a coroutine until it finishes or the server stops. A write in progress is then
    completed, or aborted when the file is closed. A failure must stop the member."""
    on_progress: Callable[[], None]

    def __post_init__(self) -> None:
        self._task: asyncio.Task[None] | None = None
        self._flush_due = asyncio.Event()
        if can_spawn_python():
            self.store.index_manager.enable_subprocess()
        self.spawn(self._claim_index_file())

    async def _claim_index_file(self) -> None:
        """Claim the index file at startup: see `mvcc.index.database_index_pairing`."""
        with suppress(ViewClosedError):  # a leader's database has a different index
            await self.store.index_manager.commit_database_id()

    def _is_flush_due(self) -> bool:
        changes, size = self.store.index.unflushed_changes, self.store.index_manager.unflushed_bytes
        return changes >= FLUSH_THRESHOLD_CHANGES or (changes > 0 and size >= FLUSH_THRESHOLD_BYTES)

    def flush_if_due(self) -> None:
        """Start writing if there are enough changes and no write is in progress."""
        if self._is_flush_due():
            self._flush_due.set()
            if self._task is None:
                self._task = self.spawn(self._run_flush_loop())

    async def _run_flush_loop(self) -> None:
        while await self._wait_until_flush_due():
            await self.store.index_manager.flush(self.on_progress)
            self.on_progress()
        await self.store.index_manager.stop_subprocess()
        self._task = None
        # Changes that arrived while the subprocess was stopping did not start a task, because this
        # one still existed.
        self.flush_if_due()

    async def _wait_until_flush_due(self) -> bool:
        """Wait until there are enough changes to write. Return false if that takes too long."""
        # So many changes may have arrived during a write that no more entries are applied until
        # they are written. In that case, nothing would call `flush_if_due` again.
        if self._is_flush_due():
            return True
        self._flush_due.clear()
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
                await self._flush_due.wait()
        except TimeoutError:
            return False
        return True
