"""What Kvorum's client costs a program, beside the other clients that Python has."""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.client import Client
from bench.load import ClosedLoop, Load, OpenLoop
from bench.measure import Sample
from bench.members import Member, Program, busy_seconds
from bench.runner import EXPECTED, Outcome, Say
from bench.sources import puts
from bench.wire import LoadError, Loop
from bench.workloads import Settings
from tests.harness.cached import environment

REPOSITORY: Final = Path(__file__).resolve().parent.parent
OURS: Final = "kvorum"
ASYNC: Final = {"aetcd": "aetcd", "etcd3aio": "etcd3aio", OURS: "kvorum_async"}
BLOCKING: Final = {"etcd-sdk-python": "pyetcd", "etcd3gw": "etcd3gw", OURS: "kvorum_blocking"}
"""Each client's name, and its module in `bench.drivers`."""
LABELS: Final = (*list(ASYNC)[:-1], *BLOCKING)
COLUMNS: Final = ("rate", "client_us")

RATE: Final = 1_000
"""Events a second, where they come as they happen."""
STORED: Final = 10_000
"""Events for each second of a measurement, where they have happened already."""
PATIENCE: Final = 30.0
"""Seconds that a client may take longer than it is measured."""


@dataclass(frozen=True, slots=True)
class Work:
    """One comparison; ``do`` says what each client has to do."""

    name: str
    title: str
    do: str
    drivers: dict[str, str]

    @property
    def labels(self) -> Sequence[str]:
        """The clients that do it, Kvorum's last."""
        return list(self.drivers)


def works() -> list[Work]:
    """All of ``--clients``."""
    found = []
    for form, how, clients in (
        ("async", "100 at a time", ASYNC),
        ("blocking", "one after the other", BLOCKING),
    ):
        found += [
            Work(f"{form}-put", f"puts, {how}", "put", clients),
            Work(f"{form}-get", f"gets, {how}", "get", clients),
            Work(f"{form}-watch", f"events at {RATE:,}/s", "watch", clients),
            Work(f"{form}-history", "events of the past", "history", clients),
        ]
    return found


def environment_of_others() -> Path:
    """The Python that has the other clients. They have requirements of their own, so it is made for
    them, once. LoadError if that fails."""
    programs, why = environment(REPOSITORY / "tests/interop/requirements/clients.txt")
    if programs is None:
        raise LoadError(why)
    return Path(programs, "python")


class Comparison:
    """Drives the clients in turn, all on one server."""

    def __init__(self, member: Member, settings: Settings, say: Say) -> None:
        self._member = member
        self._settings = settings
        self._say = say
        self._others = environment_of_others()
        self._written = 0

    def run(self, work: Work) -> Outcome:
        """All rounds. Each begins with another client."""
        outcome = Outcome(work.name, work.title)
        labels = work.labels
        for number in range(self._settings.rounds):
            first = number % len(labels)
            for label in (*labels[first:], *labels[:first]):
                if label not in outcome.errors:
                    self._one(work, label, outcome)
        self._say(f"{work.name} is done")
        return outcome

    def _one(self, work: Work, label: str, outcome: Outcome) -> None:
        python = sys.executable if label == OURS else str(self._others)
        command = [python, "-m", f"bench.drivers.{work.drivers[label]}", str(self._member.port)]
        measure = {"watch": self._watch, "history": self._history}.get(work.do, self._calls)
        try:
            sample = measure(command, work.do)
        except EXPECTED as error:
            outcome.errors[label] = str(error)
        else:
            outcome.samples.setdefault(label, []).append(sample)

    def _calls(self, command: list[str], do: str) -> Sample:
        return self._drive([*command, do, str(self._settings.seconds)])

    def _watch(self, command: list[str], do: str) -> Sample:
        """Events that are made while the client watches."""
        prefix = self._new_prefix()
        watching = [*command, "watch", prefix, str(self._revision()), str(self._events(RATE))]
        return self._drive(watching, lambda: self._put(prefix, self._events(RATE), RATE))

    def _history(self, command: list[str], do: str) -> Sample:
        """Events that were made before the client came."""
        prefix, after = self._new_prefix(), self._revision()
        self._put(prefix, self._events(STORED))
        watching = [*command, "watch", prefix, str(after), str(self._events(STORED))]
        return self._drive(watching)

    def _events(self, rate: int) -> int:
        return max(100, int(rate * self._settings.seconds))

    def _new_prefix(self) -> str:
        self._written += 1
        return f"watched/{self._written}/"

    def _revision(self) -> int:
        with closing(Client(self._member.port)) as client:
            return int(client.status().header.revision)

    def _put(self, prefix: str, events: int, rate: float = 0) -> None:
        """So many puts, as fast as they are answered or at a rate."""
        loop = Loop()
        try:
            load = Load(loop, [self._member.port], 10, puts(prefix.encode()), False)
            if rate:
                OpenLoop(load, rate).run(0, events / rate + 0.1)
            else:
                ClosedLoop(load, 10).send(events)
        finally:
            loop.close()

    def _drive(self, command: list[str], meanwhile: Callable[[], None] = lambda: None) -> Sample:
        """Run a client, and return what it says of itself. Once it has begun, do something."""
        began, before = time.perf_counter(), self._others_used()
        with subprocess.Popen(
            command, cwd=REPOSITORY, bufsize=0, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        ) as process:
            try:
                assert process.stdout is not None
                if process.stdout.readline():
                    meanwhile()
                said, complaint = process.communicate(timeout=self._settings.seconds + PATIENCE)
            except subprocess.TimeoutExpired:
                raise LoadError("does not come to an end: it has lost calls or events") from None
            finally:
                process.kill()
        if process.returncode != 0:
            raise LoadError(complaint.decode().strip().rpartition("\n")[2][-200:])
        sample: Sample = json.loads(said)
        used = self._others_used() - before
        return {**sample, "others_busy": max(0.0, used / (time.perf_counter() - began))}

    def _others_used(self) -> float:
        """CPU seconds of all but the server, the clients and this process."""
        clients = resource.getrusage(resource.RUSAGE_CHILDREN)
        ours = self._member.cpu_seconds() + time.process_time()
        return busy_seconds() - ours - clients.ru_utime - clients.ru_stime


def compare(
    program: Program, root: Path, settings: Settings, works: Sequence[Work], say: Say
) -> list[Outcome]:
    """Each of the works, all on one server."""
    member = Member(program, root / "clients")
    try:
        member.start()
        comparison = Comparison(member, settings, say)
        return [comparison.run(work) for work in works]
    finally:
        member.discard()
