"""Differential tests against Celery's built-in scheduler and APScheduler's memory store.

For each schedule, Kvorum must either produce the same runs as these reference implementations or
reject the schedule when it is added. Schedules run for days on a simulated clock, with real
executors, serializers and task classes.
"""

from __future__ import annotations

import asyncio
import enum
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from functools import partial, wraps
from importlib.resources import files
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4
from zoneinfo import ZoneInfo

import dateutil.tz
import pytest
import pytz
from apscheduler import events
from apscheduler.executors.base import BaseExecutor
from apscheduler.executors.debug import DebugExecutor
from apscheduler.executors.pool import ProcessPoolExecutor, ThreadPoolExecutor
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.base import BaseScheduler
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.combining import AndTrigger, OrTrigger
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger
from celery import Celery, Task, beat
from celery.schedules import BaseSchedule, crontab, schedstate, schedule, solar
from celery.utils import time as celery_time

from harness.member_process import MemberProcess
from harness.polling import wait_for
from kvorum.integrations import celery as kvorum_celery
from kvorum.integrations.apscheduler import KvorumJobStore
from kvorum.integrations.celery.beat import calendars

DAY_SECONDS = 86_400


def noop() -> None: ...


def load_unnamed_zone(zone: str) -> ZoneInfo:
    """Load a time zone from a file, so that it has no name.

    tzlocal does this when /etc/localtime is not a symlink, which is the case in many containers.
    """
    with (files("pytz") / "zoneinfo" / zone).open("rb") as file:
        return ZoneInfo.from_file(file, key="local")


ZONES = {
    "UTC": "UTC",
    "name": "Europe/Berlin",
    "ZoneInfo": ZoneInfo("Asia/Tokyo"),
    "pytz": pytz.timezone("America/Lima"),
    "dateutil": dateutil.tz.gettz("Europe/Berlin"),
    "offset": timezone(timedelta(hours=-3.5)),
    "unnamed UTC": load_unnamed_zone("UTC"),
    "unnamed Berlin": load_unnamed_zone("Europe/Berlin"),
}


@pytest.fixture
def url(shared_server_kvorum: MemberProcess) -> str:
    return f"etcd://{shared_server_kvorum.endpoint}/{uuid4()}/?timeout=30"


# --- Celery -------------------------------------------------------------------------------------

START_TIMESTAMP = datetime(2030, 5, 30, 7, 7, tzinfo=UTC).timestamp()
TICK_SECONDS = 300
"""The step size of the simulated clock. All intervals in these tests are multiples of it, because
Celery's schedule would otherwise drift by up to one step per run."""


class WeekdayCrontab(crontab):
    def is_due(self, last_run_at: datetime) -> Any:
        return schedstate(False, 60) if self.now().weekday() > 4 else super().is_due(last_run_at)


class DoubleIntervalSchedule(schedule):
    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        return super().remaining_estimate(last_run_at) + self.run_every


class DailySchedule(BaseSchedule):
    def is_due(self, last_run_at: datetime) -> Any:
        return schedstate(self.now().date() != last_run_at.date(), 60)


SCHEDULES: dict[str, Callable[[Celery], Any]] = {
    "seconds": lambda _: 7200,
    "timedelta": lambda _: timedelta(hours=5),
    "relative": lambda _: schedule(timedelta(hours=7), relative=True),
    "crontab": lambda _: crontab("0,30", "9,23"),
    "crontab with days": lambda _: crontab(0, 1, "fri,sun", "1-15,31"),
    "solar": lambda _: solar("sunrise", 52.5, 13.4),
    "is_due": lambda _: WeekdayCrontab(0, 9),
    "remaining_estimate": lambda _: DoubleIntervalSchedule(3600),
    "BaseSchedule": lambda _: DailySchedule(),
    "nowfun with a zone": lambda app: crontab(
        0, 9, nowfun=lambda: app.now().astimezone(ZoneInfo("Asia/Kolkata"))
    ),
    "nowfun with a shift": lambda app: crontab(0, 9, nowfun=lambda: app.now() - timedelta(hours=2)),
}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    state = SimpleNamespace(now=START_TIMESTAMP)
    fake = SimpleNamespace(time=lambda: state.now, time_ns=lambda: round(state.now * 1e9))
    monkeypatch.setattr(calendars, "time", fake)
    monkeypatch.setattr(Celery, "now", lambda app: datetime.fromtimestamp(state.now, app.timezone))
    return state


