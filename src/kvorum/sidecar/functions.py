"""The sidecar's functions that the server process calls."""

from __future__ import annotations

import asyncio
import marshal
import pickle
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvorum.common.config import ServerConfig
from kvorum.member.ipc.connection import Function
from kvorum.member.ipc.observed import read_report
from kvorum.sidecar.files import MemberFiles
from kvorum.sidecar.insight.insight import Insight, PlainResponse
from kvorum.sidecar.insight.known import Files, Known

if TYPE_CHECKING:
    from kvorum.sidecar.backup.running import MemberBackups
    from kvorum.sidecar.dashboard import Dashboard
    from kvorum.sidecar.insight.known import ServerProcess


class SidecarFunctions:
    """Everything in the sidecar process. It is created by `begin`, the first function that the
    server calls. ``unix_time`` returns seconds since 1970."""

    def __init__(self, unix_time: Callable[[], float] = time.time) -> None:
        self.server: ServerProcess
        self.insight: Insight
        self.files: Files | None = None
        """How to read the store. By default, from the member's files."""
        self._unix_time = unix_time
        self._backups: MemberBackups | None = None
        self._dashboard: Dashboard | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

    def handlers(self) -> Mapping[str, Function]:
        return {
            "begin": self.begin,
            "observed": self.observe,
            "answer": lambda *request: self.insight.answer(*request),
            "tell": lambda *request: self.insight.tell(*request),
            "show": self.show,
            "open files": self.open_files,
            "compacting": self.compacting,
        }

    def begin(self, config: bytes, identity: tuple[int, int, float], told: int) -> None:
        """Start to observe the member with these settings."""
        settings: ServerConfig = pickle.loads(config)
        known = Known(
            settings,
            identity,
            server=self.server,
            files=self.files or MemberFiles(Path(settings.snap_dir), self.server),
            unix_time=self._unix_time,
        )
        self.files = known.files
        self.insight = Insight(known, told)
        self._spawn(self.insight.count())
        self._spawn(self.insight.launches.follow())
        if settings.backup_to:
            from kvorum.sidecar.backup.running import MemberBackups

            self.insight.backups = self._backups = MemberBackups(self.insight)
            self._spawn(self._backups.run())

    def _spawn(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)

    def observe(self, report: bytes) -> None:
        """Record a report of the server."""
        observed = read_report(marshal.loads(report))
        self.insight.observe(observed)
        if self._backups is not None:
            self._backups.observe(observed)
        self.server.tell("heard", observed.number)

    async def show(self, method: str, path: str, known: str, accepted: str) -> PlainResponse:
        """Return a file of the dashboard."""
        if self._dashboard is None:
            from kvorum.sidecar.dashboard import Dashboard

            self._dashboard = await asyncio.to_thread(Dashboard, self.insight.known.config)
        found = self._dashboard.show(method, path, known, accepted)
        assert isinstance(found.body, bytes)
        return found.status, found.body, found.headers

    def open_files(self) -> None:
        assert isinstance(self.files, MemberFiles)
        self.files.open()

    async def compacting(self, revision: int) -> None:
        """Return as soon as the revisions up to this one may be deleted."""
        if self._backups is not None:
            await self._backups.until_kept(revision)

    async def close(self) -> None:
        """End all tasks. The sidecar process just exits instead."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
