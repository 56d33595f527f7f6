"""Celery's scheduler in this process, with a broker in memory: due times, entries and outages."""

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
from celery import Celery, Task, beat
from celery.exceptions import Reject
from celery.schedules import BaseSchedule, crontab, schedstate, schedule, solar

from kvorum import AsyncClient, Client, OutcomeUnknown
from kvorum.integrations.celery import Entries, Once, Scheduler, _Plan
from tests.harness.member import Member
from tests.harness.ports import free_port
from tests.harness.wait import wait_for

# --- due times ----------------------------------------------------------------------------------


def plan(rule: Any, zone: str = "UTC", **options: Any) -> _Plan:
    app = Celery(set_as_current=False)
    app.conf.timezone = zone
    return _Plan(beat.ScheduleEntry("a", "task", schedule=rule, options=options, app=app))


def ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def following(made: _Plan, start: str, count: int) -> str:
    moments = [ms(start)]
    made.last = moments[0]
    for _ in range(count):
        moments.append(made.after(moments[-1]))
    return " ".join(
        f"{datetime.fromtimestamp(m / 1000, made.zone):%d/%H:%M%z}" for m in moments[1:]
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
def test_due_times_when_the_clocks_change(rule: Any, start: str, expected: str) -> None:
    assert following(plan(rule, "Europe/Berlin"), start, len(expected.split())) == expected


@pytest.mark.parametrize(
    ("zone", "start"),
    [
        ("America/New_York", "2026-10-31T00:00Z"),
        ("America/Santiago", "2026-04-04T00:00Z"),  # at midnight
        ("Australia/Lord_Howe", "2026-04-03T12:00Z"),  # by half an hour
        ("Antarctica/Troll", "2026-10-24T00:00Z"),  # by two hours
    ],
)
def test_crontabs_match_a_scan_of_every_minute(zone: str, start: str) -> None:
    """Wherever the search starts, it finds the same due times."""
    minutes = range(ms(start), ms(start) + 3 * 86_400_000, 60_000)
    for cron in crontab("*/20"), crontab("10,40", "0-2,23"), crontab(45, "*", "sun,mon"):
        made, due = plan(cron, timezone=zone), []
        for moment in minutes:
            wall = datetime.fromtimestamp(moment / 1000, ZoneInfo(zone))
            fits = wall.minute in cron.minute and wall.hour in cron.hour
            once = not wall.fold or len(cron.hour) == 24
            if fits and once and wall.isoweekday() % 7 in cron.day_of_week:
                due.append(moment)
        assert len(due) > 10
        for one, other in pairwise(due):
            assert made.after(one) == made.after(other - 1) == other


def test_solar_events_do_not_depend_on_the_clock() -> None:
    noon = plan(solar("solar_noon", 51.48, 0))
    assert following(noon, "2001-01-01T00:00Z", 2) == "01/12:03+0000 02/12:04+0000"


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
def test_the_first_run_after_ten_years(rule: Any, options: dict[str, Any], expected: str) -> None:
    made = plan(rule, **options)
    made.last = ms("2016-01-01T00:00Z")
    assert made.due(ms("2026-06-01T12:07Z")) == ms(expected)


# --- schedulers ---------------------------------------------------------------------------------


class Site:
    """Schedulers that share a prefix and a queue."""

    def __init__(self, stack: ExitStack, store: Member) -> None:
        self.stack, self.name = stack, str(uuid4())
        self.url = f"etcd://{store.endpoint}/{self.name}/?timeout=30"
        self.db = stack.enter_context(Client(self.url)).namespace("celery/beat/")
        self.entries = stack.enter_context(closing(Entries(self.app())))
        broker = stack.enter_context(self.app().connection_for_read())
        self._queue = stack.enter_context(broker.SimpleQueue(self.name, no_ack=True))
        self._messages: list[Any] = []

    def app(self, broker: str = "memory://", **entries: dict[str, Any]) -> Celery:
        """With settings as Django has them."""
        app = Celery(set_as_current=False, broker=broker)
        settings = SimpleNamespace(CELERY_KVORUM_URL=self.url, CELERY_BEAT_SCHEDULE=entries)
        app.config_from_object(settings, namespace="CELERY")
        app.conf.task_default_queue = self.name
        return app

    def beat(self, app: Celery) -> Scheduler:
        made = self.stack.enter_context(
            closing(beat.Service(app, scheduler_cls="kvorum").scheduler)
        )
        made.tick()
        return made

    def sent(self, task: str) -> list[Any]:
        while self._queue.qsize():
            self._messages.append(self._queue.get_nowait())
        return [message for message in self._messages if message.headers["task"] == task]

    def wait(self, task: str, more: int = 2) -> None:
        count = len(self.sent(task)) + more
        wait_for(lambda: len(self.sent(task)) >= count, task)

    def gaps(self, task: str) -> set[int]:
        return {b - a for a, b in pairwise(ms(m.headers["due"]) for m in self.sent(task))}

    def assert_stopped(self, task: str) -> None:
        """The entry ``clock`` tells how much time has passed."""
        self.wait("clock")
        count = len(self.sent(task))
        self.wait("clock", 4)
        assert len(self.sent(task)) == count


@pytest.fixture
def site(store: Member) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, store)


