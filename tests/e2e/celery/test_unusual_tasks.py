"""A worker wraps each task and its requests, which must not change what the task can do."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS
from tests.e2e.celery.workers import Site, SiteFactory

_LATE_MODULE = """
from tasks import app

@app.task(name="tasks.late")
def late():
    raise MemoryError
"""


def start_worker(site: Site, *flags: str) -> None:
    shutil.copy(Path(__file__).with_name("unusual_tasks.py"), site.machine.directory)
    site.start_worker("--include=unusual_tasks", *flags)


@pytest.mark.long
def test_extended_tasks_run(make_site: SiteFactory) -> None:
    site = make_site()
    start_worker(site, "-c1")
    sent = site.send("echo", 1), site.send("double", 1), site.send("create_app")
    results = [one.get(HANG_SECONDS, propagate=False) for one in sent]
    results.append(site.send("double", 2).get(HANG_SECONDS, propagate=False))
    assert results == [1, 4, "other", 6]
    assert len(site.read_journal("accepted")) == 4
    site.send("mixed")
    site.wait_until_drained()
    assert site.read_journal("succeeded") == [["tasks.mixed"]]


@pytest.mark.long
def test_task_that_is_added_later_ends(make_site: SiteFactory) -> None:
    site = make_site(worker_pool_restarts=True)
    start_worker(site, "--pool=threads")
    (site.machine.directory / "late.py").write_text(_LATE_MODULE)
    assert site.app.control.pool_restart(["late"], reply=True, limit=1, timeout=HANG_SECONDS)
    assert isinstance(site.send("late").get(HANG_SECONDS, propagate=False), MemoryError)
    site.wait_until_drained()


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_task_that_runs_alone_can_wait_for_a_subtask(make_site: SiteFactory, pool: str) -> None:
    site = make_site(kvorum_max_crashes=2)
    site.machine.env["TEST_NO_DELAYS"] = "1"
    start_worker(site, f"--pool={pool}")
    results = [site.send("wait_for_subtask", f"parent {n}") for n in range(2)]
    assert [result.get(HANG_SECONDS) for result in results] == [2, 2]
    site.wait_until_drained()
    assert not site.db.count(prefix="starts/")


@pytest.mark.long
def test_long_last_attempt_is_safe_from_a_new_deadly_task(make_site: SiteFactory) -> None:
    site = make_site(kvorum_max_crashes=1)
    site.machine.env["TEST_NO_DELAYS"] = "1"
    start_worker(site, "--pool=threads")
    assert site.send("outlast_patience", "innocent").get(HANG_SECONDS) == "innocent"
