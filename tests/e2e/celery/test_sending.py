"""What senders can rely on when messages are large, the store is full, or a queue is temporary."""

from __future__ import annotations

import shutil
import time
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from kombu.exceptions import OperationalError

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import InvalidRequest, QuotaExceeded
from kvorum._toolkit.space import Level, get_usage
from kvorum.testing import Factory
from tests.e2e.celery.sending_tasks import add_queues
from tests.e2e.celery.workers import Site, SiteFactory

QUOTA = 16 << 20


def extend(site: Site, *steps: str) -> Site:
    """Let the site's workers call these functions of `sending_tasks`."""
    directory = site.machine.directory
    shutil.copy(Path(__file__).with_name("sending_tasks.py"), directory)
    with (directory / "tasks.py").open("a") as module:
        module.write("import sending_tasks\n")
        module.writelines(f"sending_tasks.{step}(app)\n" for step in steps)
    return site


def wait_for_file(site: Site, name: str) -> None:
    wait_for((site.machine.directory / name).exists, f"the file {name}")


def fill(site: Site, share: float) -> None:
    """Write other keys until they take this share of the quota."""

    def is_full() -> bool:
        missing = share * QUOTA - get_usage(site.db).used
        for _ in range(int(missing * 0.9) // 50_000):
            site.db.put(f"other/{time.monotonic_ns()}", bytes(50_000))
        return missing < 100_000

    wait_for(is_full, "the store to fill", interval=1.1)


def free(site: Site) -> None:
    site.db.delete(prefix="other/")
    site.db.cluster.compact(site.db.put("last", ""))


def test_backlog_does_not_block_the_only_slot(
    make_site: SiteFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(quota_backend_bytes=QUOTA) as member:
        site = extend(make_site(member.url), "add_tasks")
        result = site.send("spread", 10, QUOTA // 35)  # 57% of the quota
        site.start_worker("--concurrency=1")
        assert site.app.AsyncResult(result.get(HANG_SECONDS)).get(HANG_SECONDS) == [""] * 10


def test_next_task_waits_for_space_but_the_main_process_does_not(
    make_site: SiteFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(quota_backend_bytes=QUOTA) as member:
        site = extend(make_site(member.url), "add_tasks")
        site.start_worker()
        errback, link = (
            site.app.signature("tasks.touch", (name,), immutable=True)
            for name in ("errback", "next")
        )
        site.send("wait_for_file", "go", link=link)
        site.send("wait_for_file", "never", link_error=errback, time_limit=8)
        wait_for(lambda: site.db.count(prefix="claims/") == 2, "both tasks to start")
        fill(site, 0.93)
        with pytest.raises(QuotaExceeded, match="accepts no more tasks"):
            site.send("touch", "refused")
        (site.machine.directory / "go").touch()
        log = site.machine.directory / "worker0.log"
        wait_for(lambda: "waiting for space" in log.read_text(), "the next task to wait")
        wait_for(lambda: site.db.count(prefix="queues/celery/"), "the errback to be sent")
        site.app.control.revoke("other")
        assert site.app.control.ping(timeout=HANG_SECONDS, limit=1)
        free(site)
        wait_for_file(site, "next")
        wait_for_file(site, "errback")


def test_next_task_for_a_new_queue_waits_through_an_outage(
    make_site: SiteFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member() as member:
        site = extend(make_site(member.url, task_publish_retry=False), "add_tasks")
        site.start_worker()
        link = site.app.signature("tasks.touch", ("next",), queue="new", immutable=True)
        site.send("wait_for_file", "go", link=link)
        wait_for_file(site, "waiting")
        member.kill()
        (site.machine.directory / "go").touch()
        log = site.machine.directory / "worker0.log"
        wait_for(lambda: "a task is waiting for a server" in log.read_text(), "the task to wait")
        member.restart()
        wait_for(lambda: site.db.count(prefix="queues/new/") == 1, "the next task")


def test_eager_task_in_a_web_process_does_not_wait(
    make_site: SiteFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(quota_backend_bytes=QUOTA) as member:
        site = make_site(member.url)

        @site.app.task(shared=False)
        def send() -> Any:
            return site.send("repeat", "x" * (QUOTA // 2), 0)

        with pytest.raises(QuotaExceeded, match="accepts no more tasks"):
            send.apply(throw=True)


@pytest.mark.long
def test_fan_out_that_fills_the_store_continues_when_its_tasks_have_run(
    make_site: SiteFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(quota_backend_bytes=QUOTA) as member:
        site = make_site(member.url, task_ignore_result=True)
        site.start_worker()
        site.send("fan_out", "x" * 100_000)
        log = site.machine.directory / "worker0.log"
        wait_for(lambda: "waiting for space" in log.read_text(), "the task to wait")
        with site.db.lock("lock"):
            site.start_worker("--queues=other")
            wait_for(lambda: site.db.count(prefix="bodies/") == 1, "the other tasks")
        with site.db.watch(prefix="queues/other/") as changes:
            free(site)
            changes.wait(HANG_SECONDS)


@pytest.mark.long
def test_locks_keep_working_while_workers_fill_the_store(
    make_site: SiteFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(quota_backend_bytes=QUOTA) as member:
        site = make_site(member.url, worker_send_task_events=True)
        for _ in range(3):
            site.start_worker("--concurrency=4", "--queues=other")
        repeat = site.app.signature("tasks.repeat")
        chains = [(repeat.clone(("x", 100_000)) | repeat.clone((0,))).delay() for _ in range(150)]
        site.app.control.add_consumer("celery")
        unfinished, rounds = {chain.id for chain in chains}, count()

        def is_done() -> bool:
            if get_usage(site.db).get_room(Level.NEW_WORK) < 0:
                for _ in range(20):
                    with site.db.lock("lock"):
                        time.sleep(0.1)
                assert not site.db.cluster.status()[0].alarms
                collect()
                site.db.cluster.compact(site.db.put("last", ""))
                if next(rounds) % 3 == 2:  # in between, the file grows although it has free space
                    site.db.cluster.defragment(site.db.cluster.status()[0].member)
            return not site.db.count(prefix="bodies/")

        def collect() -> None:
            for entry in list(site.db.range(prefix="results/")):
                assert entry.json()["status"] == "SUCCESS"
                unfinished.discard(entry.json()["task_id"])
                site.db.delete(entry.key)

        wait_for(is_done, "all chains", timeout=2 * HANG_SECONDS)
        collect()
        assert not unfinished


@pytest.mark.long
def test_large_tasks_commands_and_replies(make_site: SiteFactory, store: MemberProcess) -> None:
    site = make_site(f"etcd://{store.endpoint}/{time.time_ns()}/")
    site.start_worker()
    assert site.send("repeat", "x" * (32 << 20), 0).get(HANG_SECONDS) == ""
    wait_for(lambda: not site.db.count(prefix="parts/"), "the parts to be deleted")
    with pytest.raises(InvalidRequest, match="too large for the store: the limit is 32 MiB"):
        site.send("repeat", "x" * (33 << 20), 0)
    ids = [f"{number:01000}" for number in range(2000)]
    site.app.control.revoke(ids, reply=True, limit=1, timeout=HANG_SECONDS)
    (revoked,) = site.app.control.inspect(limit=1, timeout=HANG_SECONDS).revoked().values()
    assert sorted(revoked) == ids


@pytest.mark.long
def test_killed_sender_leaves_nothing_behind(make_site: SiteFactory, store: MemberProcess) -> None:
    site = make_site(f"etcd://{store.endpoint}/{time.time_ns()}/")
    with site.db.watch(prefix="parts/") as parts:
        sender = site.machine.start("-c", "import tasks; tasks.repeat.delay('x' * 2**25, 0)")
        parts.wait(HANG_SECONDS)
        sender.kill()
    wait_for(lambda: site.db.count() == site.db.count(prefix="bindings/"), "the parts to expire")


def test_broadcast_and_temporary_topic_queues(make_site: SiteFactory) -> None:
    site = extend(make_site(), "add_queues")
    add_queues(site.app)
    site.send("work", 0, "unheard", queue="all", exchange="all")
    site.send("work", 0, "early", queue="temporary", routing_key="a.b")
    for _ in range(2):
        site.start_worker()
    site.send("work", 0, "all", queue="all")
    site.app.amqp.queues.clear()  # a sender need not know the workers' queues
    options = {"declare": [], "exchange_type": "topic"}
    with site.app.connection_for_write() as connection:
        options["connection"] = connection
        site.send("work", 0, "all", exchange="all", **options)
        site.send("work", 0, "topic", exchange="topic", routing_key="a.b.c", **options)
        with pytest.raises(OperationalError, match="no queue is bound"):
            site.send("work", 0, "lost", exchange="topic", routing_key="b", **options)
    wait_for(lambda: len(site.list_starts("all")) == 4, "each worker to run both broadcasts")
    site.wait_until_drained()
    assert [len(site.list_starts(name)) for name in ("early", "topic")] == [1, 1]