def often(task: str, **options: Any) -> dict[str, Any]:
    return {"task": task, "schedule": 0.05, "options": {"catch_up": 600} | options}


@pytest.mark.slow
def test_entries_change_while_it_runs(site: Site) -> None:
    site.beat(site.app(clock=often("clock"), fixed=often("fixed")))
    site.wait("clock")
    site.entries["a/b"] = often("new", priority=3) | {"args": [1], "kwargs": {"to": "ada"}}
    site.wait("new")
    assert site.sent("new")[0].payload[:2] == [[1], {"to": "ada"}]
    assert site.sent("new")[0].properties["priority"] == 3
    site.entries["a/b"] |= {"task": "changed"}
    site.wait("changed")
    assert list(site.entries) == ["a/b"]
    del site.entries["a/b"]
    site.assert_stopped("changed")
    assert site.entries == {}
    with pytest.raises(KeyError):
        del site.entries["fixed"]

    site.entries.disable("fixed")
    site.assert_stopped("fixed")
    site.entries.enable("fixed")
    site.wait("fixed")
    assert max(site.gaps("fixed")) > 150, "runs of a disabled entry are not caught up"
    site.entries["fixed"] = often("override")
    site.assert_stopped("fixed")
    del site.entries["fixed"]
    site.wait("fixed")


def test_a_new_schedule_has_no_missed_runs(site: Site) -> None:
    yesterday = datetime.now(UTC) - timedelta(days=1, seconds=1)
    site.entries["a"] = {"task": "daily", "schedule": 86_400, "last_run_at": yesterday}
    site.entries["b"] = {"task": "late", "schedule": crontab(0, 0, "*", 1, 1)} | {
        "last_run_at": datetime(2020, 1, 2, tzinfo=UTC)
    }
    app = site.app()
    app.conf.beat_cron_starting_deadline = 1
    site.beat(app)
    wait_for(lambda: len(site.sent("daily")) == 1, "the run that was overdue")
    changed = time() * 1000 - 1
    site.entries["a"] = often("often", at_least_once=True)
    site.wait("often")
    assert ms(site.sent("often")[0].headers["due"]) > changed
    assert site.db.get("runs/b").json()["due"] > ms("2025-01-01T00:00Z")
    assert site.sent("late") == []


