"""Runs the sidecar process (`kvorum.sidecar`), and exchanges messages with it.

Nothing here ever waits for the sidecar, except for clients that have asked it something. If it does
not keep up, reports are dropped. If it does not respond, it is killed and started again.
"""

from __future__ import annotations

import asyncio
import marshal
import socket
import subprocess
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Protocol

from kvorum.common import helpers
from kvorum.common.errors import EtcdError
from kvorum.common.failures import brief
from kvorum.common.forks import NO_FORK, PRIVATE
from kvorum.common.log import get_logger
from kvorum.member.ipc.connection import Disconnected, Function, ProcessConnection
from kvorum.member.server.sidecar.reports import Reporter

MODULE: Final = "kvorum.sidecar"
INTERVAL: Final = 1.0
"""Seconds between two reports."""
PATIENCE: Final = 30
"""Number of reports that the sidecar may leave unanswered before it is killed. Time during which
this process did not run does not count, because a suspended virtual machine stops both."""
COMPACTION_PATIENCE: Final = 5.0
"""Maximum number of seconds for which a compaction waits for backups."""
MAX_KEPT: Final = 4 << 20
"""Bytes of reports to keep for a sidecar that is started later."""
MAX_UNSENT: Final = 4 << 20
"""If more bytes than this are waiting for the sidecar, reports are dropped."""
MAX_PAUSE: Final = 60.0
"""Maximum number of seconds before a sidecar that keeps failing is started again."""
SOUND: Final = 60.0
"""A sidecar that has run for this many seconds is started again without a pause."""

lg = get_logger()


class RunningSidecar(Protocol):
    """A running sidecar."""

    def kill(self) -> None: ...

    async def ended(self) -> str:
        """Wait until it has ended, and return how."""


Launch = Callable[[ProcessConnection], Awaitable[RunningSidecar]]
"""Starts a sidecar, and connects it."""


class _Process:
    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def kill(self) -> None:
        self._process.kill()

    async def ended(self) -> str:
        await asyncio.to_thread(helpers.reap, self._process)
        return f"exit code {self._process.returncode}"


async def start_process(connection: ProcessConnection) -> RunningSidecar:
    """Start the sidecar in another process. It exits as soon as the connection is closed."""
    with NO_FORK:
        ours, theirs = socket.socketpair()
        PRIVATE.add(ours)
        with theirs:
            process = helpers.start(
                MODULE, str(theirs.fileno()), stdout=subprocess.DEVNULL, pass_fds=(theirs.fileno(),)
            )
    loop = asyncio.get_running_loop()
    await loop.create_connection(lambda: connection, sock=ours)
    return _Process(process)


class Sidecar:
    """The sidecar of a member, which is started when it is needed.

    ``first`` is what it is told first. ``handlers`` has the functions that it can call, by name.
    ``on_end`` is called after it has ended.
    """

    def __init__(
        self,
        reporter: Reporter,
        *,
        first: tuple[Any, ...],
        handlers: Mapping[str, Function],
        on_end: Callable[[], None],
    ) -> None:
        self.launch: Launch = start_process
        """How to start it. Simulations and tests do it differently."""
        self._reporter = reporter
        self._first = first
        self._handlers: dict[str, Function] = {
            **handlers,
            "heard": self._heard,
            "report": self.report,
        }
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._reports: deque[bytes] = deque()
        self._size = 0
        self._connection: ProcessConnection | None = None
        self._life: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()
        self._kept = self._stopped = False
        self._waiting = 0  # callers that wait for the start
        self._unanswered = self._dropped = self._told = 0

    def keep(self) -> None:
        """Start the sidecar, and keep it running even while nobody asks it anything."""
        self._kept = True
        self._begin()

    async def ask(self, name: str, *arguments: Any) -> Any:
        """Call a function of the sidecar, which may have to be started first.

        Raises:
            EtcdError: the function has failed, or the sidecar has ended.
        """
        while self._connection is None:
            if self._stopped:
                raise Disconnected
            self._begin()
            self._waiting += 1
            try:
                await self._ready.wait()
            finally:
                self._waiting -= 1
        connection = self._connection
        self.report()
        return await connection.ask(name, *arguments)

    async def compacting(self, revision: int) -> None:
        """Let the backups save everything that a compaction is about to delete, if that is
        quick."""
        if self._connection is not None:
            try:
                async with asyncio.timeout(COMPACTION_PATIENCE):
                    await self._connection.ask("compacting", revision)
            except (TimeoutError, EtcdError):
                lg.warn(
                    "a compaction deletes revisions that are not in the backups", revision=revision
                )

    def tick(self) -> None:
        """Send a report, and check whether the sidecar responds. Call this every `INTERVAL`
        seconds."""
        self._reporter.calls.tick()
        self.report()
        if self._connection is not None:
            self._unanswered += 1
            if self._unanswered == PATIENCE:
                lg.warn("killing the sidecar process, because it does not respond")
                self._running.kill()

    def report(self) -> None:
        """Tell the sidecar what has happened since the last report."""
        report = marshal.dumps(self._reporter.take())
        self._reports.append(report)
        self._size += len(report)
        while self._size > MAX_KEPT and len(self._reports) > 1:
            self._size -= len(self._reports.popleft())
        if self._connection is None:
            return
        if self._connection.unsent <= MAX_UNSENT:
            self._connection.tell("observed", report)
        else:
            self._dropped += 1

    def _heard(self, number: int) -> None:
        """The sidecar has read a report."""
        self._unanswered, self._told = 0, number
        if self._dropped:
            lg.warn("the sidecar process did not keep up", dropped_reports=self._dropped)
            self._dropped = 0

    # The life of the process

    def _begin(self) -> None:
        if self._life is None and not self._stopped:
            self._life = self._loop.create_task(self._live())

    async def _live(self) -> None:
        """Run the sidecar, and start it again when it has ended, as long as it is needed."""
        pause = 0.0
        while True:
            began = self._loop.time()
            try:
                how = await self._run()
            except Exception as error:
                how = brief(error)
            if self._stopped:
                return
            pause = 0.0 if self._loop.time() - began >= SOUND else min(2 * pause + 1, MAX_PAUSE)
            lg.warn("the sidecar process has ended", reason=how, restart_after=pause)
            await asyncio.sleep(pause)
            if not (self._kept or self._waiting):
                self._life = None
                return

    async def _run(self) -> str:
        lost = asyncio.Event()
        connection = ProcessConnection(self._loop, self._handlers, lambda: self._lose(lost))
        self._running = await self.launch(connection)
        self._unanswered = self._dropped = 0
        connection.tell("begin", *self._first, self._told)
        for report in self._reports:
            connection.tell("observed", report)
        self._connection = connection
        self._ready.set()
        try:
            await lost.wait()
        finally:
            connection.close()
            self._running.kill()
        how = await self._running.ended()
        self._on_end()
        return how

    def _lose(self, lost: asyncio.Event) -> None:
        self._connection = None
        self._ready.clear()
        lost.set()

    async def stop(self) -> None:
        """End the sidecar. Pending calls of `ask` fail."""
        self._stopped = True
        self._ready.set()
        if self._connection is not None:
            self._connection.close()
        elif self._life is not None:
            self._life.cancel()
        if self._life is not None:
            await asyncio.wait((self._life,))
