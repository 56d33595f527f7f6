"""Test real schedulers that share a job store. See test_apscheduler_chaos.py for the long tests."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import tomllib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from importlib.metadata import EntryPoint
from os import system  # noqa: F401 - used to check that jobs cannot call imported names
from typing import Any
from uuid import uuid4

import pytest
from apscheduler import events
from apscheduler.executors.debug import DebugExecutor
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.schedulers.base import STATE_RUNNING, STATE_STOPPED
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.combining import AndTrigger, OrTrigger
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from harness.flaky_proxy import FlakyProxy
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.user_project import ROOT
from kvorum import Client, QuotaExceeded
from kvorum.client.session import SharedConnectionState
from kvorum.integrations.apscheduler import KvorumJobStore
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime

CALLS: list[object] = []
UNBLOCK_JOBS = threading.Event()
HOUR = timedelta(hours=1)


def record_call(value: object = None) -> None:
    CALLS.append(value)


def record_and_block(value: object = None) -> None:
    CALLS.append(value)
    UNBLOCK_JOBS.wait(60)


async def record_thread_async() -> None:
    CALLS.append(threading.current_thread())


async def cancel_first_run(is_own_error: bool) -> None:
    CALLS.append(None)
    if is_own_error:
        raise asyncio.CancelledError
    if len(CALLS) == 1:
        asyncio.current_task().cancel()
        await asyncio.sleep(60)


class APSchedulerGroup:
    """A group of schedulers that store their jobs under the same key prefix."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint, self.prefix = endpoint, f"{uuid4()}/"
        self.db = Client(endpoint, timeout=30).namespace(f"{self.prefix}apscheduler/")
        self.schedulers: list[Any] = []
        self.runs: list[tuple[str, datetime]] = []

    def create_job_store(
        self, endpoint: str = "", timeout: float = 30, **options: Any
    ) -> KvorumJobStore:
        url = f"etcd://{endpoint or self.endpoint}/{self.prefix}?timeout={timeout}"
        return KvorumJobStore(url, **{"allow": [__name__]} | options)

    def start_scheduler(self, *, paused: bool = False, zone: str = "UTC", **options: Any) -> Any:
        scheduler = BackgroundScheduler(
            jobstores={"default": self.create_job_store(**options)},
            job_defaults={"misfire_grace_time": None, "coalesce": False},
            timezone=zone,
        )
        scheduler.add_listener(self._on_job_executed, events.EVENT_JOB_EXECUTED)
        scheduler.start(paused)
        self.schedulers.append(scheduler)
        return scheduler

    def _on_job_executed(self, event: Any) -> None:
        self.runs.append((event.job_id, event.scheduled_run_time))

    def wait_until_empty(self) -> None:
        wait_for(lambda: not self.db.count(), "end of all jobs and runs")


@pytest.fixture
def fleet_factory() -> Iterator[Callable[[str], APSchedulerGroup]]:
    fleets: list[APSchedulerGroup] = []
    CALLS.clear()
    UNBLOCK_JOBS.clear()
    yield lambda endpoint: fleets.append(APSchedulerGroup(endpoint)) or fleets[-1]
    UNBLOCK_JOBS.set()
    for fleet in fleets:
        for scheduler in fleet.schedulers:
            assert scheduler._thread.is_alive()
            scheduler.shutdown()
        fleet.db.close()


@pytest.fixture
def fleet(
    fleet_factory: Callable[[str], APSchedulerGroup], store: MemberProcess
) -> APSchedulerGroup:
    return fleet_factory(store.endpoint)


def utc_now() -> datetime:
    return datetime.now(UTC)


# --- running ------------------------------------------------------------------------------------


@pytest.mark.parametrize("at_least_once", [[], ["*"]])
def test_each_run_happens_once(fleet: APSchedulerGroup, at_least_once: list[str]) -> None:
    """A paused scheduler adds the jobs, so the running schedulers can learn about them only by
    watching the job store."""
    for _ in range(3):
        fleet.start_scheduler(at_least_once=at_least_once)
    adder, first = fleet.start_scheduler(paused=True), utc_now()
    times = [first + timedelta(seconds=n / 20) for n in range(10)]
    for name in ("a", "a/b", "ä %2F"):
        end = times[-1] + timedelta(seconds=0.02)
        trigger = IntervalTrigger(seconds=0.05, start_date=first, end_date=end)
        adder.add_job(record_call, trigger, id=name, next_run_time=first)
    adder.add_job(
        record_call, "interval", seconds=0.05, jitter=0.05, end_date=end, next_run_time=first
    )
    fleet.wait_until_empty()
    wait_for(lambda: len(fleet.runs) == len(CALLS), "events")
    assert len(set(fleet.runs)) == len(fleet.runs)
    for name in ("a", "a/b", "ä %2F"):
        assert sum(job == name for job, _ in fleet.runs) == len(times)


