"""Reads from shared memory are linearizable, while processes are killed, frozen and restored.

For a long run: ``pytest tests/e2e/local/test_memory_faults.py -s --long --fault-seconds 1200``
"""

from __future__ import annotations

import shutil
import signal
import sys
import time
from collections import Counter
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.polling import HANG_SECONDS, wait_for
from harness.random_seeds import make_rng
from kvorum import Client, Get
from kvorum._common.clocks import boottime
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.local.memory.history import History, check, load_journals
from tests.e2e.local.stores import kill, read_line
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import send_signal

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory")

PROGRAMS = Path(__file__).with_name("memory")
ROLES = ("read", "read", "write", "write", "watch")
ROUND_SECONDS = 30
"""Then the journals are checked and deleted, and the store is restored."""
LIFETIME_SECONDS = 2.1
"""The lease of a key with ``ttl=1`` has two seconds."""
OLD = "old or wrong|not one revision|from the future"
"""An old absence looks like a later one."""


class Worker(NamedTuple):
    role: str
    process: object
    journal: Path


@contextmanager
def frozen(pids):
    send_signal(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        send_signal(pids, signal.SIGCONT)


class Run:
    def __init__(self, machine):
        machine.env["PYTHONPATH"] = str(PROGRAMS)
        self._machine, self._rng, self._numbers = machine, make_rng(), count()
        self._workers, self._journals = [], []
        self.totals = Counter()

    def _now(self):
        return boottime() + self._machine.slept

    def _start(self, roles):
        workers = []
        for role in roles:
            journal = self._machine.directory / f"journal{next(self._numbers)}"
            arguments = role, str(journal), str(self._rng.random())
            process = self._machine.start(str(PROGRAMS / "worker.py"), *arguments)
            workers.append(Worker(role, process, journal))
        assert [read_line(worker.process) for worker in workers] == ["ready\n"] * len(roles)
        self._workers += workers
        self._journals += [worker.journal for worker in workers]
        return workers

    def _release(self, workers):
        for worker in workers:
            print(file=worker.process.stdin, flush=True)

    def _wait_for_progress(self, roles=ROLES):
        """Wait until the workers have added some lines to their journals."""
        workers = [worker for worker in self._workers if worker.role in roles]
        for _ in range(3):
            sizes = {worker: worker.journal.stat().st_size for worker in workers}
            for worker, size in sizes.items():
                wait_for(
                    lambda one=worker, size=size: (
                        one.journal.stat().st_size > size or one.process.poll() is not None
                    ),
                    f"a worker to {worker.role}",
                )
                assert worker.process.poll() is None, "a worker has failed"

    def _take_reader(self):
        reader = self._rng.choice([one for one in self._workers if one.role == "read"])
        self._workers.remove(reader)
        return reader

    @contextmanager
    def open_round(self):
        """This process only connects, so that it never starts a member without the test's bugs."""
        workers = self._start(ROLES)
        with Client(f"unix://{self._machine.data_dir}/run/kvorum.sock", timeout=60) as self._db:
            self._history = History(self._db.commit(Get(prefix="")))
            self._release(workers)
            self._wait_for_progress()
            yield

    def check(self):
        """Return the records of this round so far."""
        records, history = load_journals(self._journals), self._history
        end = self._db.put("end", "", retry=True)
        with self._db.watch(prefix="", after=history.revision) as events:
            while history.revision < end:
                history.add(events.wait(HANG_SECONDS))
        check(records, history)
        return records

    def take(self, step):
        self.totals[step] += 1
        getattr(self, step)()
        self._wait_for_progress()

    def repeat_and_check(self, steps):
        deadline = time.monotonic() + HANG_SECONDS
        while time.monotonic() < deadline:
            for step in steps:
                self.take(step)
                self.check()

    # Steps

    def work(self):
        time.sleep(0.5)

    def write_expiring_key(self):
        revision = self._db.put("expiring", "", ttl=1, retry=True)
        self._history.expiries[revision] = self._now() + LIFETIME_SECONDS

    def kill_member(self):
        kill(self._machine.find_members())

    def stop_member(self):
        send_signal(members := self._machine.find_members(), signal.SIGTERM)
        wait_for(lambda: set(members).isdisjoint(self._machine.find_members()), "a stop")

    def freeze_member(self):
        with frozen(self._machine.find_members()):
            time.sleep(self._rng.uniform(0, 1.2))

    def sleep_with_frozen_member(self):
        self.write_expiring_key()
        self._wait_for_progress(["read"])
        with frozen(self._machine.find_members()):
            self._machine.change_clocks(sleep=LIFETIME_SECONDS)
            time.sleep(0.2)

    def kill_reader(self):
        kill([self._take_reader().process.pid])
        self._release(self._start(["read"]))

    def freeze_reader(self):
        """It probably stops in the middle of a read, and may continue with another member."""
        reader = self._take_reader()
        with frozen([reader.process.pid]):
            self._rng.choice((self.work, self.kill_member))()
            self._wait_for_progress()
        self._workers.append(reader)

    # Restores

    def end_round(self):
        """Restore a backup that lacks the last writes. Return a frozen reader of the old store."""
        data_dir, backup = self._machine.data_dir, self._machine.directory / "backup.db"
        member_dir = MemberDir(str(data_dir))
        run_ctl(member_dir, f"kvorumctl snapshot save {backup}")
        self._wait_for_progress()
        reader = self._take_reader()
        send_signal([reader.process.pid], signal.SIGSTOP)
        self.finish()
        kill([pid for pid in self._machine.find_processes() if pid != reader.process.pid])
        shutil.rmtree(data_dir)
        run_ctl(member_dir, f"kvorumutl restore-local {backup} --data-dir {data_dir}")
        for journal in set(self._journals) - {reader.journal}:
            journal.unlink()
        self._workers, self._journals = [], []
        self.totals["restore"] += 1
        return reader

    def check_old_reader(self, reader):
        now = self._now()
        send_signal([reader.process.pid], signal.SIGCONT)
        assert read_line(reader.process) == "refused\n"
        runs = load_journals([reader.journal])["read"]
        assert all(start < now for *_, (start, _), _ in runs), "a read of a store that is gone"

    def finish(self):
        """Check and count this round's reads. One process stays, so that the member does."""
        others = [worker.process.pid for worker in self._workers if worker.role != "watch"]
        kill(others)
        records = self.check()
        self.totals["reads"] += sum(run[-1] for run in records["read"])
        self.totals["requests"] += sum(number for (number,) in records["requests"])
        self.totals["writes"] += len(records["begun"])


STEPS = [
    "work",
    "write_expiring_key",
    "kill_member",
    "stop_member",
    "freeze_member",
    "sleep_with_frozen_member",
    "kill_reader",
    "freeze_reader",
]


@pytest.mark.timeout(0)  # each wait has its own limit
def test_reads_are_linearizable(machine, pytestconfig):
    """Take every step once, and then random ones until the time is up."""
    run, rng, old_reader = Run(machine), make_rng(), None
    first_steps = rng.sample(STEPS, len(STEPS))
    deadline = time.monotonic() + pytestconfig.getoption("fault_seconds")
    while True:
        with run.open_round():
            if old_reader:
                run.check_old_reader(old_reader)
            if not first_steps and time.monotonic() >= deadline:
                run.finish()
                break
            ends_at = min(time.monotonic() + ROUND_SECONDS, deadline)
            while first_steps or time.monotonic() < ends_at:
                run.take(first_steps.pop() if first_steps else rng.choice([*STEPS, *["work"] * 8]))
            old_reader = run.end_round()
    print(dict(run.totals))
    assert 0 < run.totals["requests"] < run.totals["reads"] / 2, "few reads came from memory"


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "steps", "message"),
    [
        ("the response comes first", "work", OLD),
        ("bulk deletes are ignored", "work", OLD),
        ("a read publishes an old record", "work", OLD),
        ("keys are not checked again", "work", "not one revision"),
        ("an ended member is trusted", "kill_member kill_reader", OLD),
        ("there is no deadline", "sleep_with_frozen_member", "an expired key"),
    ],
)
def test_planted_bug_is_found(machine, bug, steps, message):
    machine.env["TEST_MEMORY_BUG"] = bug
    machine.env["KVORUM_NO_EXTENSIONS"] = "1"  # compiled methods cannot be replaced
    run = Run(machine)
    with run.open_round(), pytest.raises(AssertionError, match=message):
        run.repeat_and_check(steps.split())
