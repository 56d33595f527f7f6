"""Tasks that exit, or reach a time limit while they wait for the store."""

from __future__ import annotations

import os
import shutil
import signal
import time
from pathlib import Path

import pytest
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded

from kvorum.testing import Factory
from tests.e2e.celery.test_claims import count_starts, release, wait_for_start
from tests.e2e.celery.test_sending import QUOTA, fill, free
from tests.e2e.celery.workers import Site, SiteFactory
from tests.harness.polling import HANG_SECONDS, wait_for

LIMIT = 8
"""In seconds. It includes the time that it takes to fill the store."""


def start_worker(site: Site, *flags: str) -> None:
    shutil.copy(Path(__file__).with_name("ending_tasks.py"), site.machine.directory)
    site.start_worker("--include=ending_tasks", *flags)


@pytest.mark.parametrize(
    "pool",
    ["prefork", *(pytest.param(one, marks=pytest.mark.long) for one in ("threads", "gevent"))],
)
def test_task_that_exits_fails_once(make_site: SiteFactory, pool: str) -> None:
    site = make_site()
    start_worker(site, f"--pool={pool}")
    for name in ("exited", "canceled"):
        with pytest.raises(RuntimeError, match="the task has raised"):
            site.send("leave", name).get(HANG_SECONDS)
    assert site.send("catch_exit").get(HANG_SECONDS) == "caught"
    site.wait_until_drained()
    assert count_starts(site) == {"exited": 1, "canceled": 1, "nested": 1}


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
        site = make_site(member.url, **{f"task_{limit}": LIMIT})
        start_worker(site, f"--pool={pool}", "-c4")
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
