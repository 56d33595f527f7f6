"""All recipes keep their guarantees while members are killed, paused and isolated.

This takes a few seconds. For a thorough run, pass ``--fault-seconds 600 -s``.
"""

from __future__ import annotations

import random
import threading
from collections import Counter as Tally
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from itertools import count, cycle
from time import monotonic, process_time

import pytest

from kvorum import Client, LeaseLost, Unavailable, WaitTimeout
from kvorum.recipes import (
    Claim,
    Counter,
    Partitions,
    Queue,
    RateLimiter,
    ReadWriteLock,
    Semaphore,
)
from kvorum.testing import Cluster, Factory, Member, MemberError

TTL_SECONDS = 2
CLIENT_TIMEOUT_SECONDS = 1.5
"""The client timeout. Like the lease TTL, it is shorter than some of the outages."""
SEMAPHORE_PERMITS = 2
PARTITION_COUNT = 5
RATE_LIMIT, RATE_PERIOD_SECONDS = 3, 2.0
RECOVERY_TIMEOUT_SECONDS = 120
"""Time allowed for all workers to finish after the last fault, even on a busy machine."""

FAULTS = {
    "kill": (Member.kill, Member.restart),
    "pause": (Member.pause, Member.resume),
    "isolate": (Member.isolate, Member.heal),
}


@dataclass
class OwnershipInterval:
    """An interval during which a worker believed that it owned a resource.

    If the worker got `LeaseLost`, the interval ends at the last time `held` was true.
    """

    resource: str
    start: float
    end: float
    lost: bool = False


class RecipeWorkload:
    """The recipe operations that the workers run. Each worker calls one operation in a loop.

    The operations tolerate `LeaseLost`. Any unexpected error fails the test.
    """

    def __init__(self) -> None:
        self.stopping = threading.Event()
        self.intervals: list[OwnershipInterval] = []
        self.jobs: list[str] = []
        self.job_runs: dict[str, list[OwnershipInterval]] = defaultdict(list)
        self.counter_values: list[int] = []
        self.permits: list[tuple[float, float]] = []
        self._job_ids = count()

    def _simulate_work(self, claims: dict[str, Claim], intervals: list[OwnershipInterval]) -> None:
        """Hold the claims briefly, or occasionally for longer than the lease TTL."""
        start = monotonic()
        deadline = start + (2 * TTL_SECONDS if random.random() < 0.04 else random.uniform(0, 0.4))
        by_resource = {resource: OwnershipInterval(resource, start, start) for resource in claims}
        intervals += by_resource.values()
        while True:
            is_last = self.stopping.wait(0.1) or monotonic() > deadline
            now = monotonic()
            for resource, claim in claims.items():
                if claim.held:
                    by_resource[resource].end = now
            if is_last:
                return

    @contextmanager
    def _record_intervals(self) -> Iterator[list[OwnershipInterval]]:
        intervals: list[OwnershipInterval] = []
        try:
            yield intervals
        except LeaseLost:
            for interval in intervals[-1:]:
                interval.lost = True
        self.intervals += intervals

    def _acquire_and_work(self, resource: str, context: AbstractContextManager[Claim]) -> None:
        with self._record_intervals() as intervals:
            with context as claim:
                self._simulate_work({resource: claim}, intervals)
                end = monotonic()
            # `LeaseLost` was not raised, so the worker owned the resource for the entire block.
            intervals[0].end = end

    def use_semaphore(self, db: Client) -> None:
        self._acquire_and_work(
            "semaphore", Semaphore(db, "semaphore", SEMAPHORE_PERMITS).take(ttl=TTL_SECONDS)
        )

    def use_read_lock(self, db: Client) -> None:
        self._acquire_and_work("read", ReadWriteLock(db, "files").read(ttl=TTL_SECONDS))

    def use_write_lock(self, db: Client) -> None:
        self._acquire_and_work("write", ReadWriteLock(db, "files").write(ttl=TTL_SECONDS))

    def produce_job(self, db: Client) -> None:
        job = str(next(self._job_ids))
        Queue(db, "jobs").put(job)
        self.jobs.append(job)

    def consume_job(self, db: Client) -> None:
        # The timeout lets the worker notice that the test has ended. The errors suppressed here
        # occur only when that timeout expires.
        with (
            suppress(WaitTimeout, Unavailable),
            self._record_intervals() as intervals,
            Queue(db, "jobs").take(ttl=TTL_SECONDS, timeout=2 * CLIENT_TIMEOUT_SECONDS) as job,
        ):
            self._simulate_work({f"job {job.text}": job}, intervals)
            self.job_runs[job.text] += intervals

    def increment_counter(self, db: Client) -> None:
        self.counter_values.append(Counter(db, "counter").add())

    def try_rate_limiter(self, db: Client) -> None:
        """Request a permit without waiting.

        The call returns quickly, so its start and end times show precisely when the permit was
        granted.
        """
        start = monotonic()
        with suppress(WaitTimeout, Unavailable):
            RateLimiter(db, "rate", RATE_LIMIT, per=RATE_PERIOD_SECONDS).wait(timeout=0)
            self.permits.append((start, monotonic()))

    def wait_for_rate_limiter(self, db: Client) -> None:
        start = monotonic()
        RateLimiter(db, "rate", RATE_LIMIT, per=RATE_PERIOD_SECONDS).wait()
        self.permits.append((start, monotonic()))

    def use_partitions(self, db: Client) -> None:
        with (
            self._record_intervals() as intervals,
            Partitions(db, "parts", PARTITION_COUNT).join(ttl=TTL_SECONDS) as assignment,
        ):
            for _ in range(random.randint(1, 20)):
                self._simulate_work(
                    {
                        f"partition {partition.number}": partition
                        for partition in assignment.rebalance()
                    },
                    intervals,
                )
                if self.stopping.is_set():
                    break

    def start_worker(self, step: Callable[[Client], None], cluster: Cluster) -> Future[int]:
        """Start a worker, and return a future for the number of rounds it completes.

        The worker runs one more round after the faults end. Its thread is a daemon, so that a hung
        worker fails the test instead of blocking exit.
        """
        result: Future[int] = Future()
        db = Client(*random.sample(cluster.endpoints, 3), timeout=CLIENT_TIMEOUT_SECONDS)
        db.with_options(timeout=30).revision()

        def run_worker() -> None:
            rounds = 1
            try:
                with db:
                    while not self.stopping.wait(random.uniform(0, 1)):
                        step(db)
                        rounds += 1
                    step(db)
            except BaseException as error:
                result.set_exception(error)
            else:
                result.set_result(rounds)

        threading.Thread(target=run_worker, daemon=True).start()
        return result


