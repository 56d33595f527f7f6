"""A failover of the store delays runs. Only other delays count toward ``misfire_grace_time``."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from queue import SimpleQueue
from time import sleep
from typing import Any

import pytest
from apscheduler import events
from apscheduler.schedulers.background import BackgroundScheduler

from harness.polling import HANG_SECONDS
from kvorum import Client
from kvorum.integrations.apscheduler import KvorumJobStore
from kvorum.integrations.apscheduler.outages import MAX_FAILOVER_SECONDS, Wait, extend_grace_time
from kvorum.testing import Factory, Member

FAILOVER_SECONDS = 2  # APScheduler's default grace time is one


def test_runs_are_admitted_by_their_own_delay(seed: int) -> None:
    rng, now = random.Random(seed), 100
    for _ in range(300):
        starts = rng.sample(range(now), rng.randrange(5))
        waits = [Wait(start, start + rng.randrange(40)) for start in starts]
        run_times, grace_time = sorted(rng.sample(range(now), 10)), rng.choice([1, 5, 60])
        extended = extend_grace_time(grace_time, run_times, waits, now)
        for run_time in run_times:
            waited = sum(any(w.start <= t < w.end for w in waits) for t in range(run_time, now))
            own_delay = now - run_time - min(waited, MAX_FAILOVER_SECONDS)
            assert (now - run_time <= extended) == (own_delay <= grace_time)


class Fleet:
    """Schedulers with APScheduler's default settings, and the outcomes of their runs."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.schedulers: list[Any] = []
        self._outcomes = SimpleQueue[Any]()

    def start(self, *, paused: bool = False, options: str = "") -> Any:
        store = KvorumJobStore(f"etcd://{self.member.endpoint}/{options}", allow=["platform:node"])
        scheduler = BackgroundScheduler(jobstores={"default": store})
        mask = events.EVENT_JOB_EXECUTED | events.EVENT_JOB_MISSED
        scheduler.add_listener(self._outcomes.put, mask)
        scheduler.start(paused)
        self.schedulers.append(scheduler)
        return scheduler

    def has_run(self, count: int) -> dict[str, bool]:
        outcomes = [self._outcomes.get(timeout=HANG_SECONDS) for _ in range(count)]
        return {event.job_id: event.code == events.EVENT_JOB_EXECUTED for event in outcomes}

    def fail_over(self, meanwhile: Callable[[], object]) -> None:
        self.member.pause()
        with ThreadPoolExecutor(1) as pool:
            call = pool.submit(meanwhile)
            sleep(FAILOVER_SECONDS)
            self.member.resume()
            call.result()


@pytest.fixture
def fleet(kvorum_factory: Factory) -> Iterator[Fleet]:
    with kvorum_factory.member() as member:
        yield (fleet := Fleet(member))
        for scheduler in fleet.schedulers:
            scheduler.shutdown()


def add_job(scheduler: Any, id: str, due_in: float) -> None:
    due = datetime.now(UTC) + timedelta(seconds=due_in)
    scheduler.add_job("platform:node", id=id, next_run_time=due)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "?timeout=0.7"], ids=["slow claim", "failed claim"])
def test_failover_only_delays_runs(fleet: Fleet, options: str) -> None:
    scheduler = fleet.start(paused=True, options=options)
    for id, due_in in {"overdue": -5, "first": 0.3, "second": 0.6}.items():
        add_job(scheduler, id, due_in)
    fleet.fail_over(scheduler.resume)
    assert fleet.has_run(3) == {"overdue": False, "first": True, "second": True}


@pytest.mark.slow
def test_job_that_another_process_adds_during_a_failover_runs(fleet: Fleet) -> None:
    fleet.start()
    adder = fleet.start(paused=True)
    fleet.fail_over(lambda: add_job(adder, "now", 0))
    add_job(adder, "overdue", -10)
    assert fleet.has_run(2) == {"now": True, "overdue": False}


@pytest.mark.slow
def test_call_that_blocks_the_scheduler_during_a_failover_only_delays_runs(fleet: Fleet) -> None:
    add_job(scheduler := fleet.start(), "due", 0.5)
    fleet.fail_over(scheduler.get_jobs)
    assert fleet.has_run(1) == {"due": True}


@pytest.mark.slow
def test_run_that_waits_for_a_release_during_a_failover_runs(fleet: Fleet) -> None:
    """Another scheduler has finished the previous run, and cannot delete its claim."""
    with Client(fleet.member.endpoint, timeout=HANG_SECONDS) as db:
        db.put(claim := "apscheduler/claims/next/1", "")
        add_job(fleet.start(), "next", 0.5)
        sleep(0.2)  # lets the scheduler receive the job in time
        fleet.fail_over(lambda: db.delete(claim))
    assert fleet.has_run(1) == {"next": True}


@pytest.mark.slow
def test_pause_and_downtime_of_schedulers_still_count(fleet: Fleet) -> None:
    add_job(paused := fleet.start(paused=True), "paused", 0)
    sleep(1.2)
    paused.resume()
    assert fleet.has_run(1) == {"paused": False}
    paused.pause()
    add_job(paused, "down", 0)
    sleep(1.2)
    fleet.start()
    assert fleet.has_run(1) == {"down": False}
