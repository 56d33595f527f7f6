"""The keys of recipes and integrations: earlier versions are read whole, later ones are refused
and left alone, and today's code writes nothing that the newest sample lacks."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.server_fixtures import (  # noqa: F401 - fixtures
    shared_server_factory,
    shared_server_kvorum,
)
from kvorum import Client, Delete, InvalidRequest, Put, RateLimited
from kvorum._common import stored_formats as formats
from kvorum._common.stored_formats import StoredFormat
from kvorum._toolkit import large_values
from kvorum._toolkit.task_queue import sweeper
from kvorum.client.blocking import leader_job
from kvorum.integrations.celery import Entries, TaskQueue, store_format
from kvorum.integrations.celery.beat import calendars
from kvorum.recipes import Counter, Queue, RateLimiter
from kvorum.recipes.blocking import rate_limiter
from tests.integration.hosting.upgrade import recipe_writers as writers
from tests.integration.hosting.upgrade.recipe_samples import Sample, dump_keys, list_shapes
from tests.integration.hosting.upgrade.recipe_writers import YEARS, Site

pytestmark = pytest.mark.realtime

LATER = "is from a later release of Kvorum, and was left as it is"


@pytest.fixture
def site(shared_server_kvorum: MemberProcess) -> Iterator[Site]:  # noqa: F811
    url = f"etcd://{shared_server_kvorum.endpoint}/{uuid4()}/?timeout={HANG_SECONDS}"
    with Client(url) as db, ExitStack() as stack:
        yield Site(db, url, stack)


@pytest.fixture
def load(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Any]:
    """Load a sample, stop the clocks two minutes after it was written, and return what it holds."""

    def load(name: str) -> Any:
        sample = Sample.unpack(name, tmp_path)
        sample.load(site.db)
        now = sample.now + 120

        class Stopped(datetime):
            @classmethod
            def now(cls, tz: Any = None) -> Any:
                return datetime.fromtimestamp(now, tz)

        clock = SimpleNamespace(time=lambda: now, time_ns=lambda: int(now * 1e9))
        monkeypatch.setattr(calendars, "time", clock)
        monkeypatch.setattr(rate_limiter, "time", clock.time)
        monkeypatch.setattr(leader_job, "datetime", Stopped)
        return sample.expected

    return load


def each_sample(format: StoredFormat) -> Any:
    names = [f"{format.name}-{version}" for version in range(1, format.version + 1)]
    return pytest.mark.parametrize("name", names)


# --- earlier versions ---------------------------------------------------------------------------


@each_sample(formats.QUEUE)
def test_queue_has_all_jobs_with_their_attempts(site: Site, load: Any, name: str) -> None:
    for queue_name, expected in load(name).items():
        queue, jobs = Queue(site.db, queue_name), []
        count, failed = queue.count(), queue.failed()
        assert all(map(queue.requeue, failed))
        while queue.count():
            with queue.take(timeout=HANG_SECONDS) as job:
                jobs.append(f"{job.text} {job.attempt}")
        texts = [entry.text for entry in failed.values()]
        assert {"count": count, "failed": texts, "jobs": jobs} == expected


def count_permits(db: Client, limit: int, per: float = YEARS) -> tuple[int, float]:
    """Return how many calls pass, and how long the next one must wait."""
    for passed in range(limit + 1):
        try:
            RateLimiter(db, "sms", limit, per=per).wait(timeout=0)
        except RateLimited as error:
            return passed, error.retry_after
    raise AssertionError("the limit was exceeded")


@each_sample(formats.RATE_LIMITER)
def test_rate_limiter_counts_each_call_once(site: Site, load: Any, name: str) -> None:
    calls = load(name)
    assert count_permits(site.db, calls) == (0, pytest.approx(YEARS - 120, abs=100))
    assert count_permits(site.db, calls + 2)[0] == 2


def put_numbered_calls(db: Client, numbers: range, at: float) -> None:
    db.commit(*(Put(f"sms/calls/{number}", repr(at), ttl=3600) for number in numbers))
    db.put("sms/next", str(numbers.stop), ttl=3600)


def test_numbered_calls_count_until_their_own_time(site: Site, load: Any) -> None:
    load("counter-1")  # for its clock
    put_numbered_calls(site.db, range(60), rate_limiter.time() - 3601)
    put_numbered_calls(site.db, range(60, 120), rate_limiter.time() - 600)
    assert count_permits(site.db, 62, 3600) == (2, pytest.approx(3000))


def test_numbered_calls_survive_an_interruption_and_many_processes(site: Site) -> None:
    put_numbered_calls(site.db, range(100), time.time())
    with patch.object(Client, "put", side_effect=SystemExit), pytest.raises(SystemExit):
        RateLimiter(site.db, "sms", 100, per=3600).wait()
    clients = [site.stack.enter_context(Client(site.url)) for _ in range(4)]
    with ThreadPoolExecutor(len(clients)) as pool:
        assert not any(pool.map(lambda db: count_permits(db, 100, 3600)[0], clients))
    assert count_permits(site.db, 101, 3600)[0] == 1


@each_sample(formats.COUNTER)
def test_counter_continues(site: Site, load: Any, name: str) -> None:
    assert load(name) + 1 == Counter(site.db, "tickets").add()


@each_sample(formats.TYPED_VALUES)
def test_typed_values_are_equal(site: Site, load: Any, name: str) -> None:
    keys = load(name)
    for key, value in zip(keys, writers.TYPED_VALUES, strict=True):
        assert site.db.typed(type(value)).get(key).value == value


@each_sample(formats.EVERY)
def test_every_repeats_only_the_unfinished_run(site: Site, load: Any, name: str) -> None:
    expected, runs = load(name), dict[str, str | None]()

    def work(lead: Any) -> None:
        sleep, waits = lead.sleep, list[float]()
        lead.sleep = lambda seconds: waits.append(seconds) or not any(waits)  # ends the loop
        due = next(lead.every(YEARS // 2), None)
        runs[lead.key.partition("/")[0]] = due and due.isoformat()
        sleep(HANG_SECONDS)

    for job in ("finished", "unfinished"):
        site.stack.callback(site.db.run_as_leader(job, work).stop)
    wait_for(lambda: len(runs) == 2, "both jobs")
    assert runs == {"finished": None, **expected}


def describe_job(job: Any) -> list[str]:
    due = job.next_run_time and job.next_run_time.astimezone(UTC)
    fields = job.id, job.name, job.func_ref, job.args, job.kwargs, repr(job.trigger), due
    return list(map(str, (*fields, job.coalesce, job.max_instances, job.misfire_grace_time)))


@each_sample(formats.APSCHEDULER)
def test_apscheduler_has_all_jobs_and_runs(
    site: Site, load: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A job names its function's module, as it was called when the sample was written."""
    expected = load(name)
    functions = [function for _, _, function, *_ in expected["jobs"] if function.endswith(":hang")]
    for function in functions:
        monkeypatch.setitem(sys.modules, function.partition(":")[0], writers)
    scheduler = writers.open_scheduler(site, *functions)
    assert sorted(map(describe_job, scheduler.get_jobs())) == expected["jobs"]
    claimable = scheduler._lookup_jobstore("default")._claims._iter_claimable_jobs()
    assert [job.id for entry, job in claimable if "runs/" in entry.key] == expected["repeated"]


