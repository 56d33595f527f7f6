"""All recipes keep their promises while members are killed, paused and isolated.

This takes a few seconds. For a serious run, pass ``--promise-seconds 600 -s``.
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

from kvorum import Busy, Client, Lost, Unavailable
from kvorum.recipes import (
    Counter,
    Partitions,
    Place,
    Queue,
    RateLimiter,
    ReadWriteLock,
    Semaphore,
)
from kvorum.testing import Cluster, Factory, Member, MemberError

TTL = 2
TIMEOUT = 1.5
"""The clients' timeout in seconds. Like the leases, it is shorter than some of the outages."""
PLACES = 2
PARTITIONS = 5
LIMIT, PER = 3, 2.0
RECOVERY = 120
"""Seconds in which all workers must finish after the last fault, even on a busy machine."""

FAULTS = {
    "kill": (Member.kill, Member.restart),
    "pause": (Member.pause, Member.resume),
    "isolate": (Member.isolate, Member.heal),
}


@dataclass
class Hold:
    """A time in which a worker believed that it held something. If the worker got Lost, the time
    ends when ``held`` was last true."""

    what: str
    start: float
    end: float
    lost: bool = False


class Workers:
    """Each public method is one round of a worker's loop. They handle Lost, and no other error."""

    def __init__(self) -> None:
        self.over = threading.Event()
        self.holds: list[Hold] = []
        self.jobs: list[str] = []
        self.runs: dict[str, list[Hold]] = defaultdict(list)
        self.numbers: list[int] = []
        self.permits: list[tuple[float, float]] = []
        self._serial = count()

    def _work(self, places: dict[str, Place], holds: list[Hold]) -> None:
        """Work for a moment, and sometimes for longer than a lease lives."""
        start = monotonic()
        until = start + (2 * TTL if random.random() < 0.04 else random.uniform(0, 0.4))
        own = {what: Hold(what, start, start) for what in places}
        holds += own.values()
        while True:
            is_last = self.over.wait(0.1) or monotonic() > until
            now = monotonic()
            for what, place in places.items():
                if place.held:
                    own[what].end = now
            if is_last:
                return

    @contextmanager
    def _recorded(self) -> Iterator[list[Hold]]:
        holds: list[Hold] = []
        try:
            yield holds
        except Lost:
            for hold in holds[-1:]:
                hold.lost = True
        self.holds += holds

    def _hold(self, what: str, taking: AbstractContextManager[Place]) -> None:
        with self._recorded() as holds:
            with taking as place:
                self._work({what: place}, holds)
                end = monotonic()
            holds[0].end = end  # without Lost, all of the time counts, whatever ``held`` said

    def take(self, db: Client) -> None:
        self._hold("semaphore", Semaphore(db, "semaphore", PLACES).take(ttl=TTL))

    def read(self, db: Client) -> None:
        self._hold("read", ReadWriteLock(db, "files").read(ttl=TTL))

    def write(self, db: Client) -> None:
        self._hold("write", ReadWriteLock(db, "files").write(ttl=TTL))

    def produce(self, db: Client) -> None:
        job = str(next(self._serial))
        Queue(db, "jobs").put(job)
        self.jobs.append(job)

    def consume(self, db: Client) -> None:
        # Only the timeout, which lets the worker see that the test is over, causes these errors.
        with (
            suppress(Busy, Unavailable),
            self._recorded() as holds,
            Queue(db, "jobs").take(ttl=TTL, timeout=2 * TIMEOUT) as job,
        ):
            self._work({f"job {job.text}": job}, holds)
            self.runs[job.text] += holds

    def add(self, db: Client) -> None:
        self.numbers.append(Counter(db, "counter").add())

    def limit(self, db: Client) -> None:
        """Without waiting, because a short call shows precisely when it was counted."""
        start = monotonic()
        with suppress(Busy, Unavailable):
            RateLimiter(db, "rate", LIMIT, per=PER).wait(timeout=0)
            self.permits.append((start, monotonic()))

    def wait(self, db: Client) -> None:
        start = monotonic()
        RateLimiter(db, "rate", LIMIT, per=PER).wait()
        self.permits.append((start, monotonic()))

    def share(self, db: Client) -> None:
        with self._recorded() as holds, Partitions(db, "parts", PARTITIONS).join(ttl=TTL) as share:
            for _ in range(random.randint(1, 20)):
                self._work({f"partition {one.number}": one for one in share.rebalance()}, holds)
                if self.over.is_set():
                    break

    def start(self, step: Callable[[Client], None], cluster: Cluster) -> Future[int]:
        """Start a worker, which does one more round after the trouble. The result is the number of
        rounds. The thread is a daemon, so that a worker that hangs fails the test."""
        result: Future[int] = Future()
        db = Client(*random.sample(cluster.endpoints, 3), timeout=TIMEOUT)
        db.with_options(timeout=30).revision()

        def run() -> None:
            rounds = 1
            try:
                with db:
                    while not self.over.wait(random.uniform(0, 1)):
                        step(db)
                        rounds += 1
                    step(db)
            except BaseException as error:
                result.set_exception(error)
            else:
                result.set_result(rounds)

        threading.Thread(target=run, daemon=True).start()
        return result


