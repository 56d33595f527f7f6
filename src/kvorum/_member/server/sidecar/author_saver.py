"""Saves the authors of revisions in a thread, so that they survive a restart."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Any, Final

from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._member.ipc.author_log import AuthorLogWriter

MAX_PENDING_RECORDS: Final = 60
"""While the disk hangs, older records are dropped."""
STOP_TIMEOUT_SECONDS: Final = 2.0


class AuthorSaver:
    """Writes the member's `kvorum._member.ipc.author_log`, without ever delaying a request."""

    def __init__(self, member_dir: str) -> None:
        self._writer = AuthorLogWriter(member_dir)
        self._pending: deque[tuple[Any, ...]] = deque(maxlen=MAX_PENDING_RECORDS)
        self._revision = self._compacted = 0
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._task: asyncio.Task[None] | None = None

    def save(self, time: float, revision: int, writes: list[Any], *, compacted: int) -> None:
        """Save an `AuthorRecord`, unless nothing was written since the last one."""
        if revision != self._revision:
            self._revision, self._compacted = revision, compacted
            self._pending.append((time, revision, writes))
            if self._task is None or self._task.done():
                self._task = self._tasks.spawn(self._write_pending())

    async def _write_pending(self) -> None:
        while self._pending:
            records = list(self._pending)
            self._pending.clear()
            with suppress(OSError):  # the member notices a failing disk by itself
                await run_in_thread_to_completion(self._writer.append, records, self._compacted)

    async def flush(self) -> None:
        """Wait until everything is written, unless the disk hangs."""
        if self._task is not None:
            await asyncio.wait((self._task,), timeout=STOP_TIMEOUT_SECONDS)
