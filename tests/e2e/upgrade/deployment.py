"""Runs `shop` on three hosts, each with a process of the application and a worker with beat."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from harness.polling import HANG_SECONDS, wait_for
from tests.e2e.local.stores import Machine
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses
from tests.e2e.upgrade.releases import InstalledRelease

HOSTS: Final = range(3)
_WORKER: Final = "-m celery -A shop worker --beat --concurrency 1 --without-mingle --loglevel INFO"
_KINDS_OF_WORK: Final = {"queued", "took", "counted", "held", "sent", "ran"}


class Record(NamedTuple):
    """A line of the journal."""

    kind: str
    process: str
    name: str
    value: Any


class Host(NamedTuple):
    label: str
    """What its processes call themselves in the journal."""
    processes: list[subprocess.Popen[str]]


class Deployment:
    """With ``embed.local``, the hosts share one directory."""

    def __init__(self, machine: Machine, function: str, seed: int) -> None:
        self.machine, self._seed = machine, seed
        self.killed: set[str] = set()
        """The labels of the hosts that were killed."""
        self._addresses = allocate_addresses(len(HOSTS)) if function == "join" else []
        self._hosts: dict[int, Host] = {}
        self._numbers = itertools.count()
        shutil.copy(Path(__file__).with_name("shop.py"), machine.directory)
        (machine.directory / "journal").touch()

    def read_journal(self, kind: str = "") -> list[Record]:
        *lines, _ = (self.machine.directory / "journal").read_text().split("\n")
        records = (Record(*json.loads(line)) for line in lines)
        return [record for record in records if kind in ("", record.kind)]

    def start(self, host: int, release: InstalledRelease) -> None:
        label = f"host{host}.{next(self._numbers)}"
        commands = ["shop.py"], [*_WORKER.split(), f"--hostname={label}"]
        with (self.machine.directory / f"{label}.log").open("a") as log:
            processes = [
                self._run(host, release, label, *command, stdout=log, stderr=log)
                for command in commands
            ]
        self._hosts[host] = Host(label, processes)

    def stop(self, *hosts: int) -> None:
        processes = [process for host in hosts for process in self._hosts.pop(host).processes]
        for process in processes:
            process.terminate()
        assert not any(process.wait(HANG_SECONDS) for process in processes)

    def kill(self, host: int) -> None:
        label, processes = self._hosts.pop(host)
        self.killed.add(label)
        for process in processes:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def wait_for_work(self) -> None:
        """Wait until each host has done more of each kind of work, and each schedule has run."""
        start = len(self.read_journal())
        expected = set(itertools.product(_KINDS_OF_WORK, self._list_labels()))

        def has_worked() -> bool:
            records = self.read_journal()[start:]
            done = {(record.kind, record.process) for record in records}
            return expected <= done and {"ticked", "reported", "allowed"} <= dict(done).keys()

        wait_for(has_worked, "work on all hosts", timeout=2 * HANG_SECONDS)

    def stop_producing(self) -> None:
        (self.machine.directory / "closed").touch()
        wait_for(lambda: len(self.read_journal("closed")) == 2 * len(HOSTS), "the producers")

    def fetch_results(self, release: InstalledRelease, ids: list[str]) -> dict[str, int]:
        """Return the results of these tasks, as a process of this release on host 0 sees them."""
        reader = self._run(0, release, "reader", "shop.py", "results")
        return json.loads(reader.communicate(json.dumps(ids), 2 * HANG_SECONDS)[0])

    def count_members(self, release: InstalledRelease) -> int:
        package = "autocluster" if self._addresses else "local_store"
        return len({*self.machine.find_members(package)} & {*self._find_processes(release)})

    @contextmanager
    def uninstalled(self, release: InstalledRelease) -> Iterator[None]:
        """Take a release's environment away, as the last step of a deployment does."""
        moved = release.venv.rename(release.venv.with_name("deleted"))
        try:
            yield
        finally:
            moved.rename(release.venv)

    def _find_processes(self, release: InstalledRelease) -> list[int]:
        return self.machine.find_processes(str(release.venv))

    def _list_labels(self) -> list[str]:
        return [host.label for host in self._hosts.values()]

    def _run(
        self, host: int, release: InstalledRelease, label: str, *command: str, **options: Any
    ) -> subprocess.Popen[str]:
        join = self._addresses and {
            "instances": self._addresses,
            "address": self._addresses[host],
            "secret": CLUSTER_SECRET,
            "data_dir": f"data{host}",
            "timeout": HANG_SECONDS,
        }
        settings = json.dumps({"process": label, "seed": self._seed, "join": join})
        env = self.machine.env | {"TEST_SETTINGS": settings, "C_FORCE_ROOT": "1"}
        python = release.venv / "bin" / "python"
        return self.machine.start(
            *command, python=python, env=env, start_new_session=True, **options
        )
