"""Runs the sidecar process (`kvorum._operations.sidecar`), and exchanges messages with it.

Only compactions, the final backup, and clients that have sent it a request wait for the sidecar. If
it does not keep up, reports are dropped. If it does not respond, it is killed and started again.

A compaction waits for up to five seconds until the backups have what it deletes. A restarted
sidecar reads the files and the last 4 MiB of reports. The first request starts the sidecar if it is
not running yet.
"""

from __future__ import annotations

import asyncio
import marshal
import socket
import subprocess
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, ParamSpec, Protocol, TypeVar

from kvorum._common import worker_processes
from kvorum._common.backoff import Backoff
from kvorum._common.close_on_fork import CLOSE_ON_FORK, fork_lock
from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._common.request_error_log import format_truncated_error
from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._member.ipc import to_server, to_sidecar
from kvorum._member.ipc.connection import (
    DisconnectedError,
    Handler,
    ProcessConnection,
    RemoteFunction,
)
from kvorum._member.server.sidecar.activity_reporter import ActivityReporter

SIDECAR_MODULE: Final = "kvorum._operations.sidecar"
SIDECAR_NAME: Final = "kvorum.sidecar"
"""An argument that only names the process, for ``ps`` and ``pgrep``."""
REPORT_INTERVAL_SECONDS: Final = 1.0
"""Seconds between two reports."""
MAX_UNACKED_REPORTS: Final = 30
"""Number of reports that the sidecar may leave unacknowledged before it is killed. Time during
which this process did not run does not count, because a suspended virtual machine stops both."""
COMPACTION_WAIT_SECONDS: Final = 5.0
"""Maximum number of seconds for which a compaction waits for backups."""
MAX_RETAINED_BYTES: Final = 4 << 20
"""Bytes of reports to keep for a sidecar that is started later."""
MAX_UNSENT_BYTES: Final = 4 << 20
"""If more bytes than this are waiting for the sidecar, reports are dropped."""
MAX_BACKOFF_SECONDS: Final = 60.0
"""Maximum number of seconds before a sidecar that keeps failing is started again."""
STABLE_UPTIME_SECONDS: Final = 60.0
"""A sidecar that has run for this many seconds is restarted without backoff."""

P = ParamSpec("P")
T = TypeVar("T")

lg = get_logger()


class SidecarProcessHandle(Protocol):
    """A running sidecar."""

    def kill(self) -> None: ...

    async def wait_for_exit(self) -> str:
        """Wait for the sidecar to exit, and return the reason."""


SidecarLauncher = Callable[[ProcessConnection], Awaitable[SidecarProcessHandle]]
"""Starts a sidecar, and connects it."""


class _SubprocessHandle:
    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def kill(self) -> None:
        self._process.kill()

    async def wait_for_exit(self) -> str:
        await asyncio.to_thread(worker_processes.reap_process, self._process)
        return f"exit code {self._process.returncode}"


async def start_sidecar_process(connection: ProcessConnection) -> SidecarProcessHandle:
    """Start the sidecar in another process. It exits as soon as the connection is closed."""
    with fork_lock():
        parent_sock, child_sock = socket.socketpair()
        CLOSE_ON_FORK.add(parent_sock)
        with child_sock:
            process = worker_processes.start_worker_process(
                SIDECAR_MODULE,
                str(child_sock.fileno()),
                SIDECAR_NAME,
                stdout=subprocess.DEVNULL,
                pass_fds=(child_sock.fileno(),),
            )
    loop = asyncio.get_running_loop()
    await loop.create_connection(lambda: connection, sock=parent_sock)
    return _SubprocessHandle(process)