@each_sample(formats.BEAT)
def test_beat_sends_the_runs_that_it_has_missed(site: Site, load: Any, name: str) -> None:
    expected, app = load(name), writers.create_beat_app(site)
    sent = writers.start_beat(site, app)
    wait_for(lambda: len(sent) >= len(expected["sent"]), "the runs")
    with closing(Entries(app)) as entries:
        found = {"args": entries["stored"]["args"], "disabled": entries.disabled()}
    assert found | {"sent": sorted(entry.name for entry in sent)} == expected


def test_beat_sends_entries_with_options_that_were_once_ignored(site: Site, load: Any) -> None:
    load("beat-1")
    key = "celery/beat/entries/stored"
    ignored = {"task_id": "a", "retry": True, "timezone": "UTC", "headers": {"due": 0, "b": 1}}
    site.db.put(key, json.dumps(site.db.get(key).json() | {"options": ignored}))
    sent = writers.start_beat(site, writers.create_beat_app(site))
    wait_for(lambda: any(entry.name == "stored" for entry in sent), "the run")


@each_sample(formats.DATABASE_BEAT)
def test_row_catches_up_with_its_recorded_run(site: Site, load: Any, name: str) -> None:
    expected, runs = load(name), writers.open_database_runs(site)
    entry = writers.make_database_entry(datetime(2020, 1, 1, tzinfo=UTC), 0)
    with patch.object(runs, "save"):
        assert runs.catch_up(entry)
    assert [entry.last_run_at.isoformat(), entry.total_run_count] == expected