def disturb(cluster: Cluster, seconds: float, rng: random.Random) -> Tally[str]:
    """Cause each kind of fault at least once: in one member, or in a majority, which is an outage.
    The sleeps are the durations of the faults and of the calm between them."""
    happened: Tally[str] = Tally()
    end, sleep = monotonic() + seconds, threading.Event().wait
    for name in cycle(FAULTS):
        if monotonic() > end and len(happened) >= len(FAULTS):
            break
        sleep(rng.uniform(0.3, min(4, seconds / 3)))
        leader = cluster.leader()
        victims = rng.choice([[leader], *(rng.sample(cluster.members, n) for n in (1, 2))])
        start, stop = FAULTS[name]
        for member in victims:
            start(member)
        sleep(rng.uniform(0, min(3 * TTL, seconds / 2)))
        for member in victims:
            stop(member)
        happened[name if len(victims) == 1 else f"{name} two"] += 1
    return happened


def check_limits(holds: list[Hold]) -> None:
    inside: Tally[str] = Tally()
    edges = [(h.start, 1, h.what) for h in holds if h.end > h.start]
    edges += [(h.end, -1, h.what) for h in holds if h.end > h.start]
    for when, step, what in sorted(edges):
        inside[what] += step
        assert what == "read" or inside[what] <= (PLACES if what == "semaphore" else 1), (
            when,
            what,
        )
        assert not (inside["read"] and inside["write"]), when


def check_rate(permits: list[tuple[float, float]]) -> None:
    """Each call was counted at some moment between its start and its end."""
    for first, _ in permits:
        assert sum(first <= start and end < first + PER for start, end in permits) <= LIMIT, first


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_recipes_go_through_trouble(
    kvorum_factory: Factory, seed: int, pytestconfig: pytest.Config
) -> None:
    seconds = pytestconfig.getoption("promise_seconds")
    w = Workers()
    steps = [w.take] * 3 + [w.read, w.read, w.write, w.write, w.produce, w.consume, w.consume]
    steps += [w.add, w.add, w.limit, w.limit, w.wait] + [w.share] * 3
    with kvorum_factory.cluster() as cluster:
        began, used = monotonic(), process_time()
        results = [w.start(step, cluster) for step in steps]
        try:
            happened = disturb(cluster, seconds, random.Random(seed))
        except MemberError:
            print(f"seed {seed}", *(member.log for member in cluster.members), sep="\n\n")
            raise
        finally:
            w.over.set()
        rounds = [result.result(RECOVERY) for result in results]
        with Client(*cluster.endpoints, timeout=30) as db:
            while Queue(db, "jobs").count():
                w.consume(db)
            total = Counter(db, "counter").get()

    took = monotonic() - began
    print(
        f"seed {seed}, {took:.0f} s, workers' CPU {(process_time() - used) / took:.0%}",
        f"faults: {dict(happened)}",
        f"{len(rounds)} workers alive, {min(rounds)} to {max(rounds)} rounds",
        f"held: {dict(Tally(hold.what.split()[0] for hold in w.holds))}",
        f"lost: {dict(Tally(hold.what.split()[0] for hold in w.holds if hold.lost))}",
        f"{len(w.jobs)} jobs, {sum(len(runs) > 1 for runs in w.runs.values())} ran more than once",
        f"{total} additions, {len(w.permits)} permits",
        sep="\n",
    )
    check_limits(w.holds)
    check_rate(w.permits)
    assert sorted(w.numbers) == list(range(1, total + 1))
    assert sorted(w.runs) == sorted(w.jobs)
    # A job runs again only if its worker got Lost.
    assert {job: runs for job, runs in w.runs.items() if sum(not r.lost for r in runs) > 1} == {}
