"""Real workers that lose their leases or connections, or receive tasks that they do not know."""

from __future__ import annotations

import signal
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest
from celery.exceptions import NotRegistered

from harness.member_process import MemberFactory
from harness.polling import HANG_SECONDS, wait_for
from kvorum import Delete, Put
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.testing import Factory
from tests.e2e.celery.workers import Site, SiteFactory, signal_worker, stop_warmly

TTL = 2
RESTORE_FLAGS = ("--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise-peer-urls=")
POOLS = [
    "prefork",
    *(pytest.param(pool, marks=pytest.mark.long) for pool in ("threads", "solo", "gevent")),
]


def wait_for_start(site: Site, name: str, times: int = 1) -> None:
    wait_for(lambda: len(site.list_starts(name)) >= times, f"the task {name}")


def count_starts(site: Site) -> Counter[str]:
    return Counter(name for name, *_ in site.read_journal("started"))


def read_log(site: Site) -> str:
    return (site.machine.directory / "worker0.log").read_text()


def release(site: Site) -> None:
    (site.machine.directory / "released").touch()


def fill_worker(site: Site) -> list[str]:
    """Send a task that runs until it is released, and return the names of those that wait."""
    site.send("hold", "running")
    wait_for_start(site, "running")
    site.send("work", 0, "scheduled", countdown=TTL)
    for name in ("first", "second"):
        site.send("work", 0, name)
    wait_for(lambda: site.db.count(prefix="claims/") == 4, "the claims")
    return ["scheduled", "first", "second"]


@pytest.mark.parametrize("pool", POOLS)
def test_tasks_that_were_taken_over_do_not_start(make_site: SiteFactory, pool: str) -> None:
    site = make_site(kvorum_ttl=TTL)
    frozen = site.start_worker(f"--pool={pool}", "-c1")
    waiting = fill_worker(site)
    signal_worker(frozen, signal.SIGSTOP)
    site.start_worker()
    for name in waiting:
        wait_for_start(site, name)
    wait_for_start(site, "running", 2)
    signal_worker(frozen, signal.SIGCONT)
    release(site)
    site.wait_until_drained()
    site.app.control.cancel_consumer(
        "celery", destination=["celery@worker1"], reply=True, timeout=HANG_SECONDS
    )
    assert site.send("work", 0, "afterward").get(HANG_SECONDS) == 1
    stop_warmly(frozen)
    assert count_starts(site) == {"running": 2, "afterward": 1, **dict.fromkeys(waiting, 1)}


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_outage_repeats_nothing(make_site: SiteFactory, kvorum_factory: Factory, pool: str) -> None:
    with kvorum_factory.member() as member:
        site = make_site(member.url, kvorum_ttl=TTL)
        site.start_worker(f"--pool={pool}", "-c1")
        waiting = fill_worker(site)
        site.start_worker()
        member.kill()
        wait_for(lambda: "lost its lease" in read_log(site), "the loss of the lease")
        member.restart()
        site.send("work", 0, "afterward")
        time.sleep(4 * TTL)  # until the old leases have expired, and the sweepers have waited
        release(site)
        site.wait_until_drained()
        assert count_starts(site) == dict.fromkeys(["running", "afterward", *waiting], 1)


@pytest.mark.long
def test_task_that_blocks_the_interpreter_runs_once(make_site: SiteFactory) -> None:
    site = make_site(kvorum_ttl=TTL)
    site.start_worker("--pool=gevent", "-c1")
    site.send("block", "blocking", 3 * TTL)
    site.send("work", 0, "next")
    site.wait_until_drained()
    assert "lost its lease" in read_log(site)
    assert count_starts(site) == {"blocking": 1, "next": 1}