class SidecarSupervisor:
    """Starts a member's sidecar on demand, and restarts it if it fails.

    ``init_args`` are sent to the sidecar in the first message. ``handlers`` has the functions that
    it can call, by name. ``on_exit`` is called after it has exited.
    """

    def __init__(
        self,
        reporter: ActivityReporter,
        *,
        init_args: tuple[bytes, tuple[int, int, float]],
        handlers: Iterable[Handler],
        on_exit: Callable[[], None],
        takes_backups: bool,
    ) -> None:
        self.launch: SidecarLauncher = start_sidecar_process
        """Starts the sidecar. Simulations and tests replace this."""
        self.reporter = reporter
        self._process: SidecarProcessHandle
        self._init_args = init_args
        self._handlers = [
            *handlers,
            to_server.REPORT_ACKED.bind(self._on_report_acked),
            to_server.SEND_REPORT.bind(self.send_report),
            to_server.FAILED.bind(lambda: self._process.kill()),
        ]
        self._on_exit = on_exit
        self._takes_backups = takes_backups
        self._loop = asyncio.get_running_loop()
        self._reports: deque[bytes] = deque()
        self._retained_bytes = 0
        self._connection: ProcessConnection | None = None
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._supervisor_task: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()
        self._keep_running = self._stopped = False
        self._waiting = 0  # callers that wait for the start
        self._unacked = self._dropped = self._last_acked = 0

    def keep_running(self) -> None:
        """Start the sidecar, and keep it running even when there are no requests for it."""
        self._keep_running = True
        self._ensure_started()

    async def call(self, function: RemoteFunction[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function of the sidecar, which may have to be started first.

        Raises:
            EtcdError: the function has failed, or the sidecar has ended.
        """
        while self._connection is None:
            if self._stopped:
                raise DisconnectedError
            self._ensure_started()
            self._waiting += 1
            try:
                await self._ready.wait()
            finally:
                self._waiting -= 1
        connection = self._connection
        self.send_report()
        return await connection.request(function, *args, **kwargs)

    async def wait_for_backups_before_compaction(self, revision: int) -> None:
        """Let the backups save everything that a compaction is about to delete, if that is
        quick."""
        if self._takes_backups and self._connection is not None:
            try:
                async with asyncio.timeout(COMPACTION_WAIT_SECONDS):
                    await self._connection.request(to_sidecar.COMPACTING, revision)
            except (TimeoutError, EtcdError):
                lg.warn(
                    "a compaction deletes revisions that are not in the backups", revision=revision
                )

    async def store_final_backup(self, revision: int, deadline: float) -> str:
        """Complete the backups of a member that has stopped at this revision, until the event
        loop's time ``deadline``. Return what was not saved, and why; empty if everything was."""
        saved = 0
        try:
            async with asyncio.timeout_at(deadline):
                saved = await self.call(to_sidecar.SAVED_REVISION)
                reason = await self.call(to_sidecar.FINAL_BACKUP, revision)
        except TimeoutError:
            reason = "the upload did not finish in time"
        except EtcdError as error:
            reason = str(error)
        if not reason or saved > revision:
            return ""
        if saved == revision:
            return f"any changes to leases and users since revision {revision}: {reason}"
        if saved:
            return f"revisions {saved + 1} to {revision}: {reason}"
        return f"its latest revisions, up to {revision}: {reason}"

    def tick(self) -> None:
        """Send a report, and check whether the sidecar responds. Call this every
        `REPORT_INTERVAL_SECONDS` seconds."""
        self.reporter.calls.tick()
        self.send_report()
        if self._connection is not None:
            self._unacked += 1
            if self._unacked == MAX_UNACKED_REPORTS:
                lg.warn("killing the sidecar process, because it does not respond")
                self._process.kill()

    def send_report(self) -> None:
        """Send the sidecar everything that has happened since the last report."""
        report = marshal.dumps(self.reporter.take_report())
        self._reports.append(report)
        self._retained_bytes += len(report)
        while self._retained_bytes > MAX_RETAINED_BYTES and len(self._reports) > 1:
            self._retained_bytes -= len(self._reports.popleft())
        if self._connection is None:
            return
        if self._connection.unsent_bytes <= MAX_UNSENT_BYTES:
            self._connection.notify(to_sidecar.REPORT, report)
        else:
            self._dropped += 1

    def _on_report_acked(self, number: int) -> None:
        """Handle the sidecar's acknowledgement of a report."""
        self._unacked, self._last_acked = 0, number
        if self._dropped:
            lg.warn("the sidecar process did not keep up", dropped_reports=self._dropped)
            self._dropped = 0

    # Process lifecycle

    def _ensure_started(self) -> None:
        if self._supervisor_task is None and not self._stopped:
            self._supervisor_task = self._tasks.spawn(self._supervise())

    async def _supervise(self) -> None:
        """Run the sidecar, and start it again when it has ended, as long as it is needed."""
        backoff = Backoff(1.0, MAX_BACKOFF_SECONDS)
        while True:
            started_at = self._loop.time()
            try:
                exit_reason = await self._run_until_exit()
            except Exception as error:
                exit_reason = format_truncated_error(error)
            if self._stopped:
                return
            if self._loop.time() - started_at >= STABLE_UPTIME_SECONDS:
                backoff.reset()
                delay = 0.0
            else:
                delay = backoff.next_delay()
            lg.warn("the sidecar process has ended", reason=exit_reason, restart_after=delay)
            await asyncio.sleep(delay)
            if not (self._keep_running or self._waiting):
                self._supervisor_task = None
                return

    async def _run_until_exit(self) -> str:
        disconnected = asyncio.Event()
        connection = ProcessConnection(
            self._loop, self._handlers, lambda: self._on_disconnected(disconnected)
        )
        self._process = await self.launch(connection)
        self._unacked = self._dropped = 0
        connection.notify(to_sidecar.START, *self._init_args, self._last_acked)
        for report in self._reports:
            connection.notify(to_sidecar.REPORT, report)
        self._connection = connection
        self._ready.set()
        try:
            await disconnected.wait()
        finally:
            connection.close()
            self._process.kill()
        exit_reason = await self._process.wait_for_exit()
        self._on_exit()
        return exit_reason

    def _on_disconnected(self, disconnected: asyncio.Event) -> None:
        self._connection = None
        self._ready.clear()
        disconnected.set()

    async def stop(self) -> None:
        """Stop the sidecar. Pending calls fail."""
        self._stopped = True
        self._ready.set()
        if self._connection is not None:
            self._connection.close()
        elif self._supervisor_task is not None:
            self._supervisor_task.cancel()
        if self._supervisor_task is not None:
            await asyncio.wait((self._supervisor_task,))
