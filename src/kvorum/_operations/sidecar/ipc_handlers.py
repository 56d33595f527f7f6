"""The sidecar's functions that the server process calls."""

from __future__ import annotations

import asyncio
import marshal
import pickle
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from kvorum._common.supervision import BackgroundTasks
from kvorum._member.config import ConfigError, ServerConfig
from kvorum._member.ipc import to_server, to_sidecar
from kvorum._member.ipc.connection import Handler
from kvorum._member.ipc.sidecar_messages import decode_activity_report
from kvorum._operations.sidecar.insight.service import InsightService
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext, StoreProvider
from kvorum._operations.sidecar.member_db_reader import MemberDatabaseReader

if TYPE_CHECKING:
    from kvorum._operations.sidecar.backup.service import MemberBackupService
    from kvorum._operations.sidecar.dashboard import Dashboard
    from kvorum._operations.sidecar.insight.sidecar_context import ServerProcessClient


class SidecarIpcHandlers:
    """Owns the sidecar's components, and handles calls from the server process. The components are
    created by `start`, which the server calls first. ``unix_time`` returns seconds since 1970."""

    def __init__(self, unix_time: Callable[[], float] = time.time) -> None:
        self.server: ServerProcessClient
        self.insight: InsightService
        self.files: StoreProvider | None = None
        """How to read the store. By default, from the member's files."""
        self._unix_time = unix_time
        self._backups: MemberBackupService | None = None
        self._dashboard: Dashboard | None = None
        self._tasks = BackgroundTasks(on_failure=self._request_restart)

    def get_handlers(self) -> list[Handler]:
        return [
            to_sidecar.START.bind(self.start),
            to_sidecar.REPORT.bind(self.on_server_report),
            to_sidecar.CLIENT_REQUEST.bind(
                lambda method, data, is_root: self.insight.handle_client_request(
                    method, data, is_root
                )
            ),
            to_sidecar.PEER_REQUEST.bind(
                lambda method, body: self.insight.handle_peer_request(method, body)
            ),
            to_sidecar.DASHBOARD_FILE.bind(self.serve_dashboard_file),
            to_sidecar.OPEN_FILES.bind(self.open_database),
            to_sidecar.COMPACTING.bind(self.wait_until_safe_to_compact),
            to_sidecar.ARCHIVED_REVISION.bind(
                lambda: self._backups.archived_revision if self._backups else 0
            ),
            to_sidecar.SAVED_REVISION.bind(
                lambda: self._backups.saved_revision if self._backups else 0
            ),
            to_sidecar.FINAL_BACKUP.bind(self.store_final_backup),
        ]

    def start(
        self, config: bytes, identity: tuple[int, int, float], last_logged_report: int
    ) -> None:
        """Start observing the member with these settings."""
        settings: ServerConfig = pickle.loads(config)
        context = SidecarContext(
            settings,
            identity,
            server=self.server,
            files=self.files or MemberDatabaseReader(Path(settings.snap_dir), self.server),
            unix_time=self._unix_time,
        )
        self.files = context.files
        self.insight = InsightService(context, last_logged_report)
        self._tasks.spawn(self.insight.run_size_tracking())
        if settings.backup_to:
            self._start_backups()
        if settings.autopilot:
            from kvorum._operations.sidecar.autopilot import Autopilot

            autopilot = Autopilot(self.server, context.files, self.insight.release_files_if_idle)
            self._tasks.spawn(autopilot.run())

    def _start_backups(self) -> None:
        from kvorum._operations.sidecar.backup.service import (
            MemberBackupService,
            UnavailableBackups,
        )

        try:
            self.insight.backups = self._backups = MemberBackupService(self.insight)
        except ConfigError as error:
            self.insight.backups = unavailable = UnavailableBackups(self.insight, str(error))
            self._tasks.spawn(unavailable.report_and_retry(self._start_backups))
        else:
            self._tasks.spawn(self._backups.run())

    def _request_restart(self, error: BaseException) -> None:
        # Deferred, so that the server receives the log line about the failure first.
        asyncio.get_running_loop().call_soon(lambda: self.server.notify(to_server.FAILED))

    def on_server_report(self, data: bytes) -> None:
        """Record a report from the server."""
        started_at = time.thread_time()
        report = decode_activity_report(marshal.loads(data))
        self.insight.observe(report)
        if self._backups is not None:
            self._backups.on_server_report(report)
        self.server.notify(to_server.REPORT_ACKED, report.sequence)
        cost = time.thread_time() - started_at
        self.insight.budget.earn(report.time, report.cpu, report_cost=cost)

    async def serve_dashboard_file(
        self, method: str, path: str, if_none_match: str, accept_encoding: str
    ) -> to_sidecar.HttpResponseTuple:
        """Return a file of the dashboard."""
        if self._dashboard is None:
            from kvorum._operations.sidecar.dashboard import Dashboard

            self._dashboard = await asyncio.to_thread(Dashboard, self.insight.context.config)
        response = self._dashboard.serve_file(method, path, if_none_match, accept_encoding)
        assert isinstance(response.body, bytes)
        return response.status, response.body, response.headers

    def open_database(self) -> None:
        assert isinstance(self.files, MemberDatabaseReader)
        self.files.open()

    async def wait_until_safe_to_compact(self, revision: int) -> None:
        """Return as soon as the revisions up to this one may be deleted."""
        if self._backups is not None:
            await self._backups.wait_until_saved(revision)

    async def store_final_backup(self, revision: int) -> str:
        """Stop all other work, and complete the backups. Return why that failed; empty if it
        succeeded."""
        if self._backups is None:
            return "the backups could not start"
        await self._tasks.stop()
        return await self._backups.store_final_backup(revision)

    async def close(self) -> None:
        """Cancel all tasks. The sidecar process just exits instead."""
        if hasattr(self, "insight"):  # otherwise, `start` was never called
            self.insight.space_scheduler.close()
        await self._tasks.stop()
