"""Real schedulers share a job store. test_apscheduler_chaos.py kills them in the long run."""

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
from os import system  # noqa: F401 - a job must not reach it through this module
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

from kvorum import Client, OutcomeUnknown
from kvorum.client.session import Session
from kvorum.integrations.apscheduler import KvorumJobStore
from kvorum.testing import Factory
from tests.harness.member import Member
from tests.harness.project import ROOT
from tests.harness.rough_way import RoughWay
from tests.harness.wait import wait_for

CALLS: list[object] = []
GATE = threading.Event()
HOUR = timedelta(hours=1)


def note(what: object = None) -> None:
    CALLS.append(what)


def hold(what: object = None) -> None:
    CALLS.append(what)
    GATE.wait(60)


async def note_later() -> None:
    CALLS.append(threading.current_thread())


async def cancel_the_first_time(is_own_error: bool) -> None:
    CALLS.append(None)
    if is_own_error:
        raise asyncio.CancelledError
    if len(CALLS) == 1:
        asyncio.current_task().cancel()
        await asyncio.sleep(60)


class Fleet:
    """Schedulers that share a prefix."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint, self.prefix = endpoint, f"{uuid4()}/"
        self.db = Client(endpoint, timeout=30).namespace(f"{self.prefix}apscheduler/")
        self.started: list[Any] = []
        self.runs: list[tuple[str, datetime]] = []

    def store(self, endpoint: str = "", timeout: float = 30, **options: Any) -> KvorumJobStore:
        url = f"etcd://{endpoint or self.endpoint}/{self.prefix}?timeout={timeout}"
        return KvorumJobStore(url, **{"allow": [__name__]} | options)

    def start(self, *, paused: bool = False, zone: str = "UTC", **options: Any) -> Any:
        scheduler = BackgroundScheduler(
            jobstores={"default": self.store(**options)},
            job_defaults={"misfire_grace_time": None, "coalesce": False},
            timezone=zone,
        )
        scheduler.add_listener(self._ran, events.EVENT_JOB_EXECUTED)
        scheduler.start(paused)
        self.started.append(scheduler)
        return scheduler

    def _ran(self, event: Any) -> None:
        self.runs.append((event.job_id, event.scheduled_run_time))

    def wait_until_empty(self) -> None:
        wait_for(lambda: not self.db.count(), "end of all jobs and runs")


@pytest.fixture
def fleets() -> Iterator[Callable[[str], Fleet]]:
    made: list[Fleet] = []
    CALLS.clear()
    GATE.clear()
    yield lambda endpoint: made.append(Fleet(endpoint)) or made[-1]
    GATE.set()
    for fleet in made:
        for scheduler in fleet.started:
            assert scheduler._thread.is_alive()
            scheduler.shutdown()
        fleet.db.close()


@pytest.fixture
def fleet(fleets: Callable[[str], Fleet], store: Member) -> Fleet:
    return fleets(store.endpoint)


def now() -> datetime:
    return datetime.now(UTC)


# --- running ------------------------------------------------------------------------------------


@pytest.mark.parametrize("repeated", [[], ["*"]])
def test_each_run_happens_once(fleet: Fleet, repeated: list[str]) -> None:
    """The jobs come from a paused scheduler, so only the watch can wake the others."""
    for _ in range(3):
        fleet.start(at_least_once=repeated)
    adder, first = fleet.start(paused=True), now()
    times = [first + timedelta(seconds=n / 20) for n in range(10)]
    for name in ("a", "a/b", "ä %2F"):
        end = times[-1] + timedelta(seconds=0.02)
        trigger = IntervalTrigger(seconds=0.05, start_date=first, end_date=end)
        adder.add_job(note, trigger, id=name, next_run_time=first)
    adder.add_job(note, "interval", seconds=0.05, jitter=0.05, end_date=end, next_run_time=first)
    fleet.wait_until_empty()
    wait_for(lambda: len(fleet.runs) == len(CALLS), "events")
    assert len(set(fleet.runs)) == len(fleet.runs)
    for name in ("a", "a/b", "ä %2F"):
        assert sum(job == name for job, _ in fleet.runs) == len(times)


def test_asyncio_and_the_entry_point(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    group = "apscheduler.jobstores"
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
    point = EntryPoint("kvorum", declared[group]["kvorum"], group)
    monkeypatch.setitem(AsyncIOScheduler._jobstore_plugins, "kvorum", point)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", f"etcd://{fleet.endpoint}/{fleet.prefix}")

    async def main() -> None:
        options = {"type": "kvorum", "allow": [__name__], "at_least_once": ["*"]}
        scheduler = AsyncIOScheduler(jobstores={"default": options})
        scheduler.start()
        fleet.start(paused=True).add_job(note_later)
        await asyncio.to_thread(fleet.wait_until_empty)
        scheduler.shutdown()
        await asyncio.sleep(0)

    asyncio.run(main())
    assert [threading.current_thread()] == CALLS


def test_max_instances_counts_all_schedulers(fleet: Fleet) -> None:
    schedulers = [fleet.start() for _ in range(3)]
    schedulers[0].add_job(hold, "interval", seconds=0.01, max_instances=2, coalesce=True)
    wait_for(lambda: len(CALLS) >= 2, "two runs")
    schedulers[0].add_job(note, args=["later"], next_run_time=now() + timedelta(seconds=0.2))
    wait_for(lambda: "later" in CALLS, "another job")
    assert CALLS == [None, None, "later"]
    GATE.set()
    wait_for(lambda: len(CALLS) > 3, "more runs")


def test_late_runs(fleet: Fleet) -> None:
    scheduler, missed = fleet.start(at_least_once=["*"]), []
    scheduler.add_listener(missed.append, events.EVENT_JOB_MISSED)
    late = {"hours": 1, "next_run_time": now() - 2.5 * HOUR, "end_date": now()}
    scheduler.add_job(note, "interval", ["each"], **late)
    scheduler.add_job(note, "interval", ["one"], coalesce=True, **late)
    scheduler.add_job(note, "interval", ["none"], misfire_grace_time=1, **late)
    scheduler.add_job(note, "interval", ["ages"], coalesce=True, **late | {"hours": 1e-9})
    fleet.wait_until_empty()
    assert sorted(CALLS) == ["ages", "each", "each", "each", "one"]
    wait_for(lambda: len(missed) == 3, "events for the missed runs")


def test_a_listener_removes_a_job_while_it_is_submitted(fleet: Fleet) -> None:
    scheduler = fleet.start()
    scheduler.add_executor(DebugExecutor(), "inline")
    scheduler.add_listener(lambda e: scheduler.remove_job(e.job_id), events.EVENT_JOB_EXECUTED)
    scheduler.add_job(note, "interval", hours=1, next_run_time=now(), executor="inline")
    fleet.wait_until_empty()
    assert CALLS == [None]


def test_a_shutdown_during_the_last_run(fleet: Fleet) -> None:
    """Once it is stopping, a scheduler raises an error if it tries to remove a finished job."""

    def stop() -> None:
        scheduler.state = STATE_STOPPED
        scheduler.wakeup()

    scheduler, removed = fleet.start(paused=True), []
    scheduler.add_listener(removed.append, events.EVENT_JOB_REMOVED)
    scheduler.add_executor(DebugExecutor(), "inline")
    scheduler.add_job(note, id="a", executor="inline")
    scheduler.add_listener(lambda _: stop(), events.EVENT_JOB_EXECUTED)
    scheduler.resume()
    scheduler._thread.join(20)
    scheduler.state = STATE_RUNNING
    fleet.started.pop().shutdown()
    assert [event.job_id for event in removed] == ["a"]


# --- changes ------------------------------------------------------------------------------------


def test_a_restart_keeps_the_schedule(fleet: Fleet) -> None:
    def add(text: str, hours: int = 1) -> Any:
        scheduler = fleet.start(paused=True)
        scheduler.add_job(note, "interval", [text], hours=hours, id="a", replace_existing=True)
        return scheduler.get_job("a")

    first, second = add("old"), add("new")
    assert (second.next_run_time, second.args) == (first.next_run_time, ["new"])
    assert add("new", 2).next_run_time > first.next_run_time + HOUR
    first.pause()
    assert add("new", 2).next_run_time is None
    with pytest.raises(ConflictingIdError):
        fleet.started[0].add_job(note, id="a")
    first.remove()
    with pytest.raises(JobLookupError):
        first.remove()


def test_a_restart_applies_a_new_start_date(fleet: Fleet) -> None:
    scheduler = fleet.start(paused=True)
    for year in (2998, 2999):
        start = f"{year}-01-01"
        scheduler.add_job(note, "interval", days=1, start_date=start, id="a", replace_existing=True)
        assert scheduler.get_job("a").next_run_time.year == year


def test_a_client_instead_of_a_url(fleet: Fleet) -> None:
    with Client(fleet.endpoint) as db, db.lock(f"{fleet.prefix}-lock") as lock:
        store = KvorumJobStore(db.namespace(fleet.prefix), allow=[__name__])
        scheduler = BackgroundScheduler(jobstores={"default": store})
        scheduler.start()
        fleet.start(paused=True).add_job(note)
        wait_for(lambda: bool(CALLS), "a run")
        scheduler.shutdown()
        assert db.get(lock.key)


def test_a_change_undoes_no_other(fleet: Fleet) -> None:
    one, other = fleet.start(paused=True, zone="Asia/Tokyo"), fleet.start(paused=True)
    other.add_job(note, "interval", hours=1, id="a")
    job = one.get_job("a")
    other.modify_job("a", args=["new"], next_run_time=None)
    job._modify(name="renamed")
    one._lookup_jobstore("default").update_job(job)
    job = other.get_job("a")
    assert (job.name, job.args, job.next_run_time) == ("renamed", ["new"], None)


def test_a_change_undoes_no_claim(fleet: Fleet) -> None:
    scheduler, due = fleet.start(), now()
    scheduler.add_job(note, "interval", hours=1, id="a", next_run_time=due)
    wait_for(lambda: bool(CALLS), "a run")
    scheduler.pause()
    scheduler.add_job(note, "interval", hours=2, id="a", next_run_time=due, replace_existing=True)
    assert scheduler.get_job("a").next_run_time == due + 2 * HOUR


# --- what is stored -----------------------------------------------------------------------------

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


def test_triggers_survive(fleet: Fleet) -> None:
    def times(trigger: Any) -> list[float]:
        found, last = [], None
        start = datetime(2030, 10, 25, tzinfo=UTC)  # just before daylight saving time ends
        while len(found) < 9 and (last := trigger.get_next_fire_time(last, last or start)):
            found.append(last.timestamp())
        return found

    one, other = fleet.start(paused=True), fleet.start(paused=True, zone="America/Lima")
    for trigger in TRIGGERS:
        job = one.add_job(note, trigger, kwargs={"what": {"a": [1, None]}})
        read = other.get_job(job.id)
        assert times(read.trigger) == times(trigger)
        assert (read.next_run_time, read.kwargs) == (job.next_run_time, job.kwargs)
    for trigger in (CronTrigger(day=1, jitter=7), OrTrigger(TRIGGERS[:2], jitter=7)):
        assert other.get_job(one.add_job(note, trigger).id).trigger.jitter == 7


def test_what_cannot_be_stored(fleet: Fleet) -> None:
    class Own(DateTrigger):
        pass

    scheduler = fleet.start()
    for value in (now(), b"", {1: 2}, (1, 2), float("nan"), object()):
        with pytest.raises(TypeError, match="the arguments of job 'a' are not JSON"):
            scheduler.add_job(note, args=[value], id="a")
    with pytest.raises(TypeError, match="APScheduler's own triggers"):
        scheduler.add_job(note, Own())
    with pytest.raises(ValueError, match="getpid is not allowed"):
        scheduler.add_job(os.getpid)
    with pytest.raises(TypeError, match="must be lists"):
        KvorumJobStore(allow="tasks")
    assert not fleet.db.count()


def test_hostile_values(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    fleet.start(paused=True).add_job(note, args=["true"], id="good")
    good = fleet.db.get("jobs/good", default="").json()
    paths = ("os.system", "system", "wait_for", "Fleet", "CALLS.append", "note.__call__", "")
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
    values = [b"\x80\x04.", b"[]", b"[" * 100_000, *(json.dumps(good | one) for one in changes)]
    fleet.db.put_many((f"jobs/{n}", value) for n, value in enumerate(values))
    fleet.db.put("runs/a/1", json.dumps(good | {"times": []}))
    scheduler = fleet.start()
    wait_for(lambda: caplog.text.count("skipping") > len(values) and bool(CALLS), "reports")
    scheduler.add_job(note, args=["repaired"], id="0", replace_existing=True)
    wait_for(lambda: fleet.db.count() == len(values), "the repaired job's run")
    assert CALLS == ["true", "repaired"]
    assert caplog.text.count("is not allowed") == len(refs)
    assert "this" not in sys.modules


def test_single_functions_can_be_allowed(fleet: Fleet) -> None:
    scheduler = fleet.start(allow=[f"{__name__}:note"])
    scheduler.add_job(note)
    with pytest.raises(ValueError, match="hold is not allowed"):
        scheduler.add_job(hold)
    wait_for(lambda: bool(CALLS), "a run")


# --- failures -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_runs_of_an_isolated_scheduler(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Session, "_meet", lambda *_: ())  # or it would bypass the broken route
    with RoughWay(int(fleet.endpoint.rpartition(":")[2]), 0) as way:
        cut = fleet.start(endpoint=f"127.0.0.1:{way.port}", timeout=1, ttl=2, at_least_once=["r*"])
        for name in ("repeated", "single", "removed"):
            cut.add_job(hold, args=[name], id=name, misfire_grace_time=1)
        wait_for(lambda: len(CALLS) == 3, "runs")
        fleet.start().remove_job("removed")
        way.is_down = True
        wait_for(lambda: len(CALLS) > 3, "a repetition")
        GATE.set()
        fleet.wait_until_empty()
        assert CALLS[3:] == ["repeated"]
        way.smooth()
        fleet.started[1].pause()
        fleet.started[1].add_job(note, args=["back"])
        wait_for(lambda: "back" in CALLS, "a run with a new lease")
        fleet.started.remove(cut)
        cut.shutdown()


@pytest.mark.parametrize("arrives", [True, False])
def test_a_claim_without_a_response(fleet: Fleet, arrives: bool) -> None:
    scheduler = fleet.start(paused=True)
    scheduler.add_job(note)
    db = scheduler._lookup_jobstore("default")._db

    def unanswered(*steps: Any, **options: Any) -> None:
        del db.commit
        if arrives:
            db.commit(*steps, **options)
        raise OutcomeUnknown("no response")

    db.commit = unanswered
    scheduler.resume()
    fleet.wait_until_empty()
    assert CALLS == [None]


def test_a_run_that_the_executor_loses_is_repeated(fleet: Fleet) -> None:
    class Failing(ThreadPoolExecutor):
        def _do_submit_job(self, *_: object) -> None:
            self.__class__ = ThreadPoolExecutor
            raise RuntimeError("can't start new thread")

    scheduler = fleet.start(at_least_once=["*"])
    scheduler.add_executor(Failing(), "failing")
    scheduler.add_job(note, executor="failing")
    fleet.wait_until_empty()
    assert CALLS == [None]


@pytest.mark.parametrize(
    ("repeated", "is_own_error", "calls"), [([], False, 2), (["*"], False, 4), (["*"], True, 2)]
)
@pytest.mark.slow
def test_a_cancelled_run_has_not_finished(
    fleet: Fleet, repeated: list[str], is_own_error: bool, calls: int
) -> None:
    """Two runs are claimed together, and the second one succeeds."""

    async def main() -> None:
        scheduler = AsyncIOScheduler(jobstores={"default": fleet.store(at_least_once=repeated)})
        scheduler.start()
        late = {"hours": 1, "next_run_time": now() - 1.5 * HOUR, "end_date": now()}
        scheduler.add_job(
            cancel_the_first_time,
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


def test_a_scheduler_whose_workers_hang_claims_nothing(fleet: Fleet) -> None:
    stuck = fleet.start(paused=True)
    stuck.remove_executor("default")
    stuck.add_executor(ThreadPoolExecutor(1))
    stuck.add_job(hold, args=["hangs"])
    stuck.add_job(note, args=["waits"], id="waits")
    stuck.resume()
    wait_for(lambda: bool(CALLS), "a run")
    assert stuck.get_job("waits")
    fleet.start()
    wait_for(lambda: CALLS == ["hangs", "waits"], "a run on the other scheduler")


@pytest.mark.slow
def test_an_outage(
    fleets: Callable[[str], Fleet], kvorum_factory: Factory, caplog: pytest.LogCaptureFixture
) -> None:
    """The run ends while the server is down. It is recorded afterwards, and not repeated."""
    with kvorum_factory.member() as member:
        fleet = fleets(member.endpoint)
        scheduler = fleet.start(timeout=1, at_least_once=["*"])
        scheduler.add_job(hold, args=["before"])
        wait_for(lambda: bool(CALLS), "a run")
        scheduler.add_job(note, args=["during"], next_run_time=now() + timedelta(seconds=0.5))
        member.kill()
        GATE.set()
        wait_for(lambda: "cannot claim jobs" in caplog.text, "a warning")
        member.restart()
        fleet.wait_until_empty()
        assert CALLS == ["before", "during"]
        fleet.started.pop().shutdown()
