"""A simulated sidecar. It checks that the member's files and activity reports are consistent with
the server's state.

Messages to and from the sidecar are delayed, and the sidecar is paused or killed at random. These
faults must never affect or block the server.
"""

from __future__ import annotations

import asyncio
import marshal
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum._common.errors import Code, EtcdError
from kvorum._member.ipc import to_server, to_sidecar
from kvorum._member.ipc.connection import ProcessConnection
from kvorum._member.ipc.sidecar_messages import ServerActivityReport, decode_activity_report
from kvorum._member.mvcc.index.key_index import live_revisions
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._member.server.server import Server
from kvorum._operations.sidecar.autopilot import Autopilot
from kvorum._operations.sidecar.member_db_reader import MemberDatabaseReader

if TYPE_CHECKING:
    from random import Random

    from sim.process import SimProcess

MEAN_LATENCY_SECONDS: Final = 0.001
"""The average latency of messages between the server and the sidecar."""
ALL_KEYS: Final = (b"\0", b"\0")


class SidecarHooks(NamedTuple):
    """Connects a sidecar to the rest of the simulation."""

    get_archived_revision: Callable[[], int | None] = lambda: None
    has_faults: Callable[[], bool] = lambda: True


class SimIpcTransport:
    """One direction of the sidecar connection. Messages arrive in order."""

    def __init__(self, process: SimProcess, random: Random) -> None:
        self.peer: SimIpcTransport
        self.connection: ProcessConnection
        self.paused_until = 0.0
        self._process = process
        self._random = random
        self._in_flight: deque[bytes] = deque()
        self._last_arrival = 0.0

    def write(self, data: bytes) -> None:
        self._in_flight.append(data)
        now = self._process.scheduler.now
        delay = self._random.expovariate(1 / MEAN_LATENCY_SECONDS)
        self._last_arrival = max(self._last_arrival, self.paused_until, now + delay)
        self._process.scheduler.call_later(
            self._last_arrival - now, self._deliver_next, process=self._process
        )

    def _deliver_next(self) -> None:
        # Rounding errors can reorder events that are scheduled for the same time, so a queue is
        # used to keep the messages in order.
        self.peer.connection.data_received(self._in_flight.popleft())

    def get_write_buffer_size(self) -> int:
        return sum(map(len, self._in_flight))

    def close(self) -> None:
        self._process.scheduler.call_soon(
            self.peer.connection.connection_lost, None, process=self._process
        )


class SimSidecarLauncher:
    """Replaces `SidecarSupervisor.launch` for one server. Failed checks are reported through the
    member's event loop."""

    def __init__(
        self, server: Server, process: SimProcess, random: Random, hooks: SidecarHooks
    ) -> None:
        self._hooks = hooks
        self._server = server
        self._process = process
        self._random = random

    async def __call__(self, connection: ProcessConnection) -> SimSidecarProcess:
        server_side, sidecar_side = (SimIpcTransport(self._process, self._random) for _ in range(2))
        server_side.peer, sidecar_side.peer, server_side.connection = (
            sidecar_side,
            server_side,
            connection,
        )
        sidecar = SimSidecarProcess(
            self._server,
            self._process,
            self._random,
            (server_side, sidecar_side),
            hooks=self._hooks,
        )
        sidecar_side.connection = sidecar.connection
        connection.connection_made(server_side)  # type: ignore[arg-type] # duck-typed fake
        sidecar.connection.connection_made(sidecar_side)  # type: ignore[arg-type]
        return sidecar


class SimSidecarProcess:
    """A simulated sidecar process, from launch to exit."""

    def __init__(
        self,
        server: Server,
        process: SimProcess,
        random: Random,
        transports: tuple[SimIpcTransport, SimIpcTransport],
        *,
        hooks: SidecarHooks,
    ) -> None:
        self._hooks = hooks
        self._server = server
        self._process = process
        self._random = random
        self._transports = transports
        self._ended = asyncio.Event()
        self._last_report: ServerActivityReport | None = None
        self.files: MemberDatabaseReader
        handlers = [
            to_sidecar.START.bind(lambda *_: None),
            to_sidecar.REPORT.bind(self.check_report),
            to_sidecar.OPEN_FILES.bind(lambda: self.files.open()),
            to_sidecar.COMPACTING.bind(lambda revision: None),
            to_sidecar.ARCHIVED_REVISION.bind(hooks.get_archived_revision),
        ]
        self.connection = ProcessConnection(process.loop, handlers, self._ended.set)
        self.files = MemberDatabaseReader(server.state.backend.path.parent, self.connection)
        self._tasks = [process.loop.create_task(self._run_checks_with_faults())]
        if server.config.autopilot:
            autopilot = Autopilot(self.connection, self.files, self.files.release_if_unused)
            self._tasks.append(process.loop.create_task(autopilot.run()))

    def kill(self) -> None:
        self.connection.close()

    async def wait_for_exit(self) -> str:
        await self._ended.wait()
        for task in self._tasks:
            task.cancel()
        return "killed"

    def check_report(self, data: bytes) -> None:
        """Check that reports arrive in order and that no revision is reported twice."""
        report = decode_activity_report(marshal.loads(data))
        previous, self._last_report = self._last_report, report
        if previous is not None and report.sequence == previous.sequence + 1:
            newest = previous.revision
            for writes in report.writes:
                if writes.first_revision <= newest:
                    self._report_failure(
                        f"revision {writes.first_revision} is reported again after {newest}"
                    )
                newest = writes.first_revision + len(writes.writer_indexes) // 2 - 1
            if newest > report.revision:
                self._report_failure(
                    f"{newest} is reported as written, and {report.revision} the newest"
                )
        elif previous is not None and report.sequence <= previous.sequence:
            self._report_failure(f"report {report.sequence} comes after {previous.sequence}")
        self.connection.notify(to_server.REPORT_ACKED, report.sequence)

    def _report_failure(self, message: str) -> None:
        self._process.loop.report_failure(f"the sidecar: {message}")

    async def _run_checks_with_faults(self) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(4))
            roll = self._random.random() if self._hooks.has_faults() else 1.0
            if roll < 0.02:
                self.connection.close()
                return
            if roll < 0.06:
                until = self._process.scheduler.now + self._random.uniform(0.1, 3)
                for transport in self._transports:
                    transport.paused_until = until
            try:
                self._compare_with_server(await self.files.refresh())
            except EtcdError as error:
                # Only report internal errors, because other errors are normal while the server is
                # stopping.
                if error.code == Code.INTERNAL:
                    self._report_failure(error.message)

    def _compare_with_server(self, file_store: Any) -> None:
        """Check that the files contain the same keys as the server's store at the same revision."""
        store, revision = self._server.state.store, int(file_store.rev)
        if not store.compact_rev <= revision <= store.rev:
            return  # the revision was compacted, or the database was replaced
        actual, expected = read_all_records(file_store, revision), read_all_records(store, revision)
        if actual != expected or len(file_store.index) != len(expected):
            self._report_failure(f"keys differ at revision {revision}")


def read_all_records(store: StoreReader, revision: int = 0) -> list[bytes]:
    batches = store.snapshot(revision).iter_batches(*ALL_KEYS)
    return [store.read_record(rev) for _, entries in batches for rev in live_revisions(entries)]
