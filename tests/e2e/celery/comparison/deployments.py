"""Runs cases on a worker of either broker, and observes them from outside."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from select import select
from typing import Any, Final, NamedTuple

from celery import Celery
from redis import ConnectionError as RedisConnectionError
from redis import Redis

from harness.free_ports import free_port
from harness.polling import HANG_SECONDS, WaitTimeoutError, wait_for
from kvorum import Client, embed
from kvorum._toolkit.layouts import task_queues
from kvorum.integrations.celery import configure
from tests.e2e.celery.comparison.cases import PROCESS_POOLS, ROLES, SETTINGS, Case
from tests.e2e.local.stores import Machine

_BATCH_SIZE: Final = 40
"""Celery takes seconds to notice that a process has died, so many cases share that wait."""
_QUIET_MARKERS: Final = 3
"""The first finds the worker idle. The others follow whatever its last task has sent."""
_POLL_SECONDS: Final = 0.05
_BUSY_SECONDS: Final = 0.4
_ACK_SECONDS: Final = 1.0
_TASK_PREFIXES: Final = (
    task_queues.BODIES,
    task_queues.QUEUES,
    task_queues.CLAIMS,
    task_queues.DELAYED,
    task_queues.STARTS,
    task_queues.ASIDE,
)


class Fate(NamedTuple):
    """What has become of one task. The result of an exception is the name of its class."""

    runs: int = 0
    state: str = "PENDING"
    result: Any = None

    def __repr__(self) -> str:
        return f"{self.runs}x {self.state} {self.result!r}"


class Outcome(NamedTuple):
    before: Fate
    task: Fate
    next: Fate
    errback: Fate
    worker_exits: int
    problem: str
    """Empty if the worker takes the next task, and the store has nothing left of the case."""

    def __repr__(self) -> str:
        fields = self._asdict().items()
        return ", ".join(f"{name}: {value}" for name, value in fields if value and value != Fate())


class Workers:
    """One worker after the other, from `worker_server`."""

    def __init__(self, machine: Machine, pool: str, log: Path) -> None:
        pool = "prefork" if pool in PROCESS_POOLS else pool
        command = f"worker_server.py -A compared_tasks worker -P {pool} -c 3 -l INFO".split()
        command += "--without-mingle", "--without-gossip", "--without-heartbeat"
        with log.open("a") as file:
            self._server: Any = machine.start(*command, stderr=file, start_new_session=True)
        self._numbers = count()
        self.pid = 0

    def restart(self) -> None:
        self.kill()
        print(f"worker{next(self._numbers)}", file=self._server.stdin, flush=True)
        self.pid = int(self._read_line())

    def has_exited(self) -> bool:
        return bool(select([self._server.stdout], [], [], 0)[0])

    def kill(self) -> None:
        if pid := self.pid:
            for kill in (os.kill, os.killpg):  # it may not have its own group yet
                with suppress(ProcessLookupError):
                    kill(pid, signal.SIGKILL)
            self.pid = 0
            self._read_line()

    def _read_line(self) -> bytes:
        """Without a buffer, which would hide the next line from `has_exited`."""
        return bytes(self._server.stdout.buffer.raw.readline())


class Deployment:
    """A producer, and a worker that starts again when it exits, as under systemd."""

    def __init__(self, machine: Machine, app: Celery, pool: str, db: Client | None) -> None:
        self._app, self._pool, self._db = app, pool, db
        self._numbers = count()
        self._exits = 0
        self._log = machine.directory / "workers.log"
        self._events: list[list[Any]] = []
        for name in ("compared_tasks.py", "worker_server.py"):
            shutil.copy(Path(__file__).with_name(name), machine.directory)
        (machine.directory / "done").mkdir()
        (machine.directory / "ticks").touch()
        self._journal = (machine.directory / "journal").open("a+")
        self._partial_line = ""
        self._workers = Workers(machine, pool, self._log)

    def close(self) -> None:
        self._workers.kill()
        self._journal.close()

    def run(self, cases: list[Case]) -> dict[Case, Outcome]:
        harmless = [case for case in cases if not case.disturbs_others]
        batches = [harmless[at : at + _BATCH_SIZE] for at in range(0, len(harmless), _BATCH_SIZE)]
        batches += [[case] for case in cases if case.disturbs_others]
        self._workers.restart()
        return {case: outcome for batch in batches for case, outcome in self._run_batch(batch)}

    def _run_batch(self, cases: list[Case]) -> list[tuple[Case, Outcome]]:
        self._exits, problem = 0, ""
        for case in cases:
            case.build_canvas(self._app).apply_async()
        try:
            self._wait_until_settled(cases)
        except WaitTimeoutError as error:
            problem = str(error)
        left = self._read_leftovers()
        blamed = [case for case in cases if any(case.get_task_id("") in one for one in left)]
        outcomes = [
            (case, self._observe(case, problem if case in (blamed or cases) else ""))
            for case in cases
        ]
        if problem:
            self._start_afresh()
        return outcomes

    def _observe(self, case: Case, problem: str) -> Outcome:
        starts = Counter(task_id for event, task_id, *_ in self._events if event == "started")
        fates = []
        for task_id in map(case.get_task_id, ROLES):
            meta = self._app.backend.get_task_meta(task_id, cache=False)
            result = None if meta["status"] == "STARTED" else meta["result"]  # a process ID
            if isinstance(result, BaseException):
                result = type(result).__name__
            fates.append(Fate(starts[task_id], meta["status"], result))
        return Outcome(*fates, self._exits, problem)

    def _wait_until_settled(self, cases: list[Case]) -> None:
        quiet_markers, changed_at = 0, time.monotonic()
        while quiet_markers < _QUIET_MARKERS:
            progress = self._measure_progress()
            is_idle = not self._is_stopping(cases) and self._pass_marker()
            if self._measure_progress() != progress:
                quiet_markers, changed_at = 0, time.monotonic()
            elif is_idle and self._becomes_empty():
                quiet_markers += 1
                continue
            elif time.monotonic() - changed_at > HANG_SECONDS:
                raise WaitTimeoutError("it stays in the store" if is_idle else "it never ends")
            quiet_markers = 0
            time.sleep(_BUSY_SECONDS)

    def _becomes_empty(self) -> bool:
        """The last marker may not have been acknowledged yet."""
        deadline = time.monotonic() + _ACK_SECONDS
        while self._read_leftovers():
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_SECONDS * 4)
        return True

    def _is_stopping(self, cases: list[Case]) -> bool:
        """Celery shuts down within its signal handler, which can interrupt it while it sends a
        marker to the pool. The worker may then hang, or lose an acknowledgment."""
        return not self._exits and any(case.ending.endswith("_shutdown") for case in cases)

    def _pass_marker(self) -> bool:
        """Run a task, and return whether the worker had nothing else to do when it arrived."""
        marker, exits, seen = f"marker{next(self._numbers)}", self._exits, len(self._events)
        self._app.send_task("mark", task_id=marker, ignore_result=True)
        patience = [self._measure_progress(), time.monotonic()]
        while ["marked", marker] not in self._events[seen:]:
            time.sleep(_POLL_SECONDS)
            if (progress := self._measure_progress()) != patience[0]:
                patience = [progress, time.monotonic()]
            elif time.monotonic() - patience[1] > HANG_SECONDS:
                raise WaitTimeoutError("the worker takes no more tasks")
            if self._exits != exits:
                return False
        held, is_busy = next(one[2:] for one in self._events[seen:] if one[:2] == ["held", marker])
        if self._pool in PROCESS_POOLS:
            return not held
        # In these pools, Celery goes on counting some tasks that have ended as active.
        last_events = {task_id: event for event, task_id, *_ in self._events}
        return not is_busy and all(last_events.get(one) in {"ended", "marked"} for one in held)

    def _measure_progress(self) -> int:
        """Return a number that grows with each event of a case. Also restarts the worker."""
        has_exited = self._workers.has_exited()
        *lines, self._partial_line = (self._partial_line + self._journal.read()).split("\n")
        self._events += map(json.loads, lines)
        if has_exited:
            assert ["ready", self._workers.pid] in self._events, f"see {self._log}"
            self._exits += 1
            if self._exits > _BATCH_SIZE:
                raise WaitTimeoutError("each worker exits")
            self._workers.restart()
        return self._exits + sum(event[0] not in {"held", "marked"} for event in self._events)

    def _read_leftovers(self) -> list[str]:
        """Return the keys and values that Kvorum still has for tasks."""
        if self._db is None:
            return []
        return [
            f"{entry.key} {entry.value!r}"
            for prefix in _TASK_PREFIXES
            for entry in self._db.range(prefix=f"celery/{prefix}")
            if not entry.key.endswith(("fence", "fence-receipt"))
        ]

    def _start_afresh(self) -> None:
        """Keep a case that is stuck from failing the later ones."""
        self._workers.kill()
        if self._db is not None:
            for prefix in _TASK_PREFIXES:
                self._db.delete(prefix=f"celery/{prefix}")
        self._workers.restart()


@contextmanager
def run_redis(directory: Path) -> Iterator[str]:
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as server:
        try:
            wait_for(lambda: _is_redis_up(port), "Redis")
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.kill()


def _is_redis_up(port: int) -> bool:
    with suppress(RedisConnectionError), Redis("127.0.0.1", port) as client:
        return bool(client.ping())
    return False


def run_cases(broker: str, cases: list[Case], directory: Path) -> dict[Case, Outcome]:
    """The cases must have the same pool and settings. The workers' log stays in the directory."""
    pool, settings = cases[0].pool, SETTINGS[cases[0].settings] | {"worker_lost_wait": 1}
    if pool == "spawn":
        settings["worker_pool_start_method"] = "spawn"
    settings["worker_proc_alive_timeout"] = HANG_SECONDS
    directory.mkdir()
    machine, db = Machine(directory), None
    with ExitStack() as stack:
        stack.callback(machine.kill_all)
        app = Celery("compared", set_as_current=False)
        if broker == "redis":
            url = stack.enter_context(run_redis(directory))
            app.conf.update(broker_url=url, result_backend=url)
            # A subscription would be ended by the garbage collector, when Redis is long gone.
            app.backend.result_consumer.consume_from = lambda _: None
        else:
            url, db = str(machine.data_dir), stack.enter_context(embed.local(machine.data_dir))
            configure(app, db)
        stack.enter_context(app)
        app.conf.update(settings)
        machine.env |= {"TEST_STORE": url, "TEST_POOL": pool, "TEST_SETTINGS": json.dumps(settings)}
        machine.env |= {"C_FORCE_ROOT": "1", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
        deployment = Deployment(machine, app, pool, db)
        stack.callback(deployment.close)
        return deployment.run(cases)
