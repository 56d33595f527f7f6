"""Tasks that keep killing their process, and their neighbors."""

from __future__ import annotations

import signal

import pytest
from celery import chord
from celery.exceptions import ChordError, WorkerLostError

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Delete
from kvorum._toolkit.task_queue.tickets import Ticket
from tests.e2e.celery.test_claims import count_starts, release
from tests.e2e.celery.workers import Site, SiteFactory, signal_worker


def list_set_aside(site: Site) -> list[Ticket]:
    return [Ticket.parse(entry.key) for entry in site.db.range(prefix="aside/")]


@pytest.mark.long
def test_deadly_task_fails_and_can_be_retried(make_site: SiteFactory) -> None:
    site = make_site(kvorum_max_crashes=3)
    site.machine.env["TEST_NO_DELAYS"] = "1"
    site.start_worker()
    errback = site.app.signature("tasks.work", (0, "errback"), immutable=True)
    deadly = site.app.signature("tasks.kill", ("deadly", "child"), link_error=errback)
    result = chord([deadly])(site.app.signature("tasks.work", ("callback",)))
    assert isinstance(result.get(HANG_SECONDS, propagate=False), ChordError)
    wait_for(lambda: bool(list_set_aside(site) and site.list_starts("errback")), "the errback")
    assert isinstance(result.parent[0].result, WorkerLostError)
    assert count_starts(site) == {"deadly": 2 + 3, "errback": 1}

    (ticket,) = list_set_aside(site)
    assert site.db.get(ticket.starts_key).raw == b"3"
    release(site)
    retry = ticket._replace(interruptions=1).enqueue()
    site.db.commit(Delete(f"aside/{ticket}"), Delete(ticket.starts_key), retry)
    site.wait_until_drained()
    assert count_starts(site)["deadly"] == 6


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_requeued_task_is_not_set_aside(make_site: SiteFactory, pool: str) -> None:
    site = make_site(kvorum_max_crashes=1)
    site.machine.env["TEST_NO_DELAYS"] = "1"
    site.start_worker(f"--pool={pool}")
    assert site.send("reject", 6).get(HANG_SECONDS) == 6
    site.wait_until_drained()
    assert not site.db.count(prefix="starts/")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("pool", "bug"),
    [
        *((pool, "") for pool in ("threads", "gevent", "solo", "prefork")),
        ("threads", "suspects are never alone"),
    ],
)
def test_neighbors_are_not_set_aside(make_site: SiteFactory, pool: str, bug: str) -> None:
    """They take longer than the deadly task, so they never finish beside it."""
    site = make_site(kvorum_max_crashes=3, kvorum_ttl=5)
    site.machine.env |= {"TEST_NO_DELAYS": "1", "TEST_CELERY_BUG": bug}
    results = [
        site.send("work", 0, "before", 3),
        site.send("kill", "deadly", "worker" if pool == "prefork" else "child", 0.5),
        site.send("work", 0, "after", 3),
    ]
    worker = site.start_worker(f"--pool={pool}", "-c3", wait=False)

    def restart_until_done() -> bool:
        nonlocal worker
        if worker.poll() is not None:
            signal_worker(worker, signal.SIGKILL)
            worker = site.start_worker(f"--pool={pool}", "-c3", wait=False)
        return site.db.count(prefix="bodies/") == len(list_set_aside(site))

    wait_for(restart_until_done, "all tasks to end", timeout=500, interval=0.2)
    is_fair = [result.state for result in results] == ["SUCCESS", "FAILURE", "SUCCESS"]
    assert is_fair != bool(bug)
    assert site.db.count(prefix="starts/") == len(list_set_aside(site))
