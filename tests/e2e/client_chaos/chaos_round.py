"""One round of the test: a cluster, its clients, and phases of faults with a recovery after each.

The seed decides the setup and the faults. The timing is real, so a failure may need a few tries.
"""

from __future__ import annotations

import asyncio
import random
import socketserver
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from harness.client_forms import ClientRunner
from kvorum import Client, recipes
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.internal import send
from kvorum.client.rpc_methods import LEASES, TIME_TO_LIVE
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS
from tests.e2e.client_chaos.faulty_cluster import FaultyCluster
from tests.e2e.client_chaos.record import ADDITIONS_PER_COUNTER
from tests.e2e.client_chaos.workload import OBSERVERS, STEPS, TIMEOUT_SECONDS, Phase, Worker

RECOVERY_SECONDS: Final = 40.0
"""How long each step of a recovery may take. Noticing a dead connection alone takes nine."""
MAX_WAITERS: Final = 50
PERMANENT_KEYS: Final = (
    *("log/", "register", "Counter/", "periodic.schedule"),
    *("Queue/jobs", "Queue/failed/", "Queue/fence"),
)


class Setup(NamedTuple):
    members: int
    has_password: bool
    max_streams: int
    forms: Sequence[str]
    restores: Sequence[bool]
    """For each phase, whether the store is restored in it."""
    fault_seconds: float


def generate_setup(rng: random.Random) -> Setup:
    return Setup(
        members=rng.choice([1, 3, 3]),
        has_password=rng.random() < 0.7,
        max_streams=rng.choice([4, 16, 1000]),
        forms=["async", "blocking", rng.choice(["async", "blocking"])],
        restores=rng.sample([True, False], 2),
        fault_seconds=40,
    )


class _EchoHandler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        with suppress(OSError):
            for line in self.rfile:
                self.wfile.write(line)


@contextmanager
def run_echo_server() -> Iterator[tuple[str, int]]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _EchoHandler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield "127.0.0.1", server.server_address[1]
        finally:
            server.shutdown()


