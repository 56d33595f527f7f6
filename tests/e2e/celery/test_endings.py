"""Tasks that end in unusual ways, or reach a time limit while they wait for the store."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest
from celery import chord
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded

from harness.polling import HANG_SECONDS, wait_for
from kvorum.testing import Factory
from tests.e2e.celery.test_claims import count_starts, release, wait_for_start
from tests.e2e.celery.test_sending import QUOTA, fill, free
from tests.e2e.celery.workers import Site, SiteFactory

LIMIT = 8
"""In seconds. It includes the time that it takes to fill the store."""


def start_worker(site: Site, *flags: str) -> subprocess.Popen[str]:
    shutil.copy(Path(__file__).with_name("ending_tasks.py"), site.machine.directory)
    return site.start_worker("--include=ending_tasks", *flags)


@pytest.mark.parametrize(
    "pool",
    [
        "prefork",
        *(
            pytest.param(one, marks=pytest.mark.long)
            for one in ("spawn", "threads", "gevent", "solo")
        ),
    ],
)
def test_task_fails_once_whatever_it_raises(make_site: SiteFactory, pool: str) -> None:
    site = make_site(worker_pool_start_method="spawn" if pool == "spawn" else "fork")
    start_worker(site, f"--pool={pool.replace('spawn', 'prefork')}", "-c1")
    names = [
        "SystemExit",
        "KeyboardInterrupt",
        "CancelledError",
        "GreenletExit",
        "Timeout",
        "WorkerLostError",
    ]
    results = [site.send(task, name) for name in names for task in ("leave", "leave_early")]
    assert site.send("catch_exit").get(HANG_SECONDS) == "caught"
    errback = site.app.signature("tasks.work", (0, "errback"), immutable=True)
    late = [site.send("leave_late", divisor, link_error=errback) for divisor in (1, 0)]
    site.wait_until_drained()
    assert [type(result.result) for result in late] == [int, ZeroDivisionError]
    results.append(site.send("leave", "MemoryError"))  # last, because Celery may exit
    site.wait_until_drained()
    assert {result.state for result in results} == {"FAILURE"}
    starts = count_starts(site)
    assert (starts.pop("SystemExit"), starts.pop("errback")) == (2, 1)
    assert list(starts.values()) == [1] * (len(results) - 1)


@pytest.mark.long
@pytest.mark.parametrize("deduplicates", [False, True])
def test_chord_survives_death_before_its_callback(
    make_site: SiteFactory, deduplicates: bool
) -> None:
    site = make_site(worker_deduplicate_successful_tasks=deduplicates)
    (site.machine.directory / "doomed").touch()
    start_worker(site)
    parts = [site.app.signature("tasks.work", (n, f"part{n}")) for n in (1, 2)]
    assert chord(parts)(site.app.signature("tasks.work", ("sum",))).get(HANG_SECONDS) == 5
    assert not (site.machine.directory / "doomed").exists()


@pytest.mark.long
def test_warm_shutdown_finishes_a_task_that_is_on_its_way(make_site: SiteFactory) -> None:
    site = make_site()
    worker = start_worker(site)
    assert site.app.control.broadcast(
        "stop_at_next_task", reply=True, limit=1, timeout=HANG_SECONDS
    )
    site.send("work", 0, "last")
    assert worker.wait(HANG_SECONDS) == 0
    assert count_starts(site) == {"last": 1}
    assert not site.db.count(prefix="bodies/")


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "gevent", "solo"])
def test_cold_shutdown_fails_no_task(make_site: SiteFactory, pool: str) -> None:
    site = make_site()
    worker = site.start_worker(f"--pool={pool}")
    result = site.send("work", 0, "long", 3)
    wait_for_start(site, "long")
    worker.send_signal(signal.SIGQUIT)
    worker.wait(HANG_SECONDS)
    assert result.state != "FAILURE"
    assert result.successful() or site.db.count(prefix="queues/celery/") == 1


@pytest.mark.long
@pytest.mark.parametrize("limit", ["soft_time_limit", "time_limit"])
def test_tracking_the_start_does_not_postpone_a_limit(make_site: SiteFactory, limit: str) -> None:
    site = make_site(task_track_started=True)
    site.start_worker()
    with pytest.raises((SoftTimeLimitExceeded, TimeLimitExceeded)):
        site.send("work", 0, "slow", 1.8, **{limit: 0.2}).get(HANG_SECONDS)


@pytest.mark.long
def test_task_starts_again_if_its_process_is_terminated(make_site: SiteFactory) -> None:
    site = make_site()
    site.start_worker()
    site.send("work", 0, "long", HANG_SECONDS)
    wait_for_start(site, "long")
    os.kill(site.list_starts("long")[0][1], signal.SIGTERM)
    wait_for_start(site, "long", 2)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["full", "down"])
@pytest.mark.parametrize(
    ("pool", "limit", "error"),
    [
        ("prefork", "time_limit", TimeLimitExceeded),
        ("prefork", "soft_time_limit", SoftTimeLimitExceeded),
        ("spawn", "time_limit", TimeLimitExceeded),
        ("gevent", "time_limit", TimeLimitExceeded),
    ],
)
def test_time_limit_spares_a_task_that_has_returned(
    make_site: SiteFactory,
    kvorum_factory: Factory,
    *,
    fault: str,
    pool: str,
    limit: str,
    error: type[Exception],
) -> None:
    with kvorum_factory.member(quota_backend_bytes=QUOTA) as member:
        method = "spawn" if pool == "spawn" else "fork"
        site = make_site(member.url, worker_pool_start_method=method, **{f"task_{limit}": LIMIT})
        start_worker(site, f"--pool={pool.replace('spawn', 'prefork')}", "-c4")
        link = site.app.signature("tasks.repeat", (2,))
        following = site.app.AsyncResult(link.freeze().id)
        spared = {
            "result": site.send("hold", "result"),
            "link": site.send("hold", "link", link=link),
            "retry": site.send("hold_and_retry", "retry"),
        }
        unfinished = site.send("hold_and_send", "unfinished")
        wait_for(lambda: len(count_starts(site)) == 4, "all tasks to start")
        if fault == "full":
            fill(site, 0.93)
        else:
            member.kill()
        release(site)
        time.sleep(LIMIT + 3)
        if fault == "full":
            free(site)
        else:
            member.restart()
        for name, result in spared.items():
            assert result.get(HANG_SECONDS) == name
        assert following.get(HANG_SECONDS) == "linklink"
        with pytest.raises(error):
            unfinished.get(HANG_SECONDS)
        site.wait_until_drained()
        assert set(count_starts(site).values()) == {1}
