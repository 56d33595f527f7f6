"""Tests of ``run_as_leader`` on both clients."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import Queue
from threading import Event
from typing import Any
from uuid import uuid4

import pytest

from harness.free_ports import free_port
from harness.gevent_support import GEVENT_PATCH_LINE
from harness.hide_nonportable_apis import posix_only
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from kvorum import AsyncClient, AsyncLeadership, Client, Leadership, Put
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio import campaign
from kvorum.client.rpc_methods import ALARM
from kvorum.client.schedule import Schedule

pytestmark = pytest.mark.realtime

WAIT = 30
"""Seconds to wait for something that must happen."""
LONG = 600
"""Seconds that never pass during a test."""


@pytest.fixture(autouse=True)
def _retry_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(campaign, "_MIN_RETRY_SECONDS", 0.01)


class Calls:
    """A job's function that records its calls, and then runs ``body``."""

    def __init__(
        self, body: Callable[[Leadership], object] = lambda lead: lead.sleep(LONG)
    ) -> None:
        self.leads: Queue[Leadership] = Queue()
        self._body = body

    def __call__(self, lead: Leadership) -> None:
        self.leads.put(lead)
        self._body(lead)

    def next(self) -> Leadership:
        return self.leads.get(timeout=WAIT)

    def assert_no_more(self) -> None:
        Event().wait(0.2)
        assert self.leads.empty()


def test_stop_hands_over_after_the_function_has_returned(db: Client) -> None:
    def finish_slowly(lead: Leadership) -> None:
        assert lead.sleep(0)
        has_started.set()
        assert not lead.sleep(LONG)
        second.assert_no_more()
        db.commit(Put("last", "write"), when=lead)

    has_started, second = Event(), Calls()
    job = db.run_as_leader("job", finish_slowly, value="a", ttl=LONG)
    assert has_started.wait(WAIT)
    db.run_as_leader("job", second, value="b")
    waiting = db.run_as_leader("job", second, value="c", ttl=LONG)
    wait_for(lambda: len(db.lead("job").contenders()) == 3, "all candidates")
    waiting.stop()
    gc.collect()  # the second job has no handle
    job.stop()
    assert db.get("last")
    assert second.next().held
    assert db.lead("job").contenders() == ["b"]
    job.stop()


def test_early_return_keeps_the_leadership(db: Client, revoke_lease: Callable[[int], None]) -> None:
    db.run_as_leader("job", calls := Calls(lambda _: None))
    lead = calls.next()
    calls.assert_no_more()
    assert lead.held
    revoke_lease(lead.id)
    assert calls.next().token > lead.token


def test_late_renewal_does_not_leave_an_idle_leader(db: Client) -> None:
    def expire_briefly(lead: Leadership) -> None:
        lead._lock.mark_ended()
        lead.sleep(LONG)
        lead._lock.set_expiry(float("inf"))

    db.run_as_leader("job", calls := Calls(expire_briefly))
    assert calls.next().token < calls.next().token


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_failure_is_logged_and_retried(
    db: Client, caplog: pytest.LogCaptureFixture, error: type[BaseException]
) -> None:
    def fail(_: Leadership) -> None:
        raise error("no reports")

    db.run_as_leader("job", calls := Calls(fail), ttl=LONG)
    for _ in range(6):
        calls.next()
    assert f"{error.__name__}: no reports" in caplog.text
    times = [record.created for record in caplog.records if "has failed" in record.getMessage()]
    assert times[4] - times[3] > 0.06  # the delay has doubled three times