@each_sample(formats.CELERY)
def test_celery_finishes_all_tasks(
    site: Site, load: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeper, "GRACE_SECONDS", 0)
    expected, app = load(name), writers.create_task_app(site)
    assert TaskQueue(app, "deadly").requeue("aside") == ("aside" in expected)
    receive = writers.consume(site, app, "celery", "later", "deadly")
    results = {id: app.AsyncResult(id) for id in expected}
    while not all(result.ready() for result in results.values()):
        writers.run_task(app, receive())
    assert {
        id: type(one.result).__name__ if one.failed() else str(one.result)
        for id, one in results.items()
    } == expected


@each_sample(formats.LARGE_VALUES)
def test_large_values_are_whole(site: Site, load: Any, name: str) -> None:
    for key, size in load(name).items():
        assert large_values.read(site.db, site.db.get(key)) == b"x" * size


@each_sample(formats.DJANGO_CACHE)
def test_cache_has_all_entries(site: Site, load: Any, name: str) -> None:
    cache, key = writers.open_cache(site), "django/cache/generation"
    cache.set("first", 0)
    generation, expected = site.db.get(key), load(name)
    site.db.put(key, generation.raw)  # or the entries would count as restored from a backup
    assert cache.get_many(expected) == expected


# --- today's version ----------------------------------------------------------------------------

KEY_FORMATS = [
    *(formats.QUEUE, formats.RATE_LIMITER, formats.COUNTER, formats.EVERY, formats.TYPED_VALUES),
    *(formats.APSCHEDULER, formats.BEAT, formats.DATABASE_BEAT, formats.CELERY),
    *(formats.LARGE_VALUES, formats.DJANGO_CACHE),
]


@pytest.mark.parametrize("format", KEY_FORMATS, ids=lambda one: one.name)
def test_newest_sample_has_every_shape_that_is_written(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, format: StoredFormat
) -> None:
    """If this fails, raise the format's version, and add a sample."""
    monkeypatch.setattr("socket.gethostname", lambda: "host")
    getattr(writers, f"write_{format.name.replace('-', '_')}")(site)
    written = list_shapes(dump_keys(site.db))
    sample = Sample.unpack(f"{format.name}-{format.version}", tmp_path)
    assert written
    assert written - list_shapes(sample.keys) == set()


# --- later versions -----------------------------------------------------------------------------


def assert_refused(site: Site, *calls: Callable[[], object]) -> None:
    before = list_lasting_keys(site)
    for call in calls:
        with pytest.raises(InvalidRequest, match=LATER):
            call()
    assert list_lasting_keys(site) == before


def list_lasting_keys(site: Site) -> list[Any]:
    """Leave out the keys with which running processes announce themselves."""
    return [one for one in dump_keys(site.db) if not 0 < one.ttl <= writers.TTL]


def take_job(queue: Queue[bytes]) -> None:
    with queue.take(timeout=HANG_SECONDS):
        pass


def test_later_queue(site: Site, load: Any) -> None:
    load("queue-3")
    queue = Queue(site.db, "failed")
    (id,) = queue.failed()
    site.db.put_many({"failed/format": "99", "mails/format": "99"})
    assert_refused(site, queue.count, queue.failed, lambda: queue.requeue(id))
    assert_refused(site, lambda: queue.put("a"), lambda: take_job(Queue(site.db, "mails")))


def test_waiting_worker_notices_a_later_queue(site: Site) -> None:
    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(take_job, Queue(site.db, "mails"))
        wait_for(lambda: site.db.count(prefix="mails/waiting/") > 0, "the worker")
        site.db.put("mails/format", "99")
        assert_refused(site, worker.result)


