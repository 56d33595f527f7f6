"""Real workers, beats and producers of Celery, while random faults happen to them and to the store.

- No accepted task is lost.
- A task starts again only if its process has died, or another worker has taken over.
- Each periodic run is sent exactly once.
- Locks keep working, unless the store is down.
- In a long run, one task in fifty kills its process. Only those are set aside.

A long run has Celery's default settings. Others shorten ``kvorum_ttl``, so that they end sooner.
For a long run: ``pytest tests/e2e/celery/test_faults.py -s --long --fault-seconds 1200``
"""

from __future__ import annotations

import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime
from itertools import pairwise
from typing import Any

import pytest
from celery.exceptions import WorkerLostError

from harness.polling import HANG_SECONDS, wait_for
from harness.random_seeds import make_rng
from kvorum import Client, Compacted, Error, QuotaExceeded, embed
from kvorum._toolkit import space
from kvorum.integrations.celery.conf import get_beat_ttl, get_worker_ttl
from kvorum.testing import Cluster, Factory
from tests.e2e.celery.workers import Site, signal_worker, stop_warmly
from tests.e2e.local.stores import OPEN, Machine, kill
from tests.e2e.up.writer_processes import find_child_pids, send_signal

SHORT_TTL, WORKERS, BEATS, BATCH_SECONDS = 5, 2, 2, 2
QUOTA_BYTES, FILLER_BYTES = 32 << 20, 200_000
TASKS_PER_DEADLY_TASK = 50
DEADLY_PATIENCE = 3600
"""In seconds. On a cluster, each death of a whole worker delays its tasks by the TTL."""
OUTAGE_STEPS = ("kill_member", "pause_members", "partition")


class LockUser(threading.Thread):
    """Takes a lock again and again, and keeps the errors."""

    def __init__(self, db: Client) -> None:
        super().__init__(daemon=True)
        self._db, self._is_closed = db.with_options(timeout=HANG_SECONDS), threading.Event()
        self.taken, self.errors = 0, list[Error]()
        self.start()

    def run(self) -> None:
        while not self._is_closed.wait(0.2):
            try:
                with self._db.lock("test/lock", timeout=HANG_SECONDS):
                    self.taken += 1
            except Error as error:
                self.errors.append(error)

    def check(self, step: str) -> None:
        taken = self.taken
        wait_for(lambda: self.taken > taken + 1, f"the lock after {step}")
        errors, self.errors = self.errors, []
        assert not any(isinstance(error, QuotaExceeded) for error in errors), errors
        assert step in OUTAGE_STEPS or not errors, errors

    def close(self) -> None:
        self._is_closed.set()
        self.join()