class ChaosRound:
    def __init__(self, setup: Setup, seed: int) -> None:
        self._setup, self._rng = setup, random.Random(seed)
        self._workers: list[Worker] = []
        self.totals: Counter[str] = Counter()
        self.recovery_seconds = 0.0

    def run(self, binary: Path, directory: Path) -> None:
        """Raises AssertionError if a guarantee is broken."""
        setup, other_threads = self._setup, set(threading.enumerate())
        with ExitStack() as stack:
            self._cluster = cluster = FaultyCluster(
                stack, binary, directory, size=setup.members, has_password=setup.has_password
            )
            cluster.start(f"--max-concurrent-streams={setup.max_streams}")
            self._echo_server = stack.enter_context(run_echo_server())
            with ExitStack() as client_stack:
                self._clients = [client_stack.enter_context(self._connect(f)) for f in setup.forms]
                for has_restore in setup.restores:
                    self._run_phase(Phase(self._echo_server, has_restore=has_restore))
                self._check_renewals_beside_waiters()
            self._wait(
                "open sockets", lambda: [s for r in cluster.relays for s in r.clients.copy()]
            )
        self._wait("running threads", lambda: set(threading.enumerate()) - other_threads)
        self.totals += cluster.injected

    def _connect(self, form: str) -> ClientRunner:
        cluster = self._cluster
        # The client discovers the other members.
        known = self._rng.sample(cluster.endpoints, self._rng.randint(1, len(cluster.endpoints)))
        return ClientRunner(
            form, known, timeout=TIMEOUT_SECONDS, cacert=cluster.ca.ca_file, **cluster.login
        )

    def _run_phase(self, phase: Phase) -> None:
        for client in self._clients:
            client.call(client.db.with_options(timeout=30).revision)
        threading.Thread(target=phase.measure_stalls, daemon=True).start()
        workers, observers = (
            [Worker(c, phase, a, self._rng.getrandbits(32)) for c in self._clients for a in actions]
            for actions in (STEPS, OBSERVERS)
        )
        self._workers = workers + observers
        try:
            self._wait_for(observers, "have not started", lambda worker: worker.succeeded_at)
            self._inject_faults(phase)
            healed_at = time.monotonic()
            self._wait_for(self._workers, "do not work", lambda w: w.succeeded_at > healed_at)
            self.recovery_seconds = max(self.recovery_seconds, time.monotonic() - healed_at)
            phase.is_stopping = True
            self._wait_for(workers, "do not stop", lambda worker: worker.future.done())
            with self._cluster.connect_directly() as db:
                self._check_final_state(db.namespace(phase.prefix), phase, observers)
            self._wait("running tasks", self._list_tasks)
        finally:
            phase.is_stopping = phase.is_over = True
        self.totals["successful steps"] += sum(worker.successes for worker in workers)

    def _inject_faults(self, phase: Phase) -> None:
        cluster, seconds = self._cluster, self._setup.fault_seconds / 2
        if phase.has_restore:
            seconds /= 4  # most checks of safety do not apply
        phase.has_faults = True
        cluster.block_event_loops = partial(self._block_event_loops, phase)
        cluster.inject_faults(seconds, self._rng)
        if phase.has_restore:
            cluster.restore()
            self.totals["restore"] += 1
        else:
            cluster.interrupt_service(self._rng)
        cluster.inject_faults(seconds, self._rng)
        phase.has_faults = False
        for member in cluster.members:
            member.wait_ready()

    def _block_event_loops(self, phase: Phase) -> None:
        seconds = CONNECT_TIMEOUT_SECONDS + 0.5
        phase.paused_until = time.monotonic() + seconds
        for loop in self._list_loops():
            loop.call_soon_threadsafe(
                lambda: time.sleep(max(0, phase.paused_until - time.monotonic()))
            )
        time.sleep(0.2)

    def _check_final_state(self, db: Client, phase: Phase, observers: list[Worker]) -> None:
        phase.final_log = {entry.key: entry for entry in db.range(prefix="log/")}
        phase.final_revision = revision = db.put("register", "")
        self._wait_for(observers, "are behind", lambda worker: worker.is_up_to_date)
        db.cluster.compact(revision)
        for relay in self._cluster.relays:
            relay.close_connections()
        db.put("log/last", "", retry=True)
        self._wait_for(observers, "miss the last write", lambda worker: worker.future.done())
        self._wait("leases", partial(_list_short_leases, db))
        left = [entry.key for entry in db.range() if not entry.key.startswith(PERMANENT_KEYS)]
        assert not left, f"keys are left behind: {left}"
        if phase.has_restore:
            return
        record = phase.record
        counters = range(next(phase.additions) // ADDITIONS_PER_COUNTER + 1)
        record.check_counters([recipes.Counter(db, f"Counter/{n}").get() for n in counters])
        record.check_jobs([*db.range(prefix="Queue/jobs"), *db.range(prefix="Queue/failed/")])
        record.check_periodic_runs()
        self.totals.update({"periodic runs": len(record.runs), "failed jobs": len(record.failures)})
        record.check_log(phase.final_log)
        record.check_holds()
        record.check_rate_limit()
        record.check_register()

    def _check_renewals_beside_waiters(self) -> None:
        """During faults, any lease may be lost. Without them, none may, even if waiters need more
        streams than all members allow. Closing the clients then has to end the waiters."""
        waiters = min(self._setup.members * self._setup.max_streams + 1, MAX_WAITERS)
        locks = []
        for number, client in enumerate(self._clients):
            locks.append(client.call(client.db.lock(f"contended/{number}").acquire))
            for _ in range(waiters):
                client.submit(client.db.lock(f"contended/{number}").acquire)
        with self._cluster.connect_directly() as db:
            expected = len(locks) * (1 + waiters)
            self._wait("starved waiters", lambda: expected - db.count(prefix="contended/"))
        time.sleep(self._setup.members * TIMEOUT_SECONDS)  # enough to try every member
        before = {lock: lock._expires_at for lock in locks}
        self._wait("starved renewals", lambda: [k for k in locks if k._expires_at <= before[k]])

    def _list_loops(self) -> list[asyncio.AbstractEventLoop]:
        return [c.loop if c.is_async else c.db._transport.background._loop for c in self._clients]

    def _list_tasks(self) -> list[asyncio.Task[object]]:
        tasks = [task for loop in self._list_loops() for task in asyncio.all_tasks(loop)]
        return [task for task in tasks if "_run_until_stopped" not in repr(task)]

    def _wait_for(
        self, workers: list[Worker], problem: str, is_done: Callable[[Worker], object]
    ) -> None:
        self._wait(
            f"workers that {problem}",
            lambda: [f"{w.name} ({w.last_error!r})" for w in workers if not is_done(w)],
        )

    def _wait(self, description: str, list_remaining: Callable[[], object]) -> None:
        deadline = time.monotonic() + RECOVERY_SECONDS
        while True:
            remaining = list_remaining()
            for worker in self._workers:
                if worker.future.done() and (error := worker.future.exception()):
                    raise AssertionError(f"{worker.name}: {error!r}") from error
            if not remaining:
                return
            assert time.monotonic() < deadline, f"there are still {description}: {remaining}"
            time.sleep(0.1)


def _list_short_leases(db: Client) -> list[int]:
    """Leave out the leases of a queue's fence, which nobody renews, and which last an hour."""
    ids = (lease.ID for lease in send(db, LEASES, pb.LeaseLeasesRequest()).leases)
    leases = (send(db, TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=one)) for one in ids)
    return [lease.ID for lease in leases if lease.grantedTTL < 3600]