def test_asyncio_scheduler_loads_store_from_entry_point(
    fleet: APSchedulerGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = "apscheduler.jobstores"
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
    entry_point = EntryPoint("kvorum", declared[group]["kvorum"], group)
    monkeypatch.setitem(AsyncIOScheduler._jobstore_plugins, "kvorum", entry_point)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", f"etcd://{fleet.endpoint}/{fleet.prefix}")

    async def main() -> None:
        options = {"type": "kvorum", "allow": [__name__], "at_least_once": ["*"]}
        scheduler = AsyncIOScheduler(jobstores={"default": options})
        scheduler.start()
        fleet.start_scheduler(paused=True).add_job(record_thread_async)
        await asyncio.to_thread(fleet.wait_until_empty)
        scheduler.shutdown()
        await asyncio.sleep(0)

    asyncio.run(main())
    assert [threading.current_thread()] == CALLS


def test_max_instances_counts_all_schedulers(fleet: APSchedulerGroup) -> None:
    schedulers = [fleet.start_scheduler() for _ in range(3)]
    schedulers[0].add_job(
        record_and_block, "interval", seconds=0.01, max_instances=2, coalesce=True
    )
    wait_for(lambda: len(CALLS) >= 2, "two runs")
    schedulers[0].add_job(
        record_call, args=["later"], next_run_time=utc_now() + timedelta(seconds=0.2)
    )
    wait_for(lambda: "later" in CALLS, "another job")
    assert CALLS == [None, None, "later"]
    UNBLOCK_JOBS.set()
    wait_for(lambda: len(CALLS) > 3, "more runs")


def test_overdue_runs_respect_coalesce_and_grace_time(fleet: APSchedulerGroup) -> None:
    scheduler, missed = fleet.start_scheduler(at_least_once=["*"]), []
    scheduler.add_listener(missed.append, events.EVENT_JOB_MISSED)
    late = {"hours": 1, "next_run_time": utc_now() - 2.5 * HOUR, "end_date": utc_now()}
    scheduler.add_job(record_call, "interval", ["each"], **late)
    scheduler.add_job(record_call, "interval", ["one"], coalesce=True, **late)
    scheduler.add_job(record_call, "interval", ["none"], misfire_grace_time=1, **late)
    scheduler.add_job(record_call, "interval", ["ages"], coalesce=True, **late | {"hours": 1e-9})
    fleet.wait_until_empty()
    assert sorted(CALLS) == ["ages", "each", "each", "each", "one"]
    wait_for(lambda: len(missed) == 3, "events for the missed runs")


def test_listener_can_remove_job_during_submission(fleet: APSchedulerGroup) -> None:
    scheduler = fleet.start_scheduler()
    scheduler.add_executor(DebugExecutor(), "inline")
    scheduler.add_listener(lambda e: scheduler.remove_job(e.job_id), events.EVENT_JOB_EXECUTED)
    scheduler.add_job(record_call, "interval", hours=1, next_run_time=utc_now(), executor="inline")
    fleet.wait_until_empty()
    assert CALLS == [None]


def test_shutdown_during_last_run_still_removes_job(fleet: APSchedulerGroup) -> None:
    """The finished job must still be removed, even though APScheduler raises an error if a
    scheduler tries to remove a job while it is stopping."""

    def mark_stopped() -> None:
        scheduler.state = STATE_STOPPED
        scheduler.wakeup()

    scheduler, removed = fleet.start_scheduler(paused=True), []
    scheduler.add_listener(removed.append, events.EVENT_JOB_REMOVED)
    scheduler.add_executor(DebugExecutor(), "inline")
    scheduler.add_job(record_call, id="a", executor="inline")
    scheduler.add_listener(lambda _: mark_stopped(), events.EVENT_JOB_EXECUTED)
    scheduler.resume()
    scheduler._thread.join(HANG_SECONDS)
    scheduler.state = STATE_RUNNING
    fleet.schedulers.pop().shutdown()
    assert [event.job_id for event in removed] == ["a"]


# --- changes ------------------------------------------------------------------------------------


def test_restart_keeps_schedule(fleet: APSchedulerGroup) -> None:
    def restart_and_add_job(text: str, hours: int = 1) -> Any:
        scheduler = fleet.start_scheduler(paused=True)
        scheduler.add_job(
            record_call, "interval", [text], hours=hours, id="a", replace_existing=True
        )
        return scheduler.get_job("a")

    first, second = restart_and_add_job("old"), restart_and_add_job("new")
    assert (second.next_run_time, second.args) == (first.next_run_time, ["new"])
    assert restart_and_add_job("new", 2).next_run_time > first.next_run_time + HOUR
    first.pause()
    assert restart_and_add_job("new", 2).next_run_time is None
    with pytest.raises(ConflictingIdError):
        fleet.schedulers[0].add_job(record_call, id="a")
    first.remove()
    with pytest.raises(JobLookupError):
        first.remove()


def test_restart_applies_new_start_date(fleet: APSchedulerGroup) -> None:
    scheduler = fleet.start_scheduler(paused=True)
    for year in (2998, 2999):
        start = f"{year}-01-01"
        scheduler.add_job(
            record_call, "interval", days=1, start_date=start, id="a", replace_existing=True
        )
        assert scheduler.get_job("a").next_run_time.year == year


def test_store_accepts_client_instead_of_url(fleet: APSchedulerGroup) -> None:
    with Client(fleet.endpoint) as db, db.lock(f"{fleet.prefix}-lock") as lock:
        store = KvorumJobStore(db.namespace(fleet.prefix), allow=[__name__])
        scheduler = BackgroundScheduler(jobstores={"default": store})
        scheduler.start()
        fleet.start_scheduler(paused=True).add_job(record_call)
        wait_for(lambda: bool(CALLS), "a run")
        scheduler.shutdown()
        assert db.get(lock.key)


def test_job_update_preserves_concurrent_update(fleet: APSchedulerGroup) -> None:
    scheduler, other = (
        fleet.start_scheduler(paused=True, zone="Asia/Tokyo"),
        fleet.start_scheduler(paused=True),
    )
    other.add_job(record_call, "interval", hours=1, id="a")
    job = scheduler.get_job("a")
    other.modify_job("a", args=["new"], next_run_time=None)
    job._modify(name="renamed")
    scheduler._lookup_jobstore("default").update_job(job)
    job = other.get_job("a")
    assert (job.name, job.args, job.next_run_time) == ("renamed", ["new"], None)


def test_job_update_does_not_repeat_claimed_run(fleet: APSchedulerGroup) -> None:
    scheduler, due = fleet.start_scheduler(), utc_now()
    scheduler.add_job(record_call, "interval", hours=1, id="a", next_run_time=due)
    wait_for(lambda: bool(CALLS), "a run")
    scheduler.pause()
    scheduler.add_job(
        record_call, "interval", hours=2, id="a", next_run_time=due, replace_existing=True
    )
    assert scheduler.get_job("a").next_run_time == due + 2 * HOUR


# --- serialization ------------------------------------------------------------------------------

BERLIN = {"timezone": "Europe/Berlin"}
TRIGGERS = [
    DateTrigger("2999-01-01 12:00:00.5", **BERLIN),
    IntervalTrigger(days=1, seconds=0.25, start_date="2030-01-01", end_date="2031-01-01", **BERLIN),
    IntervalTrigger(hours=1, timezone=timezone(timedelta(hours=-3.5))),
    CronTrigger(hour=2, minute=30, **BERLIN),
    CronTrigger(month="jan-oct", day="last,2nd fri,1-9/3", timezone="UTC"),
    CronTrigger.from_crontab("*/5 1 * * mon-fri", **BERLIN),
    CalendarIntervalTrigger(months=1, days=2, hour=3, second=4, start_date="2030-01-31", **BERLIN),
    OrTrigger([AndTrigger([CronTrigger(day=1), CronTrigger(month="*")]), CronTrigger(day=9)]),
]


def test_triggers_survive_serialization(fleet: APSchedulerGroup) -> None:
    def list_fire_times(trigger: Any) -> list[float]:
        timestamps, last = [], None
        start = datetime(2030, 10, 25, tzinfo=UTC)  # just before daylight saving time ends
        while len(timestamps) < 9 and (last := trigger.get_next_fire_time(last, last or start)):
            timestamps.append(last.timestamp())
        return timestamps

    scheduler, other = (
        fleet.start_scheduler(paused=True),
        fleet.start_scheduler(paused=True, zone="America/Lima"),
    )
    for trigger in TRIGGERS:
        job = scheduler.add_job(record_call, trigger, kwargs={"value": {"a": [1, None]}})
        loaded = other.get_job(job.id)
        assert list_fire_times(loaded.trigger) == list_fire_times(trigger)
        assert (loaded.next_run_time, loaded.kwargs) == (job.next_run_time, job.kwargs)
    for trigger in (CronTrigger(day=1, jitter=7), OrTrigger(TRIGGERS[:2], jitter=7)):
        assert other.get_job(scheduler.add_job(record_call, trigger).id).trigger.jitter == 7


def test_unstorable_jobs_are_rejected(fleet: APSchedulerGroup) -> None:
    class CustomTrigger(DateTrigger):
        pass

    scheduler = fleet.start_scheduler()
    for value in (utc_now(), b"", {1: 2}, (1, 2), float("nan"), object()):
        with pytest.raises(TypeError, match="the arguments of job 'a' are not JSON"):
            scheduler.add_job(record_call, args=[value], id="a")
    with pytest.raises(TypeError, match="APScheduler's own triggers"):
        scheduler.add_job(record_call, CustomTrigger())
    with pytest.raises(ValueError, match="getpid is not allowed"):
        scheduler.add_job(os.getpid)
    with pytest.raises(TypeError, match="must be lists"):
        KvorumJobStore(allow="tasks")
    assert not fleet.db.count()


def test_malicious_stored_jobs_are_skipped(
    fleet: APSchedulerGroup, caplog: pytest.LogCaptureFixture
) -> None:
    fleet.start_scheduler(paused=True).add_job(record_call, args=["true"], id="good")
    good = fleet.db.get("jobs/good", default="").json()
    paths = (
        "os.system",
        "system",
        "wait_for",
        "APSchedulerGroup",
        "CALLS.append",
        "record_call.__call__",
        "",
    )
    refs = ["os:system", "this:s", __name__, *(f"{__name__}:{path}" for path in paths)]
    changes = [
        *({"func": ref} for ref in refs),
        {"trigger": {"type": "os:system"}},
        {"trigger": {"type": "cron", "timezone": "../../etc/passwd"}},
        {"trigger": {"type": "interval", "days": 9e8, "start_date": "2020-01-01"}},
        {"trigger": {"type": "and", "triggers": [{"type": "interval", "days": n} for n in (1, 2)]}},
        {"next_run_time": 5},
        {"max_instances": "1"},
        {"executor": "elsewhere"},
    ]
    values = [
        b"\x80\x04.",
        b"[]",
        b"[" * 100_000,
        *(json.dumps(good | change) for change in changes),
    ]
    fleet.db.put_many((f"jobs/{n}", value) for n, value in enumerate(values))
    fleet.db.put("runs/a/1", json.dumps(good | {"times": []}))
    scheduler = fleet.start_scheduler()
    wait_for(lambda: caplog.text.count("skipping") > len(values) and bool(CALLS), "reports")
    scheduler.add_job(record_call, args=["repaired"], id="0", replace_existing=True)
    wait_for(lambda: fleet.db.count() == len(values), "the repaired job's run")
    assert CALLS == ["true", "repaired"]
    assert caplog.text.count("is not allowed") == len(refs)
    assert "this" not in sys.modules


def test_single_functions_can_be_allowed(fleet: APSchedulerGroup) -> None:
    scheduler = fleet.start_scheduler(allow=[f"{__name__}:record_call"])
    scheduler.add_job(record_call)
    with pytest.raises(ValueError, match="record_and_block is not allowed"):
        scheduler.add_job(record_and_block)
    wait_for(lambda: bool(CALLS), "a run")


# --- failures -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_isolated_scheduler_at_least_once_runs_are_taken_over(
    fleet: APSchedulerGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Disable endpoint discovery, which would let the client bypass the proxy.
    monkeypatch.setattr(SharedConnectionState, "_discover_endpoints", lambda *_: ())
    with FlakyProxy(int(fleet.endpoint.rpartition(":")[2]), 0) as proxy:
        isolated = fleet.start_scheduler(
            endpoint=f"127.0.0.1:{proxy.port}", timeout=1, ttl=2, at_least_once=["r*"]
        )
        for name in ("repeated", "single", "removed"):
            isolated.add_job(record_and_block, args=[name], id=name, misfire_grace_time=1)
        wait_for(lambda: len(CALLS) == 3, "runs")
        fleet.start_scheduler().remove_job("removed")
        proxy.is_down = True
        wait_for(lambda: len(CALLS) > 3, "a repeated run")
        UNBLOCK_JOBS.set()
        fleet.wait_until_empty()
        assert CALLS[3:] == ["repeated"]
        proxy.clear_faults()
        fleet.schedulers[1].pause()
        fleet.schedulers[1].add_job(record_call, args=["back"])
        wait_for(lambda: "back" in CALLS, "a run with a new lease")
        fleet.schedulers.remove(isolated)
        isolated.shutdown()


def test_jobs_leave_space_for_locks(
    fleet: APSchedulerGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    scheduler = fleet.start_scheduler(paused=True)
    scheduler.add_job(record_call, "interval", hours=1, id="a")
    monkeypatch.setattr("kvorum.integrations.apscheduler.changes.has_room", lambda *_: False)
    with pytest.raises(QuotaExceeded):
        scheduler.add_job(record_call, id="b")
    with pytest.raises(QuotaExceeded):
        scheduler.modify_job("a", args=["x" * 1000])
    scheduler.add_job(record_call, "interval", hours=2, id="a", replace_existing=True)
    scheduler.pause_job("a").remove()
    assert not fleet.db.count()


def test_run_lost_by_executor_is_repeated(fleet: APSchedulerGroup) -> None:
    class FailOnceExecutor(ThreadPoolExecutor):
        def _do_submit_job(self, *_: object) -> None:
            self.__class__ = ThreadPoolExecutor
            raise RuntimeError("can't start new thread")

    scheduler = fleet.start_scheduler(at_least_once=["*"])
    scheduler.add_executor(FailOnceExecutor(), "failing")
    scheduler.add_job(record_call, executor="failing")
    fleet.wait_until_empty()
    assert CALLS == [None]


@pytest.mark.parametrize(
    ("at_least_once", "is_own_error", "calls"),
    [([], False, 2), (["*"], False, 4), (["*"], True, 2)],
)
@pytest.mark.slow
def test_canceled_run_does_not_count_as_finished(
    fleet: APSchedulerGroup, at_least_once: list[str], is_own_error: bool, calls: int
) -> None:
    """The scheduler claims two overdue runs at once. The first is canceled, and the second
    succeeds."""

    async def main() -> None:
        scheduler = AsyncIOScheduler(
            jobstores={"default": fleet.create_job_store(at_least_once=at_least_once)}
        )
        scheduler.start()
        late = {"hours": 1, "next_run_time": utc_now() - 1.5 * HOUR, "end_date": utc_now()}
        scheduler.add_job(
            cancel_first_run,
            "interval",
            [is_own_error],
            misfire_grace_time=None,
            coalesce=False,
            **late,
        )
        await asyncio.to_thread(fleet.wait_until_empty)
        scheduler.shutdown()
        await asyncio.sleep(0)

    asyncio.run(main())
    assert len(CALLS) == calls


def test_scheduler_with_hung_workers_claims_no_jobs(fleet: APSchedulerGroup) -> None:
    stuck = fleet.start_scheduler(paused=True)
    stuck.remove_executor("default")
    stuck.add_executor(ThreadPoolExecutor(1))
    stuck.add_job(record_and_block, args=["hangs"])
    stuck.add_job(record_call, args=["waits"], id="waits")
    stuck.resume()
    wait_for(lambda: bool(CALLS), "a run")
    assert stuck.get_job("waits")
    fleet.start_scheduler()
    wait_for(lambda: CALLS == ["hangs", "waits"], "a run on the other scheduler")


@pytest.mark.slow
def test_run_that_ends_during_outage_is_not_repeated(
    fleet_factory: Callable[[str], APSchedulerGroup],
    kvorum_factory: Factory,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A run that finishes while the server is down is recorded once the server is back, and is not
    repeated."""
    with kvorum_factory.member() as member:
        fleet = fleet_factory(member.endpoint)
        scheduler = fleet.start_scheduler(timeout=1, at_least_once=["*"])
        scheduler.add_job(record_and_block, args=["before"])
        wait_for(lambda: bool(CALLS), "a run")
        scheduler.add_job(
            record_call, args=["during"], next_run_time=utc_now() + timedelta(seconds=0.5)
        )
        member.kill()
        UNBLOCK_JOBS.set()
        wait_for(lambda: "cannot claim jobs" in caplog.text, "a warning")
        member.restart()
        fleet.wait_until_empty()
        assert CALLS == ["before", "during"]
        fleet.schedulers.pop().shutdown()