@pytest.fixture
def local_zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set a local time zone that has daylight saving rules but no IANA name."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        patch.setitem(vars(celery_time.timezone), "local", celery_time.LocalTimezone())
        yield
    time.tzset()


@pytest.mark.slow
@pytest.mark.usefixtures("local_zone")
@pytest.mark.parametrize("zone", [*ZONES, "local"])
def test_due_times_match_builtin_celery_scheduler(clock: SimpleNamespace, zone: str) -> None:
    for name, make_schedule in SCHEDULES.items():
        clock.now = START_TIMESTAMP
        app = Celery(set_as_current=False, broker="memory://")
        app.conf.update({"enable_utc": False} if zone == "local" else {"timezone": ZONES[zone]})
        app.conf.result_expires = None
        app.conf.beat_schedule = {name: {"task": "task", "schedule": make_schedule(app)}}
        expected: list[float] = []
        builtin = beat.Scheduler(app)
        builtin.apply_entry = lambda *_, to=expected, **__: to.append(clock.now)
        plan = calendars.Calendar(
            beat.ScheduleEntry(name, "task", schedule=make_schedule(app), app=app)
        )
        plan.last_run_at = round(START_TIMESTAMP * 1000)
        actual = []
        for tick in range(1, 4 * DAY_SECONDS // TICK_SECONDS):
            clock.now = START_TIMESTAMP + tick * TICK_SECONDS
            builtin.tick()
            now = calendars.now_ms()
            if (
                plan.poll_schedule()
                if plan.is_polled
                else plan.next_due_after(plan.last_run_at) <= now
            ):
                actual.append(clock.now)
                plan.last_run_at = min(plan.select_due_time(now), now)
        assert expected, name
        assert actual == expected, name


class ShadowNameTask(Task):
    def apply_async(self, *args: Any, **options: Any) -> Any:
        return super().apply_async(*args, **options | {"shadow": "routed"})


ENTRIES: dict[str, tuple[dict[str, Any], bool]] = {
    "options": ({"options": {"priority": 3, "headers": {"tenant": 7}, "time_limit": 9}}, True),
    "task class": ({"task": "routed"}, True),
    "tuple as JSON": ({"args": [(1, 2)], "kwargs": {"a": None}}, True),
    "pickle": ({"args": [[1, 2]], "options": {"serializer": "pickle"}}, True),
    "yaml": ({"args": ["a"], "options": {"serializer": "yaml", "compression": "gzip"}}, True),
    "tuple as pickle": ({"args": [(1, 2)], "options": {"serializer": "pickle"}}, False),
    "datetime": ({"args": [datetime(2030, 1, 1, tzinfo=UTC)]}, False),
    "lazy argument": ({"args": [beat.BeatLazyFunc(max, 1, 2)]}, False),
    "last_run_at": (
        {"schedule": DAY_SECONDS, "last_run_at": datetime(2020, 1, 1, tzinfo=UTC)},
        True,
    ),
    "custom schedule": ({"schedule": DoubleIntervalSchedule(0.02)}, False),
}
"""Schedule entries, each with a flag that says whether the `Entries` class can store it. All of
them work in ``beat_schedule``."""


@pytest.mark.slow
@pytest.mark.parametrize("name", ENTRIES)
def test_messages_match_builtin_celery_scheduler(url: str, name: str) -> None:
    changes, is_storable = ENTRIES[name]
    entry = {"task": "task", "schedule": 0.05} | changes

    def get_first_message(scheduler_class: Any, *, stored: bool = False) -> object:
        app, queue = Celery(set_as_current=False, broker="memory://"), str(uuid4())
        app.conf.update(task_default_queue=queue, kvorum_url=url.replace("/?", f"/{queue}/?"))
        app.conf.beat_schedule = {} if stored else {"a": entry}
        app.task(name="routed", base=ShadowNameTask, shared=False, typing=False)(noop)
        if stored:
            with closing(kvorum_celery.Entries(app)) as entries:
                entries["a"] = entry
        with (
            closing(scheduler_class(app)) as scheduler,
            app.connection_for_read() as broker,
            broker.SimpleQueue(queue, no_ack=True, accept=["json", "pickle", "yaml"]) as messages,
        ):
            wait_for(lambda: (scheduler.tick(), messages.qsize())[1] > 0, "a message")
            message = messages.get_nowait()
        headers = message.headers | dict.fromkeys(("id", "root_id", "due", "argsrepr"))
        args, kwargs, _ = message.decode()
        return headers, list(args), kwargs, message.content_type, message.properties["priority"]

    expected = get_first_message(beat.Scheduler)
    assert get_first_message(kvorum_celery.Scheduler) == expected
    if is_storable:
        assert get_first_message(kvorum_celery.Scheduler, stored=True) == expected
    else:
        with pytest.raises((TypeError, ValueError), match="be stored"):
            get_first_message(kvorum_celery.Scheduler, stored=True)


# --- APScheduler --------------------------------------------------------------------------------

# Just before daylight saving time ends in Europe.
SIMULATION_START = datetime(2030, 10, 25, tzinfo=UTC)
SIMULATION_END = SIMULATION_START + timedelta(days=5)


class CustomIntervalTrigger(IntervalTrigger):
    pass


def build_triggers(zone: Any) -> dict[str, Any]:
    start = {"start_date": "2030-10-25", "timezone": zone}
    return {
        "date": DateTrigger("2030-10-27 02:30:00", timezone=zone),
        "interval": IntervalTrigger(hours=17, **start),
        "cron": CronTrigger(hour=2, minute=30, **start),
        "calendar": CalendarIntervalTrigger(days=2, hour=3, **start),
        "or": OrTrigger([CronTrigger(hour=1, **start), CronTrigger(day=27, hour=9, **start)]),
        # The combined triggers must always fire at the same times. Otherwise APScheduler itself
        # hangs after the first run.
        "and": AndTrigger([CronTrigger(hour=4, **start), CronTrigger(day="*", hour=4, **start)]),
        "custom": CustomIntervalTrigger(days=1, **start),
    }


class ManualScheduler(BaseScheduler):
    def wakeup(self) -> None: ...

    def shutdown(self, wait: bool = True) -> None:
        super().shutdown(wait)


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.slow
def test_triggers_match_apscheduler_memory_store(
    url: str, zone: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FakeDatetime(datetime):
        current = SIMULATION_START

        @classmethod
        def now(cls, tz: Any = None) -> Any:
            return cls.current.astimezone(tz)

    def collect_run_times(
        store: Any, settle: Callable[[], object]
    ) -> dict[str, list[float] | None]:
        """Map each job to the times at which it ran, or to None if the store rejected the job."""
        run_times: dict[str, Any] = {}
        FakeDatetime.current = SIMULATION_START
        scheduler = ManualScheduler(
            jobstores={"default": store}, executors={"default": DebugExecutor()}
        )
        scheduler.add_listener(
            lambda event: run_times[event.job_id].append(event.scheduled_run_time.timestamp()),
            events.EVENT_JOB_EXECUTED,
        )
        scheduler.start()
        for name, trigger in build_triggers(ZONES[zone]).items():
            try:
                scheduler.add_job(noop, trigger, id=name, coalesce=False, misfire_grace_time=None)
                run_times[name] = []
            except TypeError:
                run_times[name] = None
        while FakeDatetime.current < SIMULATION_END:
            FakeDatetime.current += timedelta(hours=12)
            # On a slow machine, the scheduler may claim only one job per iteration.
            for _ in range(len(run_times) + 1):
                settle()
                scheduler._process_jobs()
        scheduler.shutdown()
        return run_times

    monkeypatch.setattr("apscheduler.schedulers.base.datetime", FakeDatetime)
    expected = collect_run_times(MemoryJobStore(), noop)
    assert all(expected.values())
    store = KvorumJobStore(url, allow=[__name__])
    # dateutil's zones only know the file that they were read from.
    is_unnamed = zone == "unnamed Berlin" or isinstance(ZONES[zone], dateutil.tz.tzfile)
    needs_name = ("cron", "calendar", "or", "and") if is_unnamed else ()
    rejected = dict.fromkeys(("custom", *needs_name))
    assert (
        collect_run_times(store, lambda: store._claims._mirror.wait(timeout=30))
        == expected | rejected
    )


def append_to_file(path: str, value: object = None) -> None:
    with open(path, "a") as file:
        file.write(f"{value!r}\n")


async def append_to_file_async(path: str) -> None:
    append_to_file(path)


class FireAndForgetExecutor(BaseExecutor):
    """Reports no events, like an executor that hands jobs to another system."""

    def _do_submit_job(self, job: Any, _: object) -> None:
        job.func(*job.args)
        asyncio.get_running_loop().call_soon(self._run_job_success, job.id, [])


class SampleColorEnum(enum.StrEnum):
    RED = "red"


JOBS: dict[str, tuple[Any, Any, list[object], bool]] = {
    "asyncio": (None, append_to_file_async, [], True),
    "threads": (ThreadPoolExecutor, append_to_file, [{"a": [1, None]}], True),
    "processes": (partial(ProcessPoolExecutor, 1), "builtins:open", ["x"], True),
    "inline": (DebugExecutor, append_to_file, [], True),
    "custom executor": (FireAndForgetExecutor, append_to_file, [], True),
    "tuple": (None, append_to_file, [(1, 2)], False),
    "enum": (None, append_to_file, [SampleColorEnum.RED], False),
    "subclass of dict": (None, append_to_file, [OrderedDict(a=1)], False),
    "partial": (None, partial(append_to_file, value=1), [], False),
    "wrapper": (
        None,
        wraps(append_to_file)(lambda path: append_to_file(path, "wrapped")),
        [],
        False,
    ),
}
"""Each case lists an executor, a job function, the function's extra arguments, and whether the job
can be stored."""


@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_executors_and_arguments_match_apscheduler_memory_store(
    url: str, name: str, tmp_path: Path
) -> None:
    executor, function, args, is_storable = JOBS[name]

    async def run_job_and_read_output(store: Any, is_idle: Callable[[], bool]) -> str:
        path = tmp_path / str(uuid4())
        executors = {"default": executor()} if executor else {}
        scheduler = AsyncIOScheduler(jobstores={"default": store}, executors=executors)
        scheduler.start()
        try:
            scheduler.add_job(function, args=[os.fspath(path), *args], misfire_grace_time=None)
            await asyncio.to_thread(wait_for, lambda: path.exists() and is_idle(), "the run")
        finally:
            scheduler.shutdown()
            await asyncio.sleep(0)
        return path.read_text()

    expected = asyncio.run(run_job_and_read_output(MemoryJobStore(), lambda: True))
    store = KvorumJobStore(url, allow=[__name__, "builtins:open"], at_least_once=["*"])
    if is_storable:
        assert (
            asyncio.run(run_job_and_read_output(store, lambda: not store._db.count())) == expected
        )
    else:
        with pytest.raises((TypeError, ValueError), match=r"not JSON|would call|be serialized"):
            asyncio.run(run_job_and_read_output(store, lambda: True))
