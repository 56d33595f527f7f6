"""Test how the Celery beat scheduler handles due times, schedule entries and outages.

The scheduler runs in the test's process and uses an in-memory broker.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from threading import Event
from time import time
from types import SimpleNamespace
from typing import Any
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest
from celery import VERSION, Celery, Task, beat
from celery.exceptions import Reject
from celery.schedules import BaseSchedule, crontab, schedstate, schedule, solar

from harness.free_ports import free_port
from harness.member_process import MemberProcess
from harness.polling import wait_for
from kvorum import AsyncClient, Client, OutcomeUnknown, Put
from kvorum.client.operations import transactions
from kvorum.integrations.celery import Entries, Once, Scheduler
from kvorum.integrations.celery.beat.calendars import Calendar

# --- due times ----------------------------------------------------------------------------------


def make_plan(rule: Any, zone: str = "UTC", **options: Any) -> Calendar:
    app = Celery(set_as_current=False)
    app.conf.timezone = zone
    return Calendar(beat.ScheduleEntry("a", "task", schedule=rule, options=options, app=app))


def parse_time_ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def format_next_due_times(plan: Calendar, start: str, count: int) -> str:
    timestamps = [parse_time_ms(start)]
    plan.last_run_at = timestamps[0]
    for _ in range(count):
        timestamps.append(plan.next_due_after(timestamps[-1]))
    return " ".join(
        f"{datetime.fromtimestamp(m / 1000, plan.zone):%d/%H:%M%z}" for m in timestamps[1:]
    )


SPRING, AUTUMN = "2026-03-29T01:15+01:00", "2026-10-25T01:45+02:00"


@pytest.mark.parametrize(
    ("rule", "start", "expected"),
    [
        (crontab(30, 2), SPRING, "29/03:30+0200 30/02:30+0200"),
        (crontab(30, 2), AUTUMN, "25/02:30+0200 26/02:30+0100"),
        (crontab("0,30", "2,3"), SPRING, "29/03:00+0200 29/03:30+0200 30/02:00+0200"),
        (crontab(30), SPRING, "29/01:30+0100 29/03:30+0200 29/04:30+0200"),
        (crontab(30), AUTUMN, "25/02:30+0200 25/02:30+0100 25/03:30+0100"),
        (crontab(0, 0, "mon", 29, 2), SPRING, "29/00:00+0100"),
        (schedule(3600), AUTUMN, "25/02:45+0200 25/02:45+0100 25/03:45+0100"),
        (schedule(3600, relative=True), "2026-06-01T01:45+02:00", "01/02:00+0200 01/03:00+0200"),
    ],
)
def test_due_times_follow_daylight_saving_changes(rule: Any, start: str, expected: str) -> None:
    assert (
        format_next_due_times(make_plan(rule, "Europe/Berlin"), start, len(expected.split()))
        == expected
    )


@pytest.mark.parametrize(
    ("zone", "start"),
    [
        ("America/New_York", "2026-10-31T00:00Z"),
        ("America/Santiago", "2026-04-04T00:00Z"),  # clocks change at midnight
        ("Australia/Lord_Howe", "2026-04-03T12:00Z"),  # clocks change by half an hour
        ("Antarctica/Troll", "2026-10-24T00:00Z"),  # clocks change by two hours
    ],
)
def test_crontab_due_times_match_brute_force_scan(zone: str, start: str) -> None:
    """The due times must not depend on where the search starts."""
    minutes = range(parse_time_ms(start), parse_time_ms(start) + 3 * 86_400_000, 60_000)
    for cron in crontab("*/20"), crontab("10,40", "0-2,23"), crontab(45, "*", "sun,mon"):
        plan, due = make_plan(cron, timezone=zone), []
        for timestamp in minutes:
            local_time = datetime.fromtimestamp(timestamp / 1000, ZoneInfo(zone))
            matches = local_time.minute in cron.minute and local_time.hour in cron.hour
            is_not_repeat = not local_time.fold or len(cron.hour) == 24
            if matches and is_not_repeat and local_time.isoweekday() % 7 in cron.day_of_week:
                due.append(timestamp)
        assert len(due) > 10
        for previous, current in pairwise(due):
            assert plan.next_due_after(previous) == plan.next_due_after(current - 1) == current


def test_solar_events_do_not_depend_on_the_clock() -> None:
    noon = make_plan(solar("solar_noon", 51.48, 0))
    assert format_next_due_times(noon, "2001-01-01T00:00Z", 2) == "01/12:03+0000 02/12:04+0000"


@pytest.mark.parametrize("rule", [600, crontab("*/10")])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "2026-06-01T12:00Z"),
        ({"catch_up": 1800}, "2026-06-01T11:40Z"),
        ({"at_least_once": True}, "2026-05-31T12:10Z"),
        ({"at_least_once": True, "catch_up": 10**9}, "2016-01-01T00:10Z"),
    ],
)
def test_first_run_after_long_downtime_respects_catch_up(
    rule: Any, options: dict[str, Any], expected: str
) -> None:
    plan = make_plan(rule, **options)
    plan.last_run_at = parse_time_ms("2016-01-01T00:00Z")
    assert plan.select_due_time(parse_time_ms("2026-06-01T12:07Z")) == parse_time_ms(expected)


# --- schedulers ---------------------------------------------------------------------------------


class CeleryBeatHarness:
    """A group of beat schedulers that share a key prefix and a task queue."""

    def __init__(self, stack: ExitStack, store: MemberProcess) -> None:
        self.stack, self.name = stack, str(uuid4())
        self.url = f"etcd://{store.endpoint}/{self.name}/?timeout=30"
        self.db = stack.enter_context(Client(self.url)).namespace("celery/beat/")
        self.entries = stack.enter_context(closing(Entries(self.create_app())))
        broker = stack.enter_context(self.create_app().connection_for_read())
        self._queue = stack.enter_context(broker.SimpleQueue(self.name, no_ack=True))
        self._messages: list[Any] = []

    def create_app(self, broker: str = "memory://", **entries: dict[str, Any]) -> Celery:
        """Create a Celery app that is configured with Django-style settings."""
        app = Celery(set_as_current=False, broker=broker)
        settings = SimpleNamespace(CELERY_KVORUM_URL=self.url, CELERY_BEAT_SCHEDULE=entries)
        app.config_from_object(settings, namespace="CELERY")
        app.conf.task_default_queue = self.name
        return app

    def start_beat(self, app: Celery) -> Scheduler:
        scheduler = self.stack.enter_context(
            closing(beat.Service(app, scheduler_cls="kvorum").scheduler)
        )
        scheduler.tick()
        return scheduler

    def get_sent_messages(self, task: str) -> list[Any]:
        while self._queue.qsize():
            self._messages.append(self._queue.get_nowait())
        return [message for message in self._messages if message.headers["task"] == task]

    def wait_for_runs(self, task: str, more: int = 2) -> None:
        count = len(self.get_sent_messages(task)) + more
        wait_for(lambda: len(self.get_sent_messages(task)) >= count, task)

    def get_run_intervals(self, task: str) -> set[int]:
        return {
            b - a
            for a, b in pairwise(
                parse_time_ms(m.headers["due"]) for m in self.get_sent_messages(task)
            )
        }

    def assert_stopped(self, task: str) -> None:
        """Check that `task` is no longer sent.

        Instead of sleeping, this waits until the ``clock`` entry has run a few more times.
        """
        self.wait_for_runs("clock")
        count = len(self.get_sent_messages(task))
        self.wait_for_runs("clock", 4)
        assert len(self.get_sent_messages(task)) == count


@pytest.fixture
def harness(store: MemberProcess) -> Iterator[CeleryBeatHarness]:
    with ExitStack() as stack:
        yield CeleryBeatHarness(stack, store)


def make_frequent_entry(task: str, **options: Any) -> dict[str, Any]:
    return {"task": task, "schedule": 0.05, "options": {"catch_up": 600} | options}


@pytest.mark.slow
def test_entry_changes_apply_while_beat_runs(harness: CeleryBeatHarness) -> None:
    harness.start_beat(
        harness.create_app(clock=make_frequent_entry("clock"), fixed=make_frequent_entry("fixed"))
    )
    harness.wait_for_runs("clock")
    harness.entries["a/b"] = make_frequent_entry("new", priority=3) | {
        "args": [1],
        "kwargs": {"to": "ada"},
    }
    harness.wait_for_runs("new")
    assert harness.get_sent_messages("new")[0].payload[:2] == [[1], {"to": "ada"}]
    assert harness.get_sent_messages("new")[0].properties["priority"] == 3
    harness.entries["a/b"] |= {"task": "changed"}
    harness.wait_for_runs("changed")
    assert list(harness.entries) == ["a/b"]
    del harness.entries["a/b"]
    harness.assert_stopped("changed")
    assert harness.entries == {}
    with pytest.raises(KeyError):
        del harness.entries["fixed"]

    harness.entries.disable("fixed")
    harness.assert_stopped("fixed")
    harness.entries.enable("fixed")
    harness.wait_for_runs("fixed")
    assert max(harness.get_run_intervals("fixed")) > 150, (
        "runs skipped while disabled must not be sent"
    )
    harness.entries["fixed"] = make_frequent_entry("override")
    harness.assert_stopped("fixed")
    del harness.entries["fixed"]
    harness.wait_for_runs("fixed")


@pytest.mark.realtime
def test_changed_schedule_has_no_missed_runs(harness: CeleryBeatHarness) -> None:
    yesterday = datetime.now(UTC) - timedelta(days=1, seconds=1)
    harness.entries["a"] = {"task": "daily", "schedule": 86_400, "last_run_at": yesterday}
    harness.entries["b"] = {"task": "late", "schedule": crontab(0, 0, "*", 1, 1)} | {
        "last_run_at": datetime(2020, 1, 2, tzinfo=UTC)
    }
    app = harness.create_app()
    app.conf.beat_cron_starting_deadline = 1
    harness.start_beat(app)
    wait_for(lambda: len(harness.get_sent_messages("daily")) == 1, "the run that was overdue")
    changed_at = time() * 1000 - 1
    harness.entries["a"] = make_frequent_entry("often", at_least_once=True)
    harness.wait_for_runs("often")
    assert parse_time_ms(harness.get_sent_messages("often")[0].headers["due"]) > changed_at
    assert harness.db.get("runs/b").json()["due"] > parse_time_ms("2025-01-01T00:00Z")
    assert harness.get_sent_messages("late") == []


@pytest.mark.parametrize(
    "invalid",
    [
        {"schedule": 0},
        {"schedule": None},
        # Later versions refuse February 30 themselves.
        *([{"schedule": crontab(0, 0, "*", 30, 2)}] if VERSION < (5, 7) else []),
        {"schedule": schedule(60, relative=True)},
        {"args": [object()]},
        {"options": {"catch_up": None}},
        {"options": {"catch_up": "1"}},
        {"options": {"catch_up": -1}},
        {"options": {"at_least_once": "false"}},
        {"args": "abc"},
        {"tsak": "a"},
        {"schedule": type("Holiday", (schedule,), {})(60), "options": {}},
        {"schedule": crontab(nowfun=datetime.now), "options": {}},
        {"kwargs": {"to": {1: 2}}},
        {"args": [(1, 2)], "options": {"serializer": "pickle"}},
        {"options": {"task_id": "a"}},
        {"options": {"retry": True}},
        {"options": {"headers": {"due": "now"}}},
        {"options": {"timezone": "UTC"}},
    ],
)
def test_invalid_entry_is_not_stored(invalid: dict[str, Any]) -> None:
    app = Celery(set_as_current=False)
    app.conf.kvorum_url = "127.0.0.1:1"
    with pytest.raises((TypeError, ValueError)), closing(Entries(app)) as entries:
        entries["a"] = make_frequent_entry("a") | invalid


@pytest.mark.realtime
def test_invalid_stored_values_do_not_block_other_entries(
    harness: CeleryBeatHarness, caplog: pytest.LogCaptureFixture
) -> None:
    invalid = [b"\x80pickle", "[]", "[" * 100_000, '{"task": "a", "schedule": {"hour": 99}}']
    invalid += [
        json.dumps(make_frequent_entry("a") | {"schedule": value}) for value in (-1, "x", 1e300)
    ]
    harness.db.put_many({f"entries/{number}": value for number, value in enumerate(invalid)})
    harness.db.put(
        "entries/unsent",
        json.dumps(make_frequent_entry("a", serializer="none", at_least_once=True)),
    )
    harness.db.put_many({"runs/clock": "[" * 100_000, "runs/tock": '{"due": 1e999}', "runs": ""})
    harness.start_beat(
        harness.create_app(clock=make_frequent_entry("clock"), tock=make_frequent_entry("tock"))
    )
    harness.wait_for_runs("clock", 4)
    harness.wait_for_runs("tock")
    assert caplog.text.count("Skipping the invalid entry") == len(invalid)
    assert "Cannot send 'unsent'" in caplog.text
    assert "Not leading" not in caplog.text


@pytest.mark.realtime
def test_invalid_and_disabled_entries_can_be_found(harness: CeleryBeatHarness) -> None:
    harness.db.put("entries/junk", "x")
    harness.entries.disable("ghost")
    with pytest.raises(ValueError, match="entry 'junk' is invalid"):
        harness.entries["junk"]
    assert ("junk" in harness.entries, harness.entries.disabled()) == (True, ["ghost"])
    harness.entries.clear()
    assert not harness.entries


@pytest.mark.realtime
def test_invalid_setting_is_named_in_startup_error(harness: CeleryBeatHarness) -> None:
    with pytest.raises(ValueError, match=r"beat_schedule\['a'\] is invalid"):
        harness.start_beat(
            harness.create_app(
                a=make_frequent_entry("a", timezone="Mars/Olympus") | {"schedule": crontab()}
            )
        )
    with pytest.raises(ValueError, match="its schedule raised NotImplementedError"):
        harness.start_beat(harness.create_app(a={"task": "a", "schedule": BaseSchedule()}))
    with pytest.raises(TypeError, match="Own overrides is_due"):
        type("Own", (Scheduler,), {"is_due": lambda *_: (False, 1)})(harness.create_app())
    app = harness.create_app(a=make_frequent_entry("a"))
    app.conf.kvorum_ttl = 0.5
    with pytest.raises(ValueError, match="kvorum_ttl"):
        harness.start_beat(app)
    app.conf.kvorum_ttl = "10"
    harness.start_beat(app)
    harness.wait_for_runs("a")


@pytest.mark.realtime
def test_rolling_deployment_follows_leader_config(harness: CeleryBeatHarness) -> None:
    """Only the entries in the current leader's configuration run. If an entry is removed and later
    added back, it does not make up for the runs that it missed."""
    harness.db.put("runs/forgotten", '{"due": 1, "rule": "disabled", "app": "__main__"}')
    new = {"clock": make_frequent_entry("clock"), "new": make_frequent_entry("new")}
    leader = harness.start_beat(harness.create_app(**new))
    harness.wait_for_runs("new")
    for entries, task in (
        ({"clock": make_frequent_entry("clock"), "old": make_frequent_entry("old")}, "old"),
        (new, "new"),
    ):
        standby = harness.start_beat(harness.create_app(**entries))
        leader.close()
        leader = standby
        harness.wait_for_runs(task)
        harness.assert_stopped("new" if task == "old" else "old")
    assert harness.get_run_intervals("clock") == {50}
    assert max(harness.get_run_intervals("new")) > 150
    assert harness.db.get("runs/forgotten") is None


@pytest.mark.realtime
def test_leader_without_broker_steps_down(
    harness: CeleryBeatHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.start_beat(
        harness.create_app(f"amqp://127.0.0.1:{free_port()}", a=make_frequent_entry("a"))
    )
    wait_for(lambda: "Not leading: OperationalError" in caplog.text, "a warning")
    start = harness.db.get("runs/a")
    assert start.version == 1
    harness.start_beat(harness.create_app(a=make_frequent_entry("a")))
    harness.wait_for_runs("a")
    assert (
        parse_time_ms(harness.get_sent_messages("a")[0].headers["due"]) == start.json()["due"] + 50
    )


@pytest.mark.slow
def test_leader_with_hung_broker_is_replaced(harness: CeleryBeatHarness) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        app = harness.create_app(
            f"redis://127.0.0.1:{silent.getsockname()[1]}", a=make_frequent_entry("a")
        )
        app.conf.kvorum_ttl = 2
        leader = harness.start_beat(app)
        with silent.accept()[0]:
            standby = harness.start_beat(harness.create_app(a=make_frequent_entry("a")))
            harness.wait_for_runs("a")
            standby.close()
            app.conf.broker_write_url = "memory://"  # new connections work again
            count = len(harness.get_sent_messages("a"))
            wait_for(
                lambda: leader.tick() and len(harness.get_sent_messages("a")) > count + 2,
                "a second term",
            )
    assert harness.get_run_intervals("a") == {50}


@pytest.mark.realtime
def test_custom_schedule_controls_when_runs_are_due(harness: CeleryBeatHarness) -> None:
    is_open = Event()

    class GatedSchedule(schedule):
        def is_due(self, last_run_at: datetime) -> Any:
            return super().is_due(last_run_at) if is_open.is_set() else schedstate(False, 0.05)

    leader = harness.start_beat(
        harness.create_app(
            clock=make_frequent_entry("clock"), a={"task": "a", "schedule": GatedSchedule(0.05)}
        )
    )
    harness.wait_for_runs("clock", 6)
    assert not harness.get_sent_messages("a")
    is_open.set()
    harness.wait_for_runs("a", 3)
    assert min(harness.get_run_intervals("a")) >= 50
    assert len({message.headers["id"] for message in harness.get_sent_messages("a")}) == len(
        harness.get_sent_messages("a")
    )
    is_open.clear()
    harness.assert_stopped("a")
    leader.add(name="added", **make_frequent_entry("added"))
    harness.wait_for_runs("added")


@pytest.mark.realtime
def test_due_custom_schedule_run_survives_leader_change(harness: CeleryBeatHarness) -> None:
    """The task is due only once, at a time when the leader cannot reach the broker. The next leader
    must send it."""
    results = iter([False, False, True])  # the first call only validates the schedule

    class DueOnceSchedule(BaseSchedule):
        def is_due(self, _: datetime) -> Any:
            return schedstate(next(results, False), 0.05)

    entry = {"task": "a", "schedule": DueOnceSchedule(), "options": {"at_least_once": True}}
    first = harness.start_beat(harness.create_app(f"amqp://127.0.0.1:{free_port()}", a=entry))
    wait_for(lambda: "pending" in harness.db.get("runs/a", default="").text, "the record")
    first.close()
    harness.start_beat(harness.create_app(a=entry))
    wait_for(lambda: len(harness.get_sent_messages("a")) == 1, "the run")


@pytest.mark.realtime
@pytest.mark.parametrize("client_class", [Client, AsyncClient])
def test_url_setting_accepts_client(harness: CeleryBeatHarness, client_class: Any) -> None:
    app, client = (
        harness.create_app(a=make_frequent_entry("a")),
        client_class(harness.url).typed(dict[str, int]),
    )
    app.conf["CELERY_KVORUM_URL"] = client
    harness.start_beat(app)
    harness.wait_for_runs("a")
    assert harness.db.get("runs/a")
    with closing(Entries(app)) as entries:
        entries["b"] = make_frequent_entry("b")
    harness.wait_for_runs("b")
    if client_class is Client:
        with closing(client):
            assert client.count()


def intercept_records(monkeypatch: pytest.MonkeyPatch, wrapper: Callable[[Any], Any]) -> None:
    """The wrapper is a plan, and gets that of a transaction which records a run."""
    commit = transactions.commit

    def choose_plan(view: Any, ops: Any, *others: Any, **options: Any) -> Any:
        plan = commit(view, ops, *others, **options)
        is_record = any(isinstance(op, Put) and op.key.startswith("runs/") for op in ops)
        return wrapper(plan) if is_record else plan

    monkeypatch.setattr(transactions, "commit", choose_plan)


@pytest.mark.realtime
@pytest.mark.parametrize("at_least_once", [False, True])
def test_lost_responses_neither_duplicate_nor_drop_runs(
    harness: CeleryBeatHarness, at_least_once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = iter(range(10**6))

    def unreliable_commit(commit: Any) -> Any:
        step = next(calls) % 3  # 0: lose the request, 1: lose the response, 2: succeed
        result = (yield from commit) if step else None
        if step < 2:
            raise OutcomeUnknown("lost")
        return result

    intercept_records(monkeypatch, unreliable_commit)
    harness.start_beat(harness.create_app(a=make_frequent_entry("a", at_least_once=at_least_once)))
    harness.wait_for_runs("a", 6)
    assert harness.get_run_intervals("a") == {50}


@pytest.mark.realtime
def test_former_leader_cannot_record_runs(
    harness: CeleryBeatHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A former leader cannot record a run, even if it still believes that it is the leader and no
    other scheduler has recorded that run."""
    results = []

    def commit_after_losing_leadership(commit: Any) -> Any:
        harness.db.delete(prefix="leaders/")
        results.append(False)
        results[-1] = result = yield from commit
        return result

    harness.start_beat(harness.create_app(a=make_frequent_entry("a")))
    harness.wait_for_runs("a")
    intercept_records(monkeypatch, commit_after_losing_leadership)
    wait_for(lambda: len(results) > 1, "a second term")
    assert not any(results)


