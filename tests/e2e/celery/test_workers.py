"""What the page on Celery promises, with real workers."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest
from celery import chord, group
from celery.exceptions import TaskRevokedError, TimeLimitExceeded

from harness.polling import HANG_SECONDS, LONG_TTL, wait_for
from kvorum import QuotaExceeded
from kvorum.testing import Factory
from tests.e2e.celery.workers import SiteFactory, signal_worker, stop_warmly


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_pool_runs_all_shapes_and_stops_warmly(make_site: SiteFactory, pool: str) -> None:
    site = make_site()
    worker, work = site.start_worker(f"--pool={pool}"), site.app.signature("tasks.work")
    parts = [work.clone((n, f"part{n}")) for n in range(40)]
    assert group(parts, app=site.app)().get(HANG_SECONDS) == list(range(1, 41))
    assert chord(parts, work.clone(("sum",)), app=site.app)().get(HANG_SECONDS) == 820
    assert site.send("fail", 2).get(HANG_SECONDS) == 2
    with pytest.raises(KeyError, match="missing"):
        site.send("fail", 3).get(HANG_SECONDS)
    assert site.app.control.ping(timeout=HANG_SECONDS, limit=1)
    running, later = (
        site.send("work", 1, "running", 1),
        site.send("work", 1, "later", countdown=600),
    )
    wait_for(lambda: site.list_starts("running") or None, "the task")
    stop_warmly(worker)
    assert (running.state, later.state) == ("SUCCESS", "PENDING")
    assert (site.db.count(prefix="queues/celery/"), site.db.count(prefix="bodies/")) == (1, 1)
    assert not site.db.count(prefix="state/") + site.db.count(prefix="chords/")


def test_chord_starts_while_it_is_generated_and_raises_its_cause(make_site: SiteFactory) -> None:
    site = make_site()
    site.start_worker()
    work = site.app.signature("tasks.work")

    def generate_parts() -> Iterator[Any]:
        yield from (work.clone((n, f"part{n}")) for n in range(5))  # Celery looks ahead
        wait_for(lambda: site.list_starts("part0") or None, "the first part")
        yield site.app.signature("tasks.fail", (3,))

    with pytest.raises(KeyError, match="missing"):
        chord(generate_parts(), work.clone(("sum",)), app=site.app)().get(HANG_SECONDS, interval=60)


def test_priorities_routes_expiry_limits_and_revocation(make_site: SiteFactory) -> None:
    site = make_site(worker_prefetch_multiplier=1)
    for priority in (0, 9, 5):
        site.send("work", 0, f"priority{priority}", priority=priority)
    other = site.send("work", 0, "other", queue="a/b c")
    expired = site.send("work", 0, "expired", expires=0.01)
    site.start_worker("-c1")
    with pytest.raises(TaskRevokedError):
        expired.get(HANG_SECONDS)
    assert [name for name, *_ in site.read_journal("started")] == [
        f"priority{n}" for n in (9, 5, 0)
    ]
    site.app.control.add_consumer("a/b c", reply=True, timeout=HANG_SECONDS, limit=1)
    assert other.get(HANG_SECONDS) == 1
    with pytest.raises(TimeLimitExceeded):
        site.send("work", 0, "slow", 600, time_limit=0.5).get(HANG_SECONDS)
    revoked = site.send("work", 0, "revoked", 600)
    wait_for(lambda: site.list_starts("revoked") or None, "the task")
    revoked.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        revoked.get(HANG_SECONDS)
    site.wait_until_drained()


def test_events_reach_a_monitor(make_site: SiteFactory) -> None:
    site, seen = make_site(), set()
    site.start_worker("-E")
    with site.app.connection() as connection:
        receiver = site.app.events.Receiver(connection, {"*": lambda one: seen.add(one["type"])})
        for number, _ in enumerate(receiver.itercapture(timeout=HANG_SECONDS)):
            if not number:
                site.send("work", 0, "task")
            if seen >= {"worker-heartbeat", "task-received", "task-started", "task-succeeded"}:
                return


@pytest.mark.parametrize("ttls", [2, pytest.param(10, marks=pytest.mark.long)])
def test_claim_lasts_as_long_as_its_worker(make_site: SiteFactory, ttls: int) -> None:
    site = make_site(kvorum_ttl=(ttl := 3))
    site.start_worker()
    site.start_worker()
    results = (
        site.send("work", 0, "long", ttls * ttl),
        site.send("work", 0, "late", countdown=ttls * ttl),
    )
    assert [result.get(HANG_SECONDS + ttls * ttl) for result in results] == [1, 1]
    site.wait_until_drained()
    assert len(site.read_journal("started")) == 2


def test_task_of_a_killed_worker_does_not_wait_for_the_ttl(make_site: SiteFactory) -> None:
    site = make_site(kvorum_ttl=LONG_TTL)
    first = site.start_worker()
    site.send("work", 0, "task", 600)
    wait_for(lambda: site.list_starts("task") or None, "the task")
    site.start_worker()
    signal_worker(first, signal.SIGKILL)
    killed_at = time.monotonic()
    wait_for(lambda: len(site.list_starts("task")) == 2, "the repetition")
    print(f"it has started again after {site.list_starts('task')[1][0] - killed_at:.2f} s")


@pytest.mark.long
@pytest.mark.parametrize("victim", ["child", "worker"])
def test_deadly_message_is_delayed(make_site: SiteFactory, victim: str) -> None:
    site = make_site(worker_prefetch_multiplier=8)
    site.send("kill", "deadly", victim)
    others = [site.send("work", n, f"other{n}", 0.1) for n in range(10)]
    worker = site.start_worker(wait=False)

    def restart_until_done() -> bool:
        nonlocal worker
        if worker.poll() is not None:
            signal_worker(worker, signal.SIGKILL)
            worker = site.start_worker(wait=False)
        return len(site.list_starts("deadly")) > 5 and all(result.ready() for result in others)

    wait_for(restart_until_done, "the other tasks", timeout=4 * HANG_SECONDS)
    gaps = [later[0] - earlier[0] for earlier, later in pairwise(site.list_starts("deadly"))]
    assert all(gap >= 2**number / 2 for number, gap in enumerate(gaps[1:]))
    assert all(result.successful() for result in others)
    wait_for(lambda: site.db.count(prefix="bodies/") == 1, "only the deadly message to be left")


def test_worker_claims_more_messages_than_fit_into_a_request(make_site: SiteFactory) -> None:
    site = make_site()
    results = [site.send("repeat", "x" * 400_000, 0) for _ in range(8)]
    site.start_worker("--prefetch-multiplier=16")
    assert [result.get(HANG_SECONDS) for result in results] == [""] * 8


def test_full_store_refuses_tasks_but_keeps_working(
    make_site: SiteFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(quota_backend_bytes=16 << 20) as member:
        site, results = make_site(member.url), []
        with pytest.raises(QuotaExceeded, match="accepts no more tasks"):
            results.extend(site.send("repeat", "x" * 10_000, 0) for _ in range(2000))
        with site.db.lock("lock"):
            site.start_worker()
            assert results[-1].get(HANG_SECONDS) == ""
        site.wait_until_drained()
        assert not site.db.cluster.status()[0].alarms


def test_solo_pool_acknowledges_each_task_before_the_next(make_site: SiteFactory) -> None:
    site = make_site()
    for name, seconds in (("first", 0), ("second", 600)):
        site.send("work", 0, name, seconds)
    site.start_worker("--pool=solo")
    wait_for(lambda: site.list_starts("second") or None, "the second task")
    wait_for(lambda: site.db.count(prefix="bodies/") == 1, "the acknowledgment")


def test_many_messages_return_without_stalling_the_worker(make_site: SiteFactory) -> None:
    site = make_site()
    first = site.start_worker()
    for number in range(count := 500):
        site.send("work", 0, f"later{number}", countdown=600)
    wait_for(lambda: site.db.count(prefix="claims/") == count, "the claims")
    site.start_worker()
    signal_worker(first, signal.SIGKILL)
    assert site.send("work", 0, "now").get(HANG_SECONDS) == 1
    wait_for(lambda: site.db.count(prefix="state/") == 2, "the dead worker to be forgotten")
    wait_for(lambda: site.db.count(prefix="claims/") == count, "the claims")
    assert not site.db.count(prefix="state/delayed/")


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"broker_transport_options": {"priority_steps": [0, 1]}}, "priority_steps"),
        ({"broker_url": "memory://"}, "broker_url is set"),
        ({"broker_write_url": "memory://"}, "broker_write_url is set"),
        ({"worker_disable_prefetch": True}, "worker_disable_prefetch"),
    ],
)
def test_what_is_not_supported_is_refused(
    make_site: SiteFactory, settings: object, name: str
) -> None:
    site = make_site()
    site.machine.env["TEST_SETTINGS"] = json.dumps(settings)
    assert site.start_worker(wait=False).wait(HANG_SECONDS)
    assert name in (site.machine.directory / "worker0.log").read_text()
