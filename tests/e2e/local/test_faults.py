"""Real processes share a store of ``embed.local`` while random faults happen to them.

For a long run: ``pytest tests/e2e/local/test_faults.py -s --long --fault-seconds 1200``
"""

from __future__ import annotations

import json
import os
import random
import resource
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from typing import Any, Final

import pytest

from harness.member_process import KVORUM_BINARY
from harness.polling import HANG_SECONDS, wait_for
from harness.random_seeds import make_rng
from kvorum import embed
from tests.e2e.local.releases import create_release
from tests.e2e.local.stores import C_FORK, OPEN, Machine, can_create_containers, kill, read_line
from tests.e2e.up.writer_processes import find_child_pids, send_signal

WORKERS: Final = 3
LIST_KEYS: Final = f"""{OPEN}
import json
from kvorum._common.clocks import boottime
before = boottime()
keys = [entry.key for entry in db.with_options(timeout=60).range(prefix="")]
print(json.dumps([before, keys, boottime()]))
"""
"""A short script, like a cron job."""


class Worker:
    def __init__(self, machine: Machine, name: str, rng: random.Random) -> None:
        self.name = name
        self.in_container = can_create_containers() and rng.random() < 0.4
        program, journal = Path(__file__).with_name("worker.py"), machine.directory / "journal"
        arguments = str(program), name, str(journal), rng.choice(("blocking", "async"))
        self.process = machine.start(*arguments, in_container=self.in_container)

    @property
    def pid(self) -> int:
        return find_child_pids(self.process.pid)[0] if self.in_container else self.process.pid

    def send(self, command: str) -> None:
        print(command, file=self.process.stdin, flush=True)

    def ask(self, command: str) -> bool:
        self.send(command)
        return read_line(self.process) == "True\n"

    def wait_for_exit(self) -> int:
        with self.process:
            return self.process.wait(HANG_SECONDS)