def test_returning_a_coroutine_is_a_failure(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    db.run_as_leader("job", lambda _: asyncio.sleep(0))
    wait_for(lambda: "instead of running it" in caplog.text, "the error")


def test_no_campaign_while_the_previous_call_runs(
    db: Client, revoke_lease: Callable[[int], None], caplog: pytest.LogCaptureFixture
) -> None:
    may_return = Event()
    db.run_as_leader("job", calls := Calls(lambda _: may_return.wait(WAIT)), stop_timeout=0)
    lead = calls.next()
    revoke_lease(lead.id)
    assert not lead.sleep(LONG)
    wait_for(lambda: "no longer leads" in caplog.text, "the warning")
    calls.assert_no_more()
    assert not db.lead("job").locked()
    may_return.set()
    calls.next()


def test_lease_is_not_revoked_after_the_deadline(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    may_return = Event()
    calls = Calls(lambda _: may_return.wait(WAIT))
    job = db.run_as_leader("job", calls, ttl=LONG, stop_timeout=0.05)
    lead = calls.next()
    job.stop()
    assert not lead.held
    assert db.lead("job").locked()
    assert "did not stop in time" in caplog.text
    may_return.set()


@pytest.mark.slow
def test_renewals_end_after_the_deadline_or_a_missed_heartbeat(db: Client) -> None:
    may_return = Event()
    calls = Calls(lambda _: may_return.wait(LONG))
    db.run_as_leader("late", calls, ttl=2)
    calls.next().heartbeat(0.01)
    job = db.run_as_leader("stopped", calls, ttl=2, stop_timeout=0)
    calls.next()
    job.stop()
    wait_for(lambda: not (db.lead("late").locked() or db.lead("stopped").locked()), "the expiry")
    may_return.set()


def test_function_stops_its_own_job(db: Client) -> None:
    def stop_itself(lead: Leadership) -> None:
        handles.get().stop()
        results.put((lead.sleep(0), lead.held))

    handles, results = Queue[Any](), Queue[object]()
    handles.put(db.run_as_leader("job", stop_itself, ttl=LONG))
    assert results.get(timeout=WAIT) == (False, True)
    wait_for(lambda: not db.lead("job").locked(), "the release")


def test_waits_for_servers_and_ends_with_the_cluster(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(f"127.0.0.1:{free_port()}", timeout=0.5) as client:
        session = client._view.session
        session.get_wait_reason = lambda: "the others are starting"
        client.run_as_leader(str(uuid4()), calls := Calls(), ttl=2)
        wait_for(lambda: "the others are starting" in caplog.text, "the warning")
        session.connect(db._view.session.settings)
        lead = calls.next()
        session.fatal_reason = "the data is lost"
        assert not lead.sleep(LONG)
        wait_for(lambda: "stopped permanently: the data is lost" in caplog.text, "the error")


@pytest.mark.slow
def test_resumes_after_a_full_quota_and_an_outage(
    members: MemberFactory, kvorum: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def set_alarm(action: Any) -> None:
        request = pb.AlarmRequest(action=action, memberID=1, alarm=pb.NOSPACE)
        db._transport.run(db._view.call(ALARM, request))

    member = members(kvorum).start()
    with Client(member.endpoint) as db:
        set_alarm(pb.AlarmRequest.ACTIVATE)
        db.run_as_leader("job", calls := Calls(), ttl=2)
        wait_for(lambda: "database space exceeded" in caplog.text, "the warning")
        set_alarm(pb.AlarmRequest.DEACTIVATE)
        lead = calls.next()
        member.pause()
        assert not lead.sleep(LONG)
        member.resume()
        assert calls.next().token > lead.token


def test_invalid_arguments_are_raised_in_the_caller() -> None:
    blocking: Any = Calls()
    coroutine_function: Any = asyncio.sleep
    with Client(f"127.0.0.1:{free_port()}") as db:
        with pytest.raises(ValueError, match="ttl"):
            db.run_as_leader("job", blocking, ttl=0)
        with pytest.raises(TypeError, match="requires an AsyncClient"):
            db.run_as_leader("job", coroutine_function)
    with pytest.raises(RuntimeError, match="closed"):
        db.run_as_leader("job", blocking)
    with pytest.raises(TypeError, match="async def"):
        AsyncClient().run_as_leader("job", blocking)
    with pytest.raises(RuntimeError, match="running event loop"):
        AsyncClient().run_as_leader("job", coroutine_function)


def test_async_job_is_cancelled_by_a_loss_and_signalled_by_close(
    server: MemberProcess, revoke_lease: Callable[[int], None]
) -> None:
    name, client, leads = str(uuid4()), AsyncClient(server.endpoint), asyncio.Queue[int]()
    outcomes: list[object] = []

    async def work(lead: AsyncLeadership) -> None:
        leads.put_nowait(lead.id)
        try:
            await lead.sleep(LONG)
            async with client.lock(f"{name}-lock"):
                outcomes.append(bool(await client.commit(Put(name, ""), when=lead)))
        except asyncio.CancelledError:
            outcomes.append("cancelled")
            raise

    async def main() -> None:
        async with asyncio.timeout(WAIT), client:
            client.run_as_leader(name, work, ttl=LONG)
            revoke_lease(await leads.get())
            await leads.get()

    asyncio.run(main())
    assert outcomes == ["cancelled", True]
    with Client(server.endpoint) as db:
        assert not db.lead(name).locked()


FORK_AND_EXIT_SCRIPT = """
import os, sys, threading, time
from kvorum import Client, Put

def work(lead):
    leads.append(lead)
    started.set()
    lead.sleep(600)
    print("stopping", flush=True)
    with db.lock("other"):
        print(bool(db.commit(Put("last", ""), when=lead)))

db, leads, started = Client(sys.argv[1]).namespace(sys.argv[2]), [], threading.Event()
job = db.run_as_leader("job", work, ttl=600)
modules = set(sys.modules)
started.wait()
# A fork during an import in another thread would leave the module locked.
assert "gevent" in modules or set(sys.modules) == modules, set(sys.modules) - modules
if not (child := os.fork()):
    assert not leads[0].held and not leads[0].sleep(600)
    leads[0]._must_stop.set() if "gevent" in modules else job.stop()
    time.sleep(0.05)
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
assert leads[0].sleep(0) and len(db.lead("job").contenders()) == 1
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first_line", "last_line"),
    [("", ""), ("", "db.close()"), (GEVENT_PATCH_LINE, "")],
    ids=["exit", "close", "gevent"],
)
def test_fork_inherits_nothing_and_exit_waits_for_the_function(
    cluster_url: str, first_line: str, last_line: str
) -> None:
    endpoint, prefix = cluster_url, str(uuid4())
    script = first_line + FORK_AND_EXIT_SCRIPT + last_line
    command = [sys.executable, "-W", "ignore", "-c", script, endpoint, prefix]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (result.stderr, result.stdout) == ("", "stopping\nTrue\n")
    with Client(endpoint) as db:
        assert not db.namespace(prefix).lead("job").locked()


WORKERS_SCRIPT = """
import multiprocessing, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from kvorum import Client

def pool(lead):
    with ThreadPoolExecutor() as executor:
        executor.submit(lambda: (is_leading.set(), lead.sleep(600)))

def child(lead):
    process = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    process.start()
    is_leading.set()
    lead.sleep(600)
    process.kill()

def unrelated_thread(lead):
    is_leading.set()
    lead.sleep(600)

is_leading = threading.Event()
multiprocessing.log_to_stderr(50)  # registers its exit handler

def main(function):
    Client(sys.argv[1]).run_as_leader(sys.argv[3], function, ttl=600)
    is_leading.wait()

if sys.argv[2] == "child_of_worker":
    multiprocessing.get_context("fork").Process(target=main, args=(child,)).start()
else:
    main(globals()[sys.argv[2]])
if sys.argv[2] == "unrelated_thread":
    threading.Thread(target=threading.main_thread().join, name="server").start()
"""


@posix_only("fork")
@pytest.mark.parametrize("function", ["pool", "child", "child_of_worker", "unrelated_thread"])
def test_jobs_stop_with_the_main_thread(cluster_url: str, function: str) -> None:
    name = str(uuid4())
    command = [sys.executable, "-W", "ignore", "-c", WORKERS_SCRIPT, cluster_url, function, name]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=True)
    assert ("server is still running" in result.stderr) == (function == "unrelated_thread")
    with Client(cluster_url) as db:
        assert not db.lead(name).locked()


def run_every(db: Client, interval: float | timedelta, body: Callable[[Leadership], object]) -> Any:
    """Start a periodic job. Return it, and a queue with the times at which its runs were due."""
    dues: Queue[datetime] = Queue()

    def run(lead: Leadership) -> None:
        for due in lead.every(interval):
            dues.put(due)
            body(lead)

    return db.run_as_leader("job", run), dues


def read_schedule(db: Client) -> datetime:
    return Schedule.parse(db.get("job.schedule", default="").text).last


def test_interrupted_run_is_repeated_and_finished_run_is_not(db: Client) -> None:
    job, dues = run_every(db, LONG, lambda lead: lead.sleep(LONG))
    first = dues.get(timeout=WAIT)
    job.stop()
    job, dues = run_every(db, LONG, lambda _: 1 / 0)
    assert dues.get(timeout=WAIT) == dues.get(timeout=WAIT) == first
    job.stop()
    # This one does not notice the stop, so it counts.
    job, dues = run_every(db, LONG, lambda lead: lead._must_stop.wait(WAIT))
    assert dues.get(timeout=WAIT) == first
    job.stop()
    assert read_schedule(db) == first
    job, dues = run_every(db, timedelta(milliseconds=50), lambda lead: lead.sleep(LONG))
    assert dues.get(timeout=WAIT) == first + timedelta(milliseconds=50)


def test_missed_runs_become_one(db: Client) -> None:
    hour = timedelta(hours=1)
    last = datetime.now(UTC) - 5.5 * hour
    db.put("job.schedule", last.isoformat())
    job, dues = run_every(db, hour, lambda lead: lead.heartbeat(LONG))
    wait_for(lambda: read_schedule(db) == last + 5 * hour, "the end of the run")
    assert job._lead._lock._heartbeat_deadline == float("inf")
    job.stop()
    assert list(dues.queue) == [last + hour]


def test_schedule_recovers_from_a_clock_that_was_ahead(db: Client) -> None:
    db.put("job.schedule", "2999-01-01T00:00:00+00:00")
    _, dues = run_every(db, 0.05, lambda lead: lead.sleep(LONG))
    assert dues.get(timeout=WAIT) <= datetime.now(UTC)


def test_former_leader_cannot_record_a_run(db: Client) -> None:
    def lose_key(lead: Leadership) -> None:
        if lead.token == tokens.setdefault("first", lead.token):
            db.delete(lead.key)
        else:
            lead.sleep(LONG)

    tokens: dict[str, int] = {}
    _, dues = run_every(db, LONG, lose_key)
    assert dues.get(timeout=WAIT) == dues.get(timeout=WAIT)


def test_next_leader_applies_the_delay(db: Client) -> None:
    """This is what a process leaves behind if it crashes in the twelfth attempt."""
    now = datetime.now(UTC)
    crashed = Schedule(now - timedelta(days=1), 12, 12, was_interrupted=True)
    db.put("job.schedule", crashed.format())
    _, dues = run_every(db, timedelta(days=1), lambda _: None)
    retry_at = wait_for(
        lambda: Schedule.parse(db.get("job.schedule", default="").text).retry_at or None,
        "the delay",
    )
    assert 1024 <= retry_at - now.timestamp() < 1024 + LONG
    assert dues.empty()


@pytest.mark.parametrize("leave", [False, True])
def test_failing_run_is_given_up(db: Client, caplog: pytest.LogCaptureFixture, leave: bool) -> None:
    def fail_first_run(lead: Leadership) -> None:
        for due in lead.every(0.05):
            dues.append(due)
            if due == dues[0]:
                if leave:
                    return
                raise ValueError("no reports")

    dues: list[datetime] = []
    db.run_as_leader("job", fail_first_run)
    wait_for(lambda: len(dues) > 4, "later runs")
    assert dues[:4] == [dues[0]] * 3 + [dues[0] + timedelta(seconds=0.05)]
    (record,) = [one for one in caplog.records if "giving up the run" in one.getMessage()]
    assert record.levelname == "ERROR"
    assert ("no reports" in record.getMessage()) != leave


def test_job_has_one_schedule(db: Client) -> None:
    db.run_as_leader("job", calls := Calls())
    lead = calls.next()
    for _ in lead.every(LONG):
        with pytest.raises(RuntimeError, match="only one schedule"):
            lead.every(1)
        break
    assert next(lead.every(LONG))


def test_function_that_would_not_run_is_rejected(db: Client) -> None:
    async def callback(*_: object) -> None: ...

    def generator(_: object) -> Any:
        yield

    for call in (
        lambda: db.lock("a", on_lost=callback),
        lambda: db.mirror(on_change=callback).acquire(),
        lambda: db.run_as_leader("a", generator),
        lambda: db.transact(callback),
    ):
        with pytest.raises(TypeError, match=r"plain function|instead of running it"):
            call()