def inject_faults(cluster: Cluster, seconds: float, rng: random.Random) -> Tally[str]:
    """Inject each kind of fault at least once.

    A fault affects either one member or a majority of the members, which causes an outage. The
    sleeps set the duration of each fault and of the pause between faults.
    """
    fault_counts: Tally[str] = Tally()
    end, sleep = monotonic() + seconds, threading.Event().wait
    for name in cycle(FAULTS):
        if monotonic() > end and len(fault_counts) >= len(FAULTS):
            break
        sleep(rng.uniform(0.3, min(4, seconds / 3)))
        leader = cluster.leader()
        victims = rng.choice([[leader], *(rng.sample(cluster.members, n) for n in (1, 2))])
        start, stop = FAULTS[name]
        for member in victims:
            start(member)
        sleep(rng.uniform(0, min(3 * TTL_SECONDS, seconds / 2)))
        for member in victims:
            stop(member)
        fault_counts[name if len(victims) == 1 else f"{name} two"] += 1
    return fault_counts


def check_holder_limits(intervals: list[OwnershipInterval]) -> None:
    holders: Tally[str] = Tally()
    edges = [(h.start, 1, h.resource) for h in intervals if h.end > h.start]
    edges += [(h.end, -1, h.resource) for h in intervals if h.end > h.start]
    for timestamp, delta, resource in sorted(edges):
        holders[resource] += delta
        assert resource == "read" or holders[resource] <= (
            SEMAPHORE_PERMITS if resource == "semaphore" else 1
        ), (
            timestamp,
            resource,
        )
        assert not (holders["read"] and holders["write"]), timestamp


def check_rate_limit(permits: list[tuple[float, float]]) -> None:
    """Check that the rate limit was never exceeded.

    Each item of `permits` holds the start and end times of a call. The permit was granted at some
    point between the two.
    """
    for first, _ in permits:
        assert (
            sum(first <= start and end < first + RATE_PERIOD_SECONDS for start, end in permits)
            <= RATE_LIMIT
        ), first


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_recipes_keep_guarantees_under_faults(
    kvorum_factory: Factory, seed: int, pytestconfig: pytest.Config
) -> None:
    seconds = pytestconfig.getoption("fault_seconds")
    workload = RecipeWorkload()
    steps = [workload.use_semaphore] * 3 + [
        workload.use_read_lock,
        workload.use_read_lock,
        workload.use_write_lock,
        workload.use_write_lock,
        workload.produce_job,
        workload.consume_job,
        workload.consume_job,
    ]
    steps += [
        workload.increment_counter,
        workload.increment_counter,
        workload.try_rate_limiter,
        workload.try_rate_limiter,
        workload.wait_for_rate_limiter,
    ] + [workload.use_partitions] * 3
    with kvorum_factory.cluster() as cluster:
        started_at, cpu_before = monotonic(), process_time()
        results = [workload.start_worker(step, cluster) for step in steps]
        try:
            fault_counts = inject_faults(cluster, seconds, random.Random(seed))
        except MemberError:
            print(f"seed {seed}", *(member.log for member in cluster.members), sep="\n\n")
            raise
        finally:
            workload.stopping.set()
        rounds = [result.result(RECOVERY_TIMEOUT_SECONDS) for result in results]
        with Client(*cluster.endpoints, timeout=30) as db:
            while Queue(db, "jobs").count():
                workload.consume_job(db)
            total = Counter(db, "counter").get()

    elapsed = monotonic() - started_at
    print(
        f"seed {seed}, {elapsed:.0f} s, workers' CPU {(process_time() - cpu_before) / elapsed:.0%}",
        f"faults: {dict(fault_counts)}",
        f"{len(rounds)} workers alive, {min(rounds)} to {max(rounds)} rounds",
        f"held: {dict(Tally(interval.resource.split()[0] for interval in workload.intervals))}",
        f"lost: {dict(Tally(i.resource.split()[0] for i in workload.intervals if i.lost))}",
        f"{len(workload.jobs)} jobs, "
        f"{sum(len(runs) > 1 for runs in workload.job_runs.values())} ran more than once",
        f"{total} additions, {len(workload.permits)} permits",
        sep="\n",
    )
    check_holder_limits(workload.intervals)
    check_rate_limit(workload.permits)
    assert sorted(workload.counter_values) == list(range(1, total + 1))
    assert sorted(workload.job_runs) == sorted(workload.jobs)
    # A job runs again only if its worker got `LeaseLost`.
    assert {
        job: runs for job, runs in workload.job_runs.items() if sum(not r.lost for r in runs) > 1
    } == {}
