"""Clients that find out what is true while ``doctor`` gives its opinion."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from time import monotonic
from typing import Final, NamedTuple

from kvorum import Client
from kvorum.client.errors import Error
from tests.e2e.doctor.clusters import Cluster
from tests.e2e.doctor.machines import Machine
from tests.harness.wait import wait_for

TIMEOUT: Final = 3.0
"""Seconds after which a request counts as failed."""


class Work:
    """Repeats a step in a thread, whatever its outcome, with a ``pause`` in seconds."""

    def __init__(self, db: Client, step: Callable[[Client], object], pause: float = 0.0) -> None:
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(db, step, pause), daemon=True)
        self._thread.start()

    def _run(self, db: Client, step: Callable[[Client], object], pause: float) -> None:
        with db:
            while not self._ended.wait(pause):
                with suppress(Error):
                    step(db)

    def close(self) -> None:
        """End after the current step, without waiting for it."""
        self._ended.set()


def load(cluster: Cluster) -> list[Work]:
    """Start applications that send about 200 requests per second. They also delete many keys at
    once, take locks and write large values, none of which is a problem."""
    numbers = count()

    def step(db: Client) -> None:
        number = next(numbers)
        db.put(f"/prod/{number % 50}", "x" * 256)
        db.get(f"/prod/{number % 50}")
        if number % 200 == 199:
            db.delete(prefix="/prod/")
            db.put("/locks/deploy", "mine", ttl=600)
        if number == 100:
            db.put("/app/sessions/1", "x" * 1_400_000)

    return [Work(cluster.client(one, timeout=TIMEOUT), step, 0.025) for one in cluster.machines]


class Attempt(NamedTuple):
    """A write, followed by a read of the same key."""

    machine: Machine
    began: float
    worked: bool


class Witness:
    """Writes and reads through each member, five times a second."""

    def __init__(self, cluster: Cluster) -> None:
        self._attempts: list[Attempt] = []
        self._machines = list(cluster.machines)
        self._work = [
            Work(cluster.client(one, timeout=TIMEOUT), lambda db, one=one: self._try(db, one), 0.2)
            for one in self._machines
        ]

    def _try(self, db: Client, machine: Machine) -> None:
        began, worked = monotonic(), False
        try:
            db.put(f"/witness/{machine.name}", str(began))
            worked = db.get(f"/witness/{machine.name}", default="").raw == str(began).encode()
        finally:
            self._attempts.append(Attempt(machine, began, worked))

    def writes_work(self, since: float, through: list[Machine] | None = None) -> bool:
        """Whether an attempt that began after ``since`` has worked, through any member or through
        one of these. If not, this first waits for a failure through each of them."""
        machines = through or self._machines

        def outcome() -> list[bool] | None:
            seen = [one for one in self._attempts if one.began >= since and one.machine in machines]
            if any(one.worked for one in seen):
                return [True]
            return [False] if {one.machine for one in seen} == set(machines) else None

        return wait_for(outcome, "outcome of a write")[0]

    def close(self) -> None:
        for work in self._work:
            work.close()