@pytest.mark.parametrize(
    "wrong",
    [
        {"schedule": 0},
        {"schedule": None},
        {"schedule": crontab(0, 0, "*", 30, 2)},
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
def test_a_wrong_entry_is_not_stored(wrong: dict[str, Any]) -> None:
    app = Celery(set_as_current=False)
    app.conf.kvorum_url = "127.0.0.1:1"
    with pytest.raises((TypeError, ValueError)), closing(Entries(app)) as entries:
        entries["a"] = often("a") | wrong


def test_invalid_values_do_not_stop_the_rest(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    wrong = [b"\x80pickle", "[]", "[" * 100_000, '{"task": "a", "schedule": {"hour": 99}}']
    wrong += [json.dumps(often("a") | {"schedule": value}) for value in (-1, "x", 1e300)]
    site.db.put_many({f"entries/{number}": value for number, value in enumerate(wrong)})
    site.db.put("entries/unsent", json.dumps(often("a", serializer="none", at_least_once=True)))
    site.db.put_many({"runs/clock": "[" * 100_000, "runs/tock": '{"due": 1e999}', "runs": ""})
    site.beat(site.app(clock=often("clock"), tock=often("tock")))
    site.wait("clock", 4)
    site.wait("tock")
    assert caplog.text.count("Skipping the invalid entry") == len(wrong)
    assert "Cannot send 'unsent'" in caplog.text
    assert "Not leading" not in caplog.text


def test_invalid_and_disabled_entries_can_be_found(site: Site) -> None:
    site.db.put("entries/junk", "x")
    site.entries.disable("ghost")
    with pytest.raises(ValueError, match="entry 'junk' is invalid"):
        site.entries["junk"]
    assert ("junk" in site.entries, site.entries.disabled()) == (True, ["ghost"])
    site.entries.clear()
    assert not site.entries


def test_wrong_settings_stop_beat_with_their_name(site: Site) -> None:
    with pytest.raises(ValueError, match=r"beat_schedule\['a'\] is invalid"):
        site.beat(site.app(a=often("a", timezone="Mars/Olympus") | {"schedule": crontab()}))
    with pytest.raises(ValueError, match="its schedule raised NotImplementedError"):
        site.beat(site.app(a={"task": "a", "schedule": BaseSchedule()}))
    with pytest.raises(TypeError, match="Own overrides is_due"):
        type("Own", (Scheduler,), {"is_due": lambda *_: (False, 1)})(site.app())
    app = site.app(a=often("a"))
    app.conf.kvorum_ttl = 0.5
    with pytest.raises(ValueError, match="kvorum_ttl"):
        site.beat(app)
    app.conf.kvorum_ttl = "10"
    site.beat(app)
    site.wait("a")


def test_a_rolling_deployment(site: Site) -> None:
    """The leader's configuration applies, and runs are not missed while an entry is removed."""
    site.db.put("runs/forgotten", '{"due": 1, "rule": 1}')
    new = {"clock": often("clock"), "new": often("new")}
    leader = site.beat(site.app(**new))
    site.wait("new")
    for entries, task in ({"clock": often("clock"), "old": often("old")}, "old"), (new, "new"):
        standby = site.beat(site.app(**entries))
        leader.close()
        leader = standby
        site.wait(task)
        site.assert_stopped("new" if task == "old" else "old")
    assert site.gaps("clock") == {50}
    assert max(site.gaps("new")) > 150
    assert site.db.get("runs/forgotten") is None


def test_a_leader_without_a_broker_steps_down(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.beat(site.app(f"amqp://127.0.0.1:{free_port()}", a=often("a")))
    wait_for(lambda: "Not leading: OperationalError" in caplog.text, "a warning")
    start = site.db.get("runs/a")
    assert start.version == 1
    site.beat(site.app(a=often("a")))
    site.wait("a")
    assert ms(site.sent("a")[0].headers["due"]) == start.json()["due"] + 50


@pytest.mark.slow
def test_a_leader_whose_broker_hangs_is_replaced(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        app = site.app(f"redis://127.0.0.1:{silent.getsockname()[1]}", a=often("a"))
        app.conf.kvorum_ttl = 2
        leader = site.beat(app)
        with silent.accept()[0]:
            standby = site.beat(site.app(a=often("a")))
            site.wait("a")
            standby.close()
            app.conf.broker_write_url = "memory://"  # new connections work again
            count = len(site.sent("a"))
            wait_for(lambda: leader.tick() and len(site.sent("a")) > count + 2, "a second term")
    assert site.gaps("a") == {50}


def test_a_custom_schedule_decides(site: Site) -> None:
    is_open = Event()

    class Gated(schedule):
        def is_due(self, last_run_at: datetime) -> Any:
            return super().is_due(last_run_at) if is_open.is_set() else schedstate(False, 0.05)

    leader = site.beat(site.app(clock=often("clock"), a={"task": "a", "schedule": Gated(0.05)}))
    site.wait("clock", 6)
    assert not site.sent("a")
    is_open.set()
    site.wait("a", 3)
    assert min(site.gaps("a")) >= 50
    assert len({message.headers["id"] for message in site.sent("a")}) == len(site.sent("a"))
    is_open.clear()
    site.assert_stopped("a")
    leader.add(name="added", **often("added"))
    site.wait("added")


def test_a_custom_schedule_is_asked_only_once_for_a_run(site: Site) -> None:
    """The leader that hears its only yes cannot reach the broker."""
    answers = iter([False, False, True])  # the first call only validates it

    class Brief(BaseSchedule):
        def is_due(self, _: datetime) -> Any:
            return schedstate(next(answers, False), 0.05)

    entry = {"task": "a", "schedule": Brief(), "options": {"at_least_once": True}}
    first = site.beat(site.app(f"amqp://127.0.0.1:{free_port()}", a=entry))
    wait_for(lambda: "pending" in site.db.get("runs/a", default="").text, "the record")
    first.close()
    site.beat(site.app(a=entry))
    wait_for(lambda: len(site.sent("a")) == 1, "the run")


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_instead_of_a_url(site: Site, kind: Any) -> None:
    app, given = site.app(a=often("a")), kind(site.url).typed(dict[str, int])
    app.conf["CELERY_KVORUM_URL"] = given
    site.beat(app)
    site.wait("a")
    assert site.db.get("runs/a")
    with closing(Entries(app)) as entries:
        entries["b"] = often("b")
    site.wait("b")
    if kind is Client:
        with closing(given):
            assert given.count()


def intercept(scheduler: Scheduler, instead: Callable[[Callable[[], Any]], Any]) -> None:
    commit = scheduler._db.commit
    scheduler._db.commit = lambda *steps, **how: instead(lambda: commit(*steps, **how))


@pytest.mark.parametrize("at_least_once", [False, True])
def test_lost_responses_neither_double_nor_lose_a_run(site: Site, at_least_once: bool) -> None:
    calls = iter(range(10**6))

    def unreliable(commit: Callable[[], Any]) -> Any:
        step = next(calls) % 3  # lose the request, lose the response, succeed
        done = commit() if step else None
        if step < 2:
            raise OutcomeUnknown("lost")
        return done

    intercept(site.beat(site.app(a=often("a", at_least_once=at_least_once))), unreliable)
    site.wait("a", 6)
    assert site.gaps("a") == {50}


def test_a_former_leader_cannot_record(site: Site) -> None:
    """It has not noticed the loss yet, and nobody else has recorded the run."""
    results = []

    def deposed(commit: Callable[[], Any]) -> Any:
        site.db.delete(prefix="leader/")
        results.append(False)
        results[-1] = done = commit()
        return done

    leader = site.beat(site.app(a=often("a")))
    site.wait("a")
    intercept(leader, deposed)
    wait_for(lambda: len(results) > 1, "a second term")
    assert not any(results)


def test_a_shutdown_finishes_the_run(site: Site) -> None:
    recorded = Event()

    def slow(commit: Callable[[], Any]) -> Any:
        done = commit()
        recorded.set()
        assert leader._closed.wait(60)
        return done

    leader = site.beat(site.app(a=often("a")))
    site.wait("a")
    intercept(leader, slow)
    assert recorded.wait(60)
    leader.close()
    assert ms(site.sent("a")[-1].headers["due"]) == site.db.get("runs/a").json()["due"]
    assert site.db.count(prefix="leader/") == 0


# --- workers ------------------------------------------------------------------------------------


class InContext(Task):
    """As in Flask's documentation, it does not call super()."""

    calls = 0

    def __call__(self, *args: Any) -> Any:
        self.calls += 1
        return self.run(*args)


@pytest.mark.parametrize(
    "bases", [(Once,), (Once, InContext), (InContext, Once), (type("Own", (Once,), {}), InContext)]
)
def test_once(site: Site, bases: tuple[type, ...]) -> None:
    runs: list[object] = []
    started, finish = Event(), Event()

    @site.app().task(base=type("Base", bases, {}), shared=False)
    def work(error: Exception | None = None) -> None:
        runs.append(error)
        started.set()
        assert finish.wait(60)
        if error:
            raise error

    def deliver(task_id: str, *args: object, retries: int = 0) -> str:
        work.push_request(id=task_id, retries=retries, due="2026-01-01T00:00:00+00:00")
        try:
            work(*args)
        except Exception as error:
            return type(error).__name__
        finally:
            work.pop_request()
        return "ran"

    with closing(work._db), ThreadPoolExecutor() as pool:
        first = pool.submit(deliver, "a")
        assert started.wait(60)
        second = pool.submit(deliver, "a")
        wait_for(lambda: work._db.count(prefix="done/") == 2, "the repetition to wait")
        finish.set()
        assert (first.result(), second.result(), len(runs)) == ("ran", "Ignore", 1)
        assert [deliver("b", KeyError()), deliver("b")] == ["KeyError", "Ignore"]
        assert deliver("b", retries=1) == "ran"
        assert [deliver("c", Reject(requeue=True)), deliver("c")] == ["Reject", "ran"]
        before = len(runs)
        work()
        work()
        assert len(runs) == before + 2
        assert InContext not in bases or work.calls == len(runs)
