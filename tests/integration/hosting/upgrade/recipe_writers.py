"""Leave each recipe and integration in the middle of its work, with as many kinds of keys as
possible. The newest samples are what `dump_keys` has found after these functions."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from datetime import UTC, date, datetime
from queue import SimpleQueue
from threading import Event
from types import SimpleNamespace
from typing import Any, NamedTuple

import pydantic
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.cron import CronTrigger
from celery import Celery, chord
from celery.schedules import crontab
from celery.worker.request import Request

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client
from kvorum._toolkit import large_values
from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.apscheduler import KvorumJobStore
from kvorum.integrations.celery import Entries, Scheduler, configure
from kvorum.integrations.celery.beat.database_runs import DatabaseRuns
from kvorum.integrations.celery.beat.recorder import Recorder
from kvorum.integrations.celery.broker.channel import get_delivery
from kvorum.integrations.celery.store import get_shared_client
from kvorum.integrations.django.cache import KvorumCache
from kvorum.integrations.stores import connect_shared
from kvorum.recipes import Counter, Queue, RateLimiter

YEARS = 1_500_000_000
"""In seconds."""
LARGE = "x" * 1_600_000
TTL = 600
"""Longer than a test, and short enough that a sample counts it as expired."""


class Site(NamedTuple):
    """An empty part of a store."""

    db: Client
    url: str
    stack: ExitStack


@dataclasses.dataclass
class Order:
    items: list[str]
    day: date
    photo: bytes


class Plan(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(populate_by_name=True)
    max_users: int = pydantic.Field(1, alias="maxUsers")
    since: datetime


TYPED_VALUES = (
    Order(["tea", "č"], date(2020, 2, 29), b"\xff\0"),
    Plan(max_users=7, since=datetime(2020, 1, 1, tzinfo=UTC)),
)


def write_typed_values(site: Site) -> None:
    for value in TYPED_VALUES:
        site.db.typed(type(value)).put(type(value).__name__, value)


def write_counter(site: Site) -> None:
    Counter(site.db, "tickets").add(41)


def write_rate_limiter(site: Site) -> None:
    for _ in range(3):
        RateLimiter(site.db, "sms", 3, per=YEARS).wait()


def write_queue(site: Site) -> None:
    def fail(name: str, *errors: type[BaseException], **options: int) -> None:
        queue = Queue(site.db, name, **options)
        queue.put(name)
        for error in errors:
            with suppress(error), queue.take(ttl=TTL):
                raise error

    fail("failed", KeyError, max_attempts=1)
    fail("delayed", KeyError, retry_delay=TTL)
    fail("interrupted", SystemExit, KeyError, retry_delay=0)
    mails = Queue(site.db, "mails")
    mails.put_many(["taken", "waiting 1", "waiting 2"])
    site.stack.enter_context(mails.take(ttl=TTL))


def write_every(site: Site) -> None:
    def work(lead: Any) -> None:
        for _ in lead.every(YEARS // 2):
            if lead.key.startswith("unfinished/"):
                lead.sleep(TTL)

    def has_run() -> bool:
        finished, unfinished = (site.db.get(f"{name}.schedule") for name in names)
        return bool(finished and finished.version == 2 and unfinished)

    names = "finished", "unfinished"
    for name in names:
        site.stack.callback(site.db.run_as_leader(name, work, ttl=TTL).stop)
    wait_for(has_run, "both runs")


def write_large_values(site: Site) -> None:
    staged = large_values.stage(site.db, "report", LARGE.encode())
    site.db.commit(*staged.ops)
    large_values.stage(site.db, "unfinished", LARGE.encode())


def open_cache(site: Site) -> KvorumCache:
    cache = KvorumCache(site.url, {})
    site.stack.enter_context(closing(connect_shared(cache._location, "django/cache/")))
    return cache


def write_django_cache(site: Site) -> None:
    cache = open_cache(site)
    cache.set_many({"text": "č", "large": LARGE, "visits": 0}, None)
    cache.set("expires", [1, 2], YEARS)
    for _ in range(3):
        cache.incr("visits", 5)


# --- APScheduler --------------------------------------------------------------------------------

_may_return = Event()


def hang() -> None:
    """A sample refers to this function by its name."""
    _may_return.wait(HANG_SECONDS)


def open_scheduler(site: Site, *functions: str) -> BackgroundScheduler:
    allow = ["textwrap", __name__, *functions]
    store = KvorumJobStore(site.db, allow=allow, at_least_once=["*"], ttl=TTL)
    scheduler = BackgroundScheduler(jobstores={"default": store}, timezone="Europe/Berlin")
    scheduler.start(paused=True)
    site.stack.callback(scheduler.shutdown)
    return scheduler


def write_apscheduler(site: Site) -> None:
    scheduler = open_scheduler(site)
    _may_return.clear()
    site.stack.callback(_may_return.set)
    either = OrTrigger([CronTrigger(year=2090, timezone="UTC"), CronTrigger(year=2091)])
    scheduler.add_job("textwrap:fill", either, ["a"], id="yearly/report")
    scheduler.add_job("textwrap:fill", "interval", ["b"], {"width": 3}, hours=2, id="two").pause()
    now = datetime.now(UTC)
    scheduler.add_job(
        hang, "interval", days=1, next_run_time=now, id="run", misfire_grace_time=None
    )
    scheduler.resume()
    wait_for(lambda: site.db.count(prefix="apscheduler/runs/") > 0, "the run")


# --- Celery -------------------------------------------------------------------------------------


def create_beat_app(site: Site) -> Celery:
    app = site.stack.enter_context(Celery("sample", broker="memory://", set_as_current=False))
    app.conf.update(kvorum_url=site.url, kvorum_ttl=TTL)
    app.conf.update(result_expires=None, timezone="Europe/Berlin")
    schedules = {"interval": 60, "crontab": crontab(), "disabled": 60, "rare": YEARS}
    app.conf.beat_schedule = {
        name: {"task": name, "schedule": schedules[name]} for name in schedules
    }
    return app


def start_beat(site: Site, app: Celery) -> list[Any]:
    """Return the entries that it has sent so far."""
    sent = []

    class Recording(Scheduler):
        def apply_async(self, entry: Any, *_: Any, **__: Any) -> None:
            sent.append(entry)

    site.stack.enter_context(closing(Recording(app))).tick()
    return sent


def write_beat(site: Site) -> None:
    app = create_beat_app(site)
    with closing(Entries(app)) as entries:
        entries["stored"] = {"task": "stored", "schedule": 60, "args": ["ada"]}
        entries.disable("disabled")
    start_beat(site, app)
    wait_for(lambda: site.db.count(prefix="celery/beat/runs/") == 5, "the records")
    other = create_beat_app(site)
    other.main, other.conf.beat_schedule = "other", {"rare": {"task": "other", "schedule": YEARS}}
    start_beat(site, other)
    wait_for(lambda: site.db.count(prefix="celery/beat/more_runs/") > 0, "the other record")


def open_database_runs(site: Site) -> DatabaseRuns:
    db = site.db.namespace("celery/beat/")
    lock = site.stack.enter_context(site.db.lock("leader", ttl=TTL))
    return DatabaseRuns(db, Recorder(db, lock, on_conflict=print), "sample")


def make_database_entry(last_run_at: datetime, runs: int) -> Any:
    """Return what Kvorum uses of an entry of django-celery-beat."""
    row = SimpleNamespace(
        pk=7, enabled=True, one_off=False, last_run_at=last_run_at, total_run_count=runs
    )
    return SimpleNamespace(name="report", model=row, last_run_at=last_run_at)


def write_database_beat(site: Site) -> None:
    open_database_runs(site).record(make_database_entry(datetime(2027, 1, 1, tzinfo=UTC), 3))


def create_task_app(site: Site) -> Celery:
    app = Celery("sample", set_as_current=False)
    configure(app, site.url)
    app.conf.update(result_expires=YEARS)
    site.stack.enter_context(closing(get_shared_client(app)))
    site.stack.enter_context(app)

    @app.task(name="add", shared=False, lazy=False)
    def add(a: Any, b: Any) -> Any:
        return a + b

    return app


def consume(site: Site, app: Celery, *queues: str) -> Callable[[], Any]:
    """Return a function that waits for the next message. Unlike a worker, it ignores countdowns."""
    connection, messages = site.stack.enter_context(app.connection_for_read()), SimpleQueue[Any]()
    declared = [app.amqp.queues[name] for name in queues]
    site.stack.enter_context(connection.Consumer(declared, on_message=messages.put))

    def receive() -> Any:
        while messages.empty():
            connection.drain_events(timeout=HANG_SECONDS)
        return messages.get()

    return receive


def run_task(app: Celery, message: Any) -> None:
    body = message.decode()
    Request(message, app=app, body=body, decoded=True).execute()
    message.ack()


def write_celery(site: Site) -> None:
    app = write_tasks(site)
    receive = consume(site, app, "deadly")
    app.tasks["add"].apply_async((7, 8), task_id="aside", queue="deadly")
    for _ in range(2):
        get_delivery(receive()).settle(Outcome.INTERRUPTED)
    suspect = get_delivery(receive())
    suspect._receiver.record_start(suspect, then=lambda: None)
    wait_for(lambda: site.db.count(prefix="celery/starts/") > 0, "the record of its start")
    suspect.settle(Outcome.DIED)
    get_delivery(receive()).settle(Outcome.SET_ASIDE)
    wait_for(lambda: site.db.count(prefix="celery/aside/") > 0, "the task that is set aside")
    app.control.revoke("revoked")


def write_tasks(site: Site) -> Celery:
    app = create_task_app(site)
    add, receive = app.tasks["add"], consume(site, app, "celery")
    add.apply_async((1, 2), task_id="finished")
    add.apply_async((LARGE, "y"), task_id="large")
    parts = add.s(1, 1).set(task_id="part"), add.s(2, 2).set(queue="later")
    chord(parts, app=app)(add.s([6]).set(task_id="chord"))
    for _ in range(3):
        run_task(app, receive())
    app.backend.mark_as_failure("failed", TypeError("no number"))

    add.apply_async((3, 4), task_id="postponed")
    get_delivery(receive()).settle(Outcome.POSTPONED)
    add.apply_async((5, 6), task_id="held", priority=9, countdown=1)
    get_delivery(receive()).count_failure()
    wait_for(lambda: site.db.count(prefix="celery/failures/") > 0, "the count")
    add.apply_async((LARGE, ""), task_id="split", queue="later")
    (add.s(1, 1).set(queue="later") | add.s(10).set(task_id="chain")).delay()
    wait_for(lambda: site.db.count(prefix="celery/bodies/") == 5, "the acknowledgments")
    return app