class Run:
    """Each public method is a step, after which `_check_keys` must hold."""

    def __init__(self, machine: Machine) -> None:
        self._machine, self._rng, self._numbers = machine, make_rng(), count()
        self._workers: list[Worker] = []

    def _read_journal(self, kind: str) -> list[list[Any]]:
        lines = (self._machine.directory / "journal").read_text().splitlines()
        return [
            json.loads(line)[1:]
            for line in lines
            if line.startswith(f'["{kind}"') and line[-1] == "]"
        ]

    def _start_workers(self) -> None:
        new = [
            Worker(self._machine, f"worker{next(self._numbers)}", self._rng)
            for _ in range(WORKERS - len(self._workers))
        ]
        self._workers += new
        assert [read_line(worker.process) for worker in new] == ["ready\n"] * len(new)

    def _take_worker(self) -> Worker:
        return self._workers.pop(self._rng.randrange(len(self._workers)))

    def _write_expiring_keys(self) -> None:
        for ttl in (1, 50, 500):
            assert self._rng.choice(self._workers).ask(f"expire ttl/{next(self._numbers)} {ttl}")

    def _check_keys(self) -> None:
        expiring = self._read_journal("expiring")
        before, keys, after = json.loads(
            self._machine.run(
                LIST_KEYS, in_container=can_create_containers() and self._rng.random() < 0.3
            )
        )
        living = {worker.name for worker in self._workers}
        for prefix in ("own", "announced"):
            holders = {key.split("/")[1] for key in keys if key.startswith(f"{prefix}/")}
            assert holders <= living, "a dead process holds something"
            assert holders == living, "a living process has lost its lease"
        assert all(worker.ask("held") for worker in self._workers), "a holder has given up"
        for key, earliest, latest in expiring:
            assert key in keys or after >= earliest, f"{key} has expired early"
            assert key not in keys or before < latest, f"{key} has outlived its lease"
        assert not self._read_journal("failed")

    def _kill(self, worker: Worker) -> None:
        kill([worker.pid])
        worker.wait_for_exit()

    def kill_worker(self) -> None:
        self._kill(self._take_worker())
        time.sleep(1)

    def kill_parent_of_a_fork(self) -> None:
        worker = self._take_worker()
        assert worker.ask("fork stay")
        time.sleep(0.2)
        self._kill(worker)
        time.sleep(1)

    def let_a_fork_exit(self) -> None:
        assert self._rng.choice(self._workers).ask("fork exit")
        time.sleep(0.5)

    def fork_in_c(self) -> None:
        assert self._machine.run(C_FORK) == "separate", "a fork in C shares its parent's locks"

    def release_during_slow_restart(self) -> None:
        worker = self._rng.choice(self._workers)
        assert worker.ask("acquire")
        send_signal(members := self._machine.find_members(), signal.SIGSTOP)
        assert worker.ask("release")
        time.sleep(self._rng.uniform(0, 2))
        kill(members)
        assert worker.ask("free"), "a released lock stays taken"

    def delete_release(self) -> None:
        self._stop_workers()
        python = create_release(self._machine.directory / "release")
        starter = self._machine.hold(OPEN, python=python)
        self._start_workers()
        starter.communicate(timeout=HANG_SECONDS)
        old = self._machine.find_members()
        shutil.rmtree(python.parents[1])
        wait_for(lambda: set(old).isdisjoint(self._machine.find_members()), "a restart")

    def run_out_of_descriptors(self) -> None:
        members, limits = self._machine.find_members(), resource.getrlimit(resource.RLIMIT_NOFILE)
        workers = [worker.pid for worker in self._workers]
        affected = self._rng.choice([workers, workers, members])
        for pid in affected:
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        if affected is workers:
            kill(members)
        time.sleep(self._rng.uniform(0.2, 1.5))
        for pid in affected:
            with suppress(ProcessLookupError):  # a member may stop
                resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        assert all(worker.ask("ready") for worker in self._workers), "a shortage has lasted"

    def copy_directory(self) -> None:
        assert self._rng.choice(self._workers).ask("copy")
        time.sleep(0.5)

    def kill_member(self) -> None:
        self._write_expiring_keys()
        for _ in range(self._rng.randint(1, 3)):  # also while it starts
            kill(self._machine.find_members())
            time.sleep(self._rng.random() / 2)

    def stop_member(self) -> None:
        send_signal(self._machine.find_members(), signal.SIGTERM)

    def die_with_a_write_in_flight(self) -> None:
        worker, members = self._take_worker(), self._machine.find_members()
        send_signal(members, signal.SIGSTOP)
        worker.send("die")
        worker.wait_for_exit()
        time.sleep(1)
        send_signal(members, signal.SIGCONT)

    def pause(self) -> None:
        paused = self._rng.choice(
            [[self._rng.choice(self._workers).pid], self._machine.find_members()]
        )
        send_signal(paused, signal.SIGSTOP)
        time.sleep(self._rng.uniform(0, 3))
        send_signal(paused, signal.SIGCONT)

    def suspend_machine(self) -> None:
        self._write_expiring_keys()
        processes = self._machine.find_processes()
        send_signal(processes, signal.SIGSTOP)
        self._machine.change_clocks(sleep=100)
        send_signal(processes, signal.SIGCONT)

    def set_clock_and_kill_member(self) -> None:
        self._write_expiring_keys()
        processes = self._machine.find_processes()
        send_signal(processes, signal.SIGSTOP)
        self._machine.change_clocks(set_by=self._rng.choice((-1, 1)) * 86400)
        kill(self._machine.find_members())
        send_signal(processes, signal.SIGCONT)

    def stop_everything(self) -> None:
        self._write_expiring_keys()
        if self._rng.random() < 0.5:
            self._machine.kill_all()
            self._workers.clear()
        self._stop_workers()
        self._machine.change_clocks(sleep=self._rng.choice((0, 100)))
        time.sleep(2 * self._rng.random())

    def _stop_workers(self) -> None:
        while self._workers:
            worker = self._take_worker()
            worker.process.communicate(timeout=HANG_SECONDS)
            assert worker.process.returncode == 0

    def _keep_all_history(self) -> None:
        """`_check_history` needs it, although the clock says that days have passed."""
        self._start_workers()
        command = [f"{KVORUM_BINARY}ctl", "config", "set", "auto-compaction-retention", "0"]
        env = os.environ | {"KVORUM_DIR": str(self._machine.data_dir)}
        subprocess.run(command, env=env, check=True)

    def _check_history(self) -> int:
        """Return the number of increments."""
        counter, writers, locks = 0, {}, set()
        with embed.local(self._machine.data_dir) as db:
            db.put("end", "")
            with db.watch(prefix="", after=1) as changes:
                while (change := changes.wait(HANG_SECONDS)).key != "end":
                    if change.key.startswith("own/"):
                        (locks.add if change.entry else locks.remove)(change.key)
                    elif change.key.startswith("written/"):
                        assert change.entry.text in locks, "a write came after its lock had ended"
                    elif change.key == "counter":
                        counter += 1
                        assert int(change.entry.text) == counter, "an increment was lost"
                    elif change.key == "last":
                        writers[counter] = change.entry.text
        increments = self._read_journal("incremented")
        assert all(writers.get(value) == name for value, name in increments), "a write was lost"
        for earlier, later in pairwise(sorted(self._read_journal("held"))):
            assert earlier[1] < later[0], "two processes have held one lock"
        return len(increments)

    def __call__(self, seconds: float, only: str = "") -> None:
        """Take every step once, and then random ones until the time is up."""
        steps: list[Callable[[], None]] = [
            getattr(self, name) for name in vars(Run) if name[0] != "_" and only in ("", name)
        ]
        first_steps, deadline, taken = (
            self._rng.sample(steps, len(steps)),
            time.monotonic() + seconds,
            Counter[str](),
        )
        self._keep_all_history()
        while first_steps or time.monotonic() < deadline:
            self._start_workers()
            step = first_steps.pop() if first_steps else self._rng.choice(steps)
            taken[step.__name__] += 1
            step()
            self._check_keys()
        self._stop_workers()
        self._machine.kill_all()
        increments = self._check_history()
        print(f"{increments} increments under {taken.total()} faults: {dict(taken)}")
        assert increments