def test_later_rate_limiter(site: Site, load: Any) -> None:
    load("rate-limiter-1")
    site.db.put("sms/format", "99")
    assert_refused(site, RateLimiter(site.db, "sms", 9, per=YEARS).wait)


def test_later_schedule_of_a_leader_job(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.db.put("job.schedule", 'anything\n{"version": 99}')
    runs: list[datetime] = []
    site.stack.callback(site.db.run_as_leader("job", lambda one: runs.extend(one.every(1))).stop)
    wait_for(lambda: LATER in caplog.text, "the error")
    assert (runs, site.db.get("job.schedule").version) == ([], 1)


def test_later_job_store(site: Site, load: Any, caplog: pytest.LogCaptureFixture) -> None:
    load("apscheduler-2")
    store = (scheduler := writers.open_scheduler(site))._lookup_jobstore("default")
    job = scheduler.get_job("two")
    site.db.put("apscheduler/format", "99")
    assert_refused(
        site,
        scheduler.get_jobs,
        scheduler.remove_all_jobs,
        job.remove,
        job.resume,
        lambda: store.update_job(job),
        lambda: scheduler.add_job("textwrap:fill", args=["a"]),
    )
    before = dump_keys(site.db)
    store._claims._mirror.wait(timeout=HANG_SECONDS)
    assert store.get_due_jobs(job.trigger.start_date + timedelta(days=2)) == []
    assert LATER in caplog.text
    assert dump_keys(site.db) == before


@pytest.mark.parametrize("is_running", [False, True])
def test_later_beat(
    site: Site, load: Any, caplog: pytest.LogCaptureFixture, is_running: bool
) -> None:
    load("beat-2")
    app = writers.create_beat_app(site)
    if is_running:
        sent = writers.start_beat(site, app)
        wait_for(lambda: len(sent) == 3, "the runs")
    site.db.commit(Put("celery/beat/format", "99"), Delete("celery/beat/disabled/disabled"))
    before = list_lasting_keys(site)
    if not is_running:
        writers.start_beat(site, app)
    wait_for(lambda: LATER in caplog.text, "the error")
    assert list_lasting_keys(site) == before
    with closing(Entries(app)) as entries:
        assert_refused(
            site,
            entries.clear,
            entries.disabled,
            lambda: entries["stored"],
            lambda: entries.disable("stored"),
            lambda: entries.update(stored={"task": "a", "schedule": 1}),
        )


def test_later_tasks_and_results(site: Site, load: Any) -> None:
    load("celery-2")
    site.db.put("celery/format", "99")
    app = writers.create_task_app(site)
    result = app.AsyncResult("finished")
    assert_refused(
        site,
        lambda: app.tasks["add"].delay(1, 2),
        lambda: writers.consume(site, app, "celery")(),
        lambda: result.get(HANG_SECONDS),
        lambda: result.state,
        result.forget,
        lambda: app.backend.mark_as_done("failed", 1),
        app.control.purge,
    )


def test_running_senders_and_consumers_notice_later_tasks(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only their own requests stop them, because they have checked the format before."""
    monkeypatch.setattr(store_format, "_FORMAT_VALID_SECONDS", YEARS)
    app = writers.create_task_app(site)
    receive = writers.consume(site, app, "celery")
    app.tasks["add"].delay(1, 2)
    receive()
    ops = Put("format", "99"), Put("queues/fence", ""), Delete(prefix="state/alive/")
    site.db.namespace("celery/").commit(*ops)
    assert_refused(site, lambda: app.tasks["add"].delay(1, 2), receive)


def test_later_cache(site: Site) -> None:
    cache = writers.open_cache(site)
    cache.set("visits", 0, None)
    site.db.put("django/cache/format", "99")
    assert_refused(
        site,
        lambda: cache.set("visits", 1),
        lambda: cache.get_many(["visits", "other"]),
        lambda: cache.add("other", 1),
        lambda: cache.incr("visits"),
        lambda: cache.touch("visits"),
        lambda: cache.delete("visits"),
        lambda: cache.delete_many(["visits"]),
        cache.clear,
    )
