"""Real workers and producers of Celery, while random faults happen to them and to the store.

For a long run: ``pytest tests/e2e/celery/test_faults.py -s --long --fault-seconds 1200``
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest

from kvorum import embed
from kvorum.testing import Cluster, Factory
from tests.e2e.celery.workers import Site, signal_worker, stop_warmly
from tests.e2e.local.stores import OPEN, Machine, kill
from tests.e2e.up.writer_processes import find_child_pids, send_signal
from tests.harness.polling import HANG_SECONDS
from tests.harness.random_seeds import make_rng

TTL, WORKERS, BATCH_SECONDS = 5, 2, 2
HARMLESS_STEPS = ("do_nothing", "deploy", "kill_producer")


class Run:
    """Each public method is a step, which happens while a producer submits a batch of tasks."""

    def __init__(self, site: Site, cluster: Cluster | None, patience: float) -> None:
        self._site, self._cluster, self._patience, self._rng = site, cluster, patience, make_rng()
        self._workers = [site.start_worker() for _ in range(WORKERS)]

    def _pause(self) -> None:
        time.sleep(self._rng.choice([1, TTL + 3]) * self._rng.uniform(0.8, 1.2))

    def _replace(self, index: int) -> None:
        pool = self._rng.choice(["prefork", "prefork", "threads", "solo", "gevent"])
        self._workers[index] = self._site.start_worker(f"--pool={pool if index else 'prefork'}")

    def do_nothing(self) -> None:
        pass

    def deploy(self) -> None:
        stop_warmly(self._workers[index := self._rng.randrange(WORKERS)])
        self._replace(index)

    def kill_producer(self) -> None:
        self._producer.kill()

    def kill_worker(self) -> None:
        signal_worker(self._workers[index := self._rng.randrange(WORKERS)], signal.SIGKILL)
        self._replace(index)

    def kill_child(self) -> None:
        children = set(find_child_pids(self._workers[0].pid)) - {*self._site.machine.find_members()}
        kill([self._rng.choice(sorted(children))])

    def pause_worker(self) -> None:
        signal_worker(worker := self._rng.choice(self._workers), signal.SIGSTOP)
        self._pause()
        signal_worker(worker, signal.SIGCONT)

    def kill_member(self) -> None:
        if self._cluster is None:
            kill(self._site.machine.find_members())
            return
        members = self._rng.sample(self._cluster.members, self._rng.choice([1, 2]))
        for member in members:
            member.kill()
        self._pause()
        for member in members:
            member.restart()

    def pause_members(self) -> None:
        members = self._cluster.members if self._cluster else []
        send_signal(local := self._site.machine.find_members(), signal.SIGSTOP)
        for member in members:
            member.pause()
        self._pause()
        for member in members:
            member.resume()
        send_signal(local, signal.SIGCONT)

    def partition(self) -> None:
        if self._cluster is not None:
            (leader := self._cluster.leader()).isolate()
            self._pause()
            leader.heal()

    def _check_batch(self, batch: str, step: str) -> None:
        site = self._site
        for name, id, expected in site.read_journal("accepted"):
            if name == batch:
                try:
                    assert site.app.AsyncResult(id).get(self._patience) == expected
                except site.app.backend.TimeoutError:
                    pytest.fail(f"an accepted task is lost after {step}")
        assert self._producer.wait(HANG_SECONDS) == 0 or step == "kill_producer"
        site.wait_until_drained(self._patience)
        starts = Counter(name for name, *_ in site.read_journal("started"))
        for name, count in starts.items():
            is_harmless = name.partition("/")[0].rpartition("-")[0] in HARMLESS_STEPS
            assert count == 1 or not is_harmless, f"{name} was repeated without a fault"
        assert all(worker.poll() is None for worker in self._workers), "a worker has exited"

    def __call__(self, seconds: float, steps: list[str]) -> None:
        """Take every step once, and then random ones until the time is up."""
        first, deadline = self._rng.sample(steps, len(steps)), time.monotonic() + seconds
        taken = Counter[str]()
        while first or time.monotonic() < deadline:
            taken[step := first.pop() if first else self._rng.choice(steps)] += 1
            batch = f"{step}-{self._rng.getrandbits(32)}"
            self._producer = self._site.machine.start("tasks.py", batch, str(BATCH_SECONDS))
            time.sleep(self._rng.uniform(0.5, BATCH_SECONDS))
            getattr(self, step)()
            if step != "kill_producer":
                self._wait_for_producer(step)
            self._check_batch(batch, step)
        self._site.wait_until_drained()
        starts = Counter(name for name, *_ in self._site.read_journal("started"))
        accepted, repeated = len(self._site.read_journal("accepted")), starts.total() - len(starts)
        print(f"{accepted} accepted, {len(starts)} tasks, {repeated} repeated: {dict(taken)}")
        assert accepted

    def _wait_for_producer(self, step: str) -> None:
        try:
            assert self._producer.wait(self._patience) == 0, f"a task has failed after {step}"
        except subprocess.TimeoutExpired:
            pytest.fail(f"get() does not return after {step}")


STEPS = [name for name in vars(Run) if name[0] != "_"]


@contextmanager
def start_run(machine: Machine, store: str, patience: float = 2 * HANG_SECONDS) -> Iterator[Run]:
    with ExitStack() as stack:
        cluster = None
        if store == "cluster":
            cluster = stack.enter_context(stack.enter_context(Factory()).cluster(3))
            target = ",".join(cluster.endpoints)
        else:
            machine.hold(OPEN)  # so that the machine finds the member
            target = stack.enter_context(embed.local(machine.data_dir))
        site = stack.enter_context(closing(Site(machine, target, kvorum_ttl=TTL)))
        yield Run(site, cluster, patience)


@pytest.mark.timeout(0)  # each wait has its own limit
@pytest.mark.parametrize("store", ["local", "cluster"])
def test_no_task_is_lost(machine: Machine, store: str, pytestconfig: pytest.Config) -> None:
    seconds = pytestconfig.getoption("fault_seconds")
    with start_run(machine, store) as run:
        run(seconds, STEPS if pytestconfig.getoption("long") else make_rng().sample(STEPS, 2))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("bug", "step", "message"),
    [
        ("claims are not returned", "kill_worker", "does not return"),
        ("acknowledgments are late", "deploy", "repeated without a fault|does not return|to end"),
        ("results do not wait", "pause_members", "does not return|has failed"),
    ],
)
def test_planted_bug_is_found(machine: Machine, bug: str, step: str, message: str) -> None:
    machine.env["TEST_CELERY_BUG"] = bug
    with (
        start_run(machine, "local", patience=30) as run,
        pytest.raises((AssertionError, pytest.fail.Exception), match=message),
    ):
        run(300, [step])