@pytest.mark.timeout(0)  # each wait has its own limit
def test_invariants_hold_under_faults(machine: Machine, pytestconfig: pytest.Config) -> None:
    Run(machine)(pytestconfig.getoption("fault_seconds"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "step", "message"),
    [
        ("death is not noticed", "kill_worker", "a dead process holds"),
        ("record locks", "copy_directory", "has lost its lease"),
        ("late requests are applied", "die_with_a_write_in_flight", "after its lock had ended"),
        ("a fork keeps the lock", "kill_parent_of_a_fork", "a dead process holds"),
        ("a fork ends the lock", "let_a_fork_exit", "has lost its lease"),
        ("only the hook resets", "fork_in_c", "shares its parent's"),
        ("a release gives up", "release_during_slow_restart", "stays taken"),
        ("a shortage is fatal", "run_out_of_descriptors", "shortage has lasted"),
        ("the client counts sleep", "suspend_machine", "has given up"),
        ("the member counts sleep", "suspend_machine", "has lost its lease"),
        ("time stands still during sleep", "suspend_machine", "has outlived"),
        ("time stands still while stopped", "stop_everything", "has outlived"),
        (
            "restarts trust the wall clock",
            "set_clock_and_kill_member",
            "has lost|has outlived|early",
        ),
    ],
)
def test_planted_bug_is_found(machine: Machine, bug: str, step: str, message: str) -> None:
    machine.env["TEST_BUG"] = bug
    with pytest.raises(AssertionError, match=message):
        Run(machine)(60, only=step)
