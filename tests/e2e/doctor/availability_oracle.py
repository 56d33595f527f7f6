"""Clients that measure the cluster's actual availability, so that tests can compare it with what
``doctor`` reports."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from time import monotonic
from typing import Final, NamedTuple

from harness.polling import wait_for
from kvorum import Client
from kvorum.client.errors import Error
from tests.e2e.doctor.clusters import EmulatedMachineCluster
from tests.e2e.doctor.emulated_machines import EmulatedMachine

REQUEST_TIMEOUT_SECONDS: Final = 3.0
"""A request that takes longer than this counts as failed."""


class PeriodicClientThread:
    """Calls ``step`` repeatedly in a thread, ``interval`` seconds apart, and ignores client
    errors."""

    def __init__(self, db: Client, step: Callable[[Client], object], interval: float = 0.0) -> None:
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(db, step, interval), daemon=True)
        self._thread.start()

    def _run(self, db: Client, step: Callable[[Client], object], interval: float) -> None:
        with db:
            while not self._stopped.wait(interval):
                with suppress(Error):
                    step(db)

    def close(self) -> None:
        """Tell the thread to stop after its current step. This method returns immediately."""
        self._stopped.set()


def start_background_load(cluster: EmulatedMachineCluster) -> list[PeriodicClientThread]:
    """Start clients that send about 200 requests per second. They also delete many keys at once,
    take locks and write large values, none of which ``doctor`` should report as a problem."""
    counter = count()

    def send_requests(db: Client) -> None:
        number = next(counter)
        db.put(f"/prod/{number % 50}", "x" * 256)
        db.get(f"/prod/{number % 50}")
        if number % 200 == 199:
            db.delete(prefix="/prod/")
            db.put("/locks/deploy", "mine", ttl=600)
        if number == 100:
            db.put("/app/sessions/1", "x" * 1_400_000)

    return [
        PeriodicClientThread(
            cluster.client(machine, timeout=REQUEST_TIMEOUT_SECONDS), send_requests, 0.025
        )
        for machine in cluster.machines
    ]


class WriteProbeResult(NamedTuple):
    """The result of one probe, which writes a key and then reads it back."""

    machine: EmulatedMachine
    started_at: float
    succeeded: bool


class WriteAvailabilityProber:
    """Writes and reads through each member, five times a second."""

    def __init__(self, cluster: EmulatedMachineCluster) -> None:
        self._attempts: list[WriteProbeResult] = []
        self._machines = list(cluster.machines)
        self._workers = [
            PeriodicClientThread(
                cluster.client(machine, timeout=REQUEST_TIMEOUT_SECONDS),
                lambda db, machine=machine: self._probe_member(db, machine),
                0.2,
            )
            for machine in self._machines
        ]

    def _probe_member(self, db: Client, machine: EmulatedMachine) -> None:
        started_at, succeeded = monotonic(), False
        try:
            db.put(f"/oracle/{machine.name}", str(started_at))
            succeeded = (
                db.get(f"/oracle/{machine.name}", default="").raw == str(started_at).encode()
            )
        finally:
            self._attempts.append(WriteProbeResult(machine, started_at, succeeded))

    def can_write(self, since: float, through: list[EmulatedMachine] | None = None) -> bool:
        """Return whether a write that started after ``since`` has succeeded.

        If ``through`` is given, only writes sent to those machines count. The call blocks until a
        write has either succeeded on any machine or failed on every machine.
        """
        machines = through or self._machines

        def get_outcome() -> list[bool] | None:
            attempts = [
                attempt
                for attempt in self._attempts
                if attempt.started_at >= since and attempt.machine in machines
            ]
            if any(attempt.succeeded for attempt in attempts):
                return [True]
            return [False] if {attempt.machine for attempt in attempts} == set(machines) else None

        return wait_for(get_outcome, "outcome of a write")[0]

    def close(self) -> None:
        for worker in self._workers:
            worker.close()