@pytest.mark.long
@pytest.mark.parametrize(("pool", "starts"), [("prefork", 2), ("gevent", 2), ("threads", 1)])
def test_running_tasks_can_be_canceled_with_the_lease(
    make_site: SiteFactory, kvorum_factory: Factory, pool: str, starts: int
) -> None:
    with kvorum_factory.member() as member:
        site = make_site(
            member.url, kvorum_ttl=TTL, worker_cancel_long_running_tasks_on_connection_loss=True
        )
        site.start_worker(f"--pool={pool}")
        results = [site.send("hold", name) for name in "ab"]
        for name in "ab":
            wait_for_start(site, name)
        member.kill()
        wait_for(lambda: "lost its lease" in read_log(site), "the loss of the lease")
        wait_for(
            lambda: read_log(site).count("is canceled") == 2 * (starts - 1), "the cancellation"
        )
        member.restart()
        for name in "ab":
            wait_for_start(site, name, starts)
        release(site)
        assert [result.get(HANG_SECONDS) for result in results] == ["a", "b"]
        site.wait_until_drained()
        assert count_starts(site) == {"a": starts, "b": starts}


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_new_connection_keeps_running_tasks(make_site: SiteFactory, pool: str) -> None:
    site = make_site()
    worker = site.start_worker(f"--pool={pool}", "-c1")
    waiting = fill_worker(site)
    site.app.control.broadcast("break_connection")
    received = 7 if pool == "prefork" else 5  # the threads keep their own queue
    wait_for(lambda: read_log(site).count("] received") >= received, "the waiting tasks to return")
    release(site)
    site.wait_until_drained()
    stop_warmly(worker)
    assert count_starts(site) == dict.fromkeys(["running", *waiting], 1)


@pytest.mark.long
@pytest.mark.parametrize("is_bumped", [False, True])
@pytest.mark.parametrize("has_lease", [False, True])
def test_restore_runs_the_claimed_tasks_again(
    make_site: SiteFactory,
    shared_server_factory: MemberFactory,
    kvorum: Path,
    tmp_path: Path,
    is_bumped: bool,
    has_lease: bool,
) -> None:
    """Without ``has_lease``, the backup only has the claims of a previous worker."""
    member = shared_server_factory(kvorum).start()
    site = make_site(f"etcd://{member.endpoint}/", kvorum_ttl=5 * TTL)
    worker = site.start_worker("--pool=threads")
    site.send("hold", "task")
    wait_for_start(site, "task")
    site.db.cluster.snapshot(tmp_path / "backup.db")
    release(site)
    site.wait_until_drained()
    if not has_lease:
        stop_warmly(worker)
        site.start_worker("--pool=threads")
    member.kill()
    member.data_dir = tmp_path / "restored"
    flags = [flag for flag in member.build_command() if flag.startswith(RESTORE_FLAGS)]
    flags += ["--bump-revision=1000000", "--mark-compacted"] * is_bumped
    restore = [f"{kvorum}utl", "snapshot", "restore", tmp_path / "backup.db", *flags]
    subprocess.run(restore, check=True, capture_output=True)
    member.start()
    wait_for_start(site, "task", 2)
    site.wait_until_drained()


def test_unknown_task_waits_for_another_worker_for_a_day(make_site: SiteFactory) -> None:
    site = make_site()
    unknown = site.send("unknown")
    (entry,) = site.db.range(prefix="queues/celery/")
    old = Ticket.parse(entry.key)._replace(eta=-int(time.time() - 24 * 3600))
    site.db.commit(Delete(entry.key), Put(f"queues/{old}", ""))
    new = site.send("added_later")
    site.start_worker("--pool=solo")
    with pytest.raises(NotRegistered):
        unknown.get(HANG_SECONDS)
    wait_for(lambda: "does not know the task 'tasks.added_later'" in read_log(site), "the warning")
    assert new.state == "PENDING"
    site.machine.env["TEST_NEW_RELEASE"] = "1"
    site.start_worker("--pool=solo")
    assert new.get(HANG_SECONDS) == "new"
    site.wait_until_drained()