class Run:
    """Each public method is a step, which happens while a producer submits a batch of tasks."""

    def __init__(
        self,
        site: Site,
        cluster: Cluster | None,
        lock_user: LockUser,
        patience: float,
        *,
        is_deadly: bool,
    ) -> None:
        self._site, self._cluster, self._patience, self._rng = site, cluster, patience, make_rng()
        self._lock_user = lock_user
        self._killed = set[int | str]()
        """The IDs of the processes, and the names of the workers."""
        self._paused = set[str]()
        """The workers from which others may have taken over in this step."""
        self._beats = [self._start_beat() for _ in range(BEATS)]
        self._is_deadly, self._deadly = is_deadly, list[Any]()
        self._pools = ["prefork", "threads" if is_deadly else "prefork"]
        self._workers = [site.start_worker(f"--pool={pool}") for pool in self._pools]
        self._replacing = threading.Lock()

    @contextmanager
    def _supervise(self) -> Iterator[None]:
        """Restart the workers that a deadly task has killed, as systemd would."""
        is_over = threading.Event()

        def restart() -> None:
            while not is_over.wait(0.5):
                with self._replacing:
                    if self._is_deadly and self._workers[1].poll() == -signal.SIGKILL:
                        self._start_worker(1)

        (thread := threading.Thread(target=restart)).start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    def _is_mortal(self, process: subprocess.Popen[str]) -> bool:
        """Whether a deadly task can kill this process at any time."""
        return self._is_deadly and "worker" in process.args and "--pool=prefork" not in process.args

    def _start_worker(self, index: int) -> None:
        pool = self._pools[index]
        wait = pool == "prefork" or not self._is_deadly
        self._workers[index] = self._site.start_worker(f"--pool={pool}", wait=wait)

    def _start_beat(self) -> subprocess.Popen[str]:
        with (self._site.machine.directory / "beat.log").open("a") as log:
            options = {"stdout": log, "stderr": log, "start_new_session": True}
            return self._site.machine.start("-m", "celery", "-A", "tasks", "beat", **options)

    def _pause(self, ttl: float = 0) -> None:
        """Wait either briefly, or until a lease has expired."""
        ttl = ttl or get_worker_ttl(self._site.app)
        time.sleep(self._rng.choice([1, ttl + 3]) * self._rng.uniform(0.8, 1.2))

    def _replace(self, index: int) -> None:
        pool = self._rng.choice(["prefork", "prefork", "threads", "solo", "gevent"])
        self._pools[index] = pool if index else "prefork"
        self._start_worker(index)

    def do_nothing(self) -> None:
        pass

    def deploy(self) -> None:
        with self._replacing:
            if self._is_mortal(worker := self._workers[index := self._rng.randrange(WORKERS)]):
                worker.terminate()
                worker.wait(HANG_SECONDS)
            else:
                stop_warmly(worker)
            self._replace(index)

    def kill_producer(self) -> None:
        self._producer.kill()

    def kill_worker(self) -> None:
        with self._replacing:
            worker = self._workers[index := self._rng.randrange(WORKERS)]
            self._killed.add(get_name(worker))
            signal_worker(worker, signal.SIGKILL)
            self._replace(index)

    def _pick_child(self) -> int:
        children = set(find_child_pids(self._workers[0].pid)) - {*self._site.machine.find_members()}
        return self._rng.choice(sorted(children))

    def kill_child(self) -> None:
        self._killed.add(child := self._pick_child())
        kill([child])

    def pause_child(self) -> None:
        send_signal(children := [self._pick_child()], signal.SIGSTOP)
        self._pause()
        send_signal(children, signal.SIGCONT)

    def pause_worker(self) -> None:
        signal_worker(worker := self._rng.choice(self._workers), signal.SIGSTOP)
        self._paused.add(get_name(worker))
        self._pause()
        signal_worker(worker, signal.SIGCONT)

    def kill_beat(self) -> None:
        signal_worker(self._beats[index := self._rng.randrange(BEATS)], signal.SIGKILL)
        self._beats[index] = self._start_beat()

    def pause_beat(self) -> None:
        signal_worker(beat := self._rng.choice(self._beats), signal.SIGSTOP)
        self._pause(get_beat_ttl(self._site.app))
        signal_worker(beat, signal.SIGCONT)

    def fill_quota(self) -> None:
        """Send tasks whose results are larger than the quota, and later discard the results."""
        if self._cluster is None:
            return
        site, pending = self._site, []
        with suppress(QuotaExceeded):
            for _ in range(3 * QUOTA_BYTES // FILLER_BYTES // 2):
                pending.append(site.send("make_noise", FILLER_BYTES))
        wait_for(
            lambda: not space.has_room(site.db, space.Level.CLAIMS, FILLER_BYTES),
            "a full store",
            timeout=self._patience,
            interval=1,
        )
        time.sleep(3)
        self._lock_user.check("filling the quota")

        def discard_results() -> bool:
            for result in [result for result in pending if result.ready()]:
                assert result.successful(), result.result
                result.forget()
                pending.remove(result)
            self._compact()
            for member in site.db.cluster.members():  # as the autopilot would
                site.db.cluster.defragment(member.id)
            return not pending

        wait_for(discard_results, "the accepted tasks", timeout=self._patience, interval=1)

    def _compact(self) -> None:
        with suppress(Compacted):
            self._site.db.cluster.compact(self._site.db.revision())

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
        self._wait_for_innocent_tasks()
        self._check_repetitions(batch, step)
        self._check_periodic_runs()
        self._lock_user.check(step)
        for process in (*self._workers, *self._beats):
            allowed = (None, -signal.SIGKILL) if self._is_mortal(process) else (None,)
            assert process.poll() in allowed, f"{process.args} has exited"
        self._compact()

    def _wait_for_innocent_tasks(self) -> None:
        db, left = self._site.db, len(self._deadly)
        wait_for(
            lambda: db.count(prefix="bodies/") == left, "all tasks to end", timeout=self._patience
        )

    def _send_deadly_tasks(self) -> None:
        tasks = len({name for name, *_ in self._site.read_journal("started")})
        while self._is_deadly and len(self._deadly) <= tasks // TASKS_PER_DEADLY_TASK:
            self._deadly.append(self._site.send("kill", f"deadly{len(self._deadly)}", "child"))

    def _check_deadly_tasks(self) -> None:
        for result in self._deadly:
            assert isinstance(result.get(self._patience, propagate=False), WorkerLostError)
        self._wait_for_innocent_tasks()
        db, count = self._site.db, len(self._deadly)
        wait_for(lambda: db.count(prefix="aside/") == count, "the tasks to be set aside")
        wait_for(lambda: db.count(prefix="starts/") == count, "the other counts to be deleted")

    def _check_repetitions(self, batch: str, step: str) -> None:
        starts: dict[str, list[tuple[int, str]]] = {}
        for name, _, pid, worker in self._site.read_journal("started"):
            if name.startswith("deadly"):
                self._killed.add(pid)
            elif name.startswith(f"{batch}/"):
                starts.setdefault(name, []).append((pid, worker.partition("@")[2]))
        for name, attempts in starts.items():
            for (pid, worker), (_, next_worker) in pairwise(attempts):
                has_died = pid in self._killed or worker in self._killed
                was_cut_off = step in OUTAGE_STEPS or bool({worker, next_worker} & self._paused)
                is_taken_over = was_cut_off and next_worker != worker
                assert has_died or is_taken_over, f"{name} was repeated without a cause: {attempts}"
        self._paused.clear()

    def _check_periodic_runs(self) -> None:
        now = time.time()

        def list_runs() -> list[float]:
            """A message that is delivered twice has the same mark."""
            messages = {(due, mark) for due, mark in self._site.read_journal("ticked")}
            return sorted(datetime.fromisoformat(due).timestamp() for due, _ in messages)

        def is_complete() -> bool:
            runs = list_runs()
            gaps = {round(later - earlier) for earlier, later in pairwise(runs)}
            assert 0 not in gaps, "a periodic run was sent twice"
            return gaps == {1} and runs[-1] > now

        wait_for(is_complete, "every periodic run", timeout=self._patience)

    def __call__(self, seconds: float, steps: list[str]) -> None:
        with self._supervise():
            self._take_steps(seconds, steps)

    def _take_steps(self, seconds: float, steps: list[str]) -> None:
        """Take every step once, and then random ones until the time is up."""
        first, deadline = self._rng.sample(steps, len(steps)), time.monotonic() + seconds
        taken = Counter[str]()
        while first or time.monotonic() < deadline:
            taken[step := first.pop() if first else self._rng.choice(steps)] += 1
            batch = f"{step}-{self._rng.getrandbits(32)}"
            # These are still running when the fault comes.
            slow = [
                self._site.send("work", 1, f"{batch}/slow{n}", BATCH_SECONDS + 1) for n in (0, 1)
            ]
            self._send_deadly_tasks()
            self._producer = self._site.machine.start("tasks.py", batch, str(BATCH_SECONDS))
            time.sleep(self._rng.uniform(0.5, BATCH_SECONDS))
            getattr(self, step)()
            if step != "kill_producer":
                self._wait_for_producer(step)
            self._check_batch(batch, step)
            assert [result.get(self._patience) for result in slow] == [2, 2]
        self._check_deadly_tasks()
        starts = Counter(name for name, *_ in self._site.read_journal("started"))
        accepted, repeated = len(self._site.read_journal("accepted")), starts.total() - len(starts)
        print(f"{accepted} accepted, {len(starts)} tasks, {repeated} repeated: {dict(taken)}")
        runs = len({due for due, _ in self._site.read_journal("ticked")})
        print(f"{runs} periodic runs, {self._lock_user.taken} locks, {len(self._deadly)} set aside")
        assert accepted

    def _wait_for_producer(self, step: str) -> None:
        try:
            assert self._producer.wait(self._patience) == 0, f"a task has failed after {step}"
        except subprocess.TimeoutExpired:
            pytest.fail(f"get() does not return after {step}")


def get_name(worker: subprocess.Popen[str]) -> str:
    return worker.args[worker.args.index("-n") + 1]


STEPS = [name for name in vars(Run) if name[0] != "_"]


@contextmanager
def start_run(
    machine: Machine,
    store: str,
    patience: float = 3 * HANG_SECONDS,
    *,
    is_deadly: bool = False,
    **settings: object,
) -> Iterator[Run]:
    with ExitStack() as stack:
        cluster = None
        if store == "cluster":
            factory = stack.enter_context(Factory())
            cluster = stack.enter_context(factory.cluster(3, quota_backend_bytes=QUOTA_BYTES))
            target = ",".join(cluster.endpoints)
        else:
            machine.hold(OPEN)  # so that the machine finds the member
            target = stack.enter_context(embed.local(machine.data_dir))
        entry = {"task": "tasks.tick", "schedule": 1, "options": {"catch_up": 3600}}
        site = Site(machine, target, beat_schedule={"tick": entry}, **settings)
        stack.callback(site.close)
        lock_user = stack.enter_context(closing(LockUser(site.db)))
        yield Run(site, cluster, lock_user, patience, is_deadly=is_deadly)


@pytest.mark.timeout(0)  # each wait has its own limit
@pytest.mark.parametrize("store", ["local", "cluster"])
def test_no_task_is_lost(machine: Machine, store: str, pytestconfig: pytest.Config) -> None:
    seconds, is_long = pytestconfig.getoption("fault_seconds"), pytestconfig.getoption("long")
    options = (
        {"patience": DEADLY_PATIENCE, "is_deadly": True} if is_long else {"kvorum_ttl": SHORT_TTL}
    )
    with start_run(machine, store, **options) as run:
        run(seconds, STEPS if is_long else make_rng().sample(STEPS, 2))


@pytest.mark.long
@pytest.mark.timeout(0)
def test_no_task_is_lost_with_a_short_ttl(machine: Machine, pytestconfig: pytest.Config) -> None:
    with start_run(
        machine, "cluster", DEADLY_PATIENCE, is_deadly=True, kvorum_ttl=SHORT_TTL
    ) as run:
        run(pytestconfig.getoption("fault_seconds"), STEPS)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("bug", "step", "message"),
    [
        ("claims are not returned", "kill_worker", "does not return|to end"),
        ("acknowledgments are late", "deploy", "repeated without a cause|does not return|to end"),
        ("results do not wait", "pause_members", "does not return|has failed"),
    ],
)
def test_planted_bug_is_found(machine: Machine, bug: str, step: str, message: str) -> None:
    machine.env["TEST_CELERY_BUG"] = bug
    with (
        start_run(machine, "local", patience=30, kvorum_ttl=SHORT_TTL) as run,
        pytest.raises((AssertionError, pytest.fail.Exception), match=message),
    ):
        run(300, [step])