@pytest.mark.realtime
def test_shutdown_sends_recorded_run(
    harness: CeleryBeatHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = Event()

    def commit_and_wait_for_close(commit: Any) -> Any:
        result = yield from commit
        recorded.set()
        assert leader._closed.wait(60)
        return result

    leader = harness.start_beat(harness.create_app(a=make_frequent_entry("a")))
    harness.wait_for_runs("a")
    intercept_records(monkeypatch, commit_and_wait_for_close)
    assert recorded.wait(60)
    leader.close()
    assert (
        parse_time_ms(harness.get_sent_messages("a")[-1].headers["due"])
        == harness.db.get("runs/a").json()["due"]
    )
    assert harness.db.count(prefix="leaders/") == 0


# --- workers ------------------------------------------------------------------------------------


class FlaskStyleTask(Task):
    """Overrides ``__call__`` without calling super(), as in Flask's documentation."""

    calls = 0

    def __call__(self, *args: Any) -> Any:
        self.calls += 1
        return self.run(*args)


@pytest.mark.realtime
@pytest.mark.parametrize(
    "bases",
    [
        (Once,),
        (Once, FlaskStyleTask),
        (FlaskStyleTask, Once),
        (type("Own", (Once,), {}), FlaskStyleTask),
    ],
)
def test_once_task_ignores_duplicate_deliveries(
    harness: CeleryBeatHarness, bases: tuple[type, ...]
) -> None:
    runs: list[object] = []
    started, finish = Event(), Event()

    @harness.create_app().task(base=type("Base", bases, {}), shared=False)
    def blocking_task(error: Exception | None = None) -> None:
        runs.append(error)
        started.set()
        assert finish.wait(60)
        if error:
            raise error

    def deliver_task(task_id: str, *args: object, retries: int = 0) -> str:
        blocking_task.push_request(id=task_id, retries=retries, due="2026-01-01T00:00:00+00:00")
        try:
            blocking_task(*args)
        except Exception as error:
            return type(error).__name__
        finally:
            blocking_task.pop_request()
        return "ran"

    with closing(blocking_task._db), ThreadPoolExecutor() as pool:
        first = pool.submit(deliver_task, "a")
        assert started.wait(60)
        second = pool.submit(deliver_task, "a")
        wait_for(lambda: blocking_task._db.count(prefix="done/") == 2, "the duplicate to wait")
        finish.set()
        assert (first.result(), second.result(), len(runs)) == ("ran", "Ignore", 1)
        assert [deliver_task("b", KeyError()), deliver_task("b")] == ["KeyError", "Ignore"]
        assert deliver_task("b", retries=1) == "ran"
        assert [deliver_task("c", Reject(requeue=True)), deliver_task("c")] == ["Reject", "ran"]
        before = len(runs)
        blocking_task()
        blocking_task()
        assert len(runs) == before + 2
        assert FlaskStyleTask not in bases or blocking_task.calls == len(runs)
