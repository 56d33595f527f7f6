"""Real recipes, and what the Insight methods Queues and Held say about them."""

from __future__ import annotations

import json
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from uuid import uuid4

import pytest

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, Delete, Put
from kvorum._toolkit.task_queue.messages import Message
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum._wire.pb import insightpb as pb
from kvorum.client.errors import AccessDenied
from kvorum.client.internal import send
from kvorum.client.lock_keys import get_host_and_pid
from kvorum.client.rpc_methods import RpcMethod
from kvorum.integrations.celery.broker.channel import get_delivery
from kvorum.recipes import Barrier, Partitions, Queue, ReadWriteLock, Semaphore
from kvorum.testing import Factory, Member
from tests.integration.hosting.upgrade import recipe_writers as writers
from tests.integration.hosting.upgrade.recipe_samples import Sample

pytestmark = pytest.mark.realtime

HELD = RpcMethod("/insightpb.Insight/Held", pb.HeldResponse, retryable=True, local=True)
QUEUES = RpcMethod("/insightpb.Insight/Queues", pb.QueuesResponse, retryable=True, local=True)
THIS_PROCESS = get_host_and_pid()


@pytest.fixture(scope="module")
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as member:
        yield member


@pytest.fixture
def site(member: Member) -> Iterator[writers.Site]:
    url = f"etcd://{member.endpoint}/{uuid4()}/?timeout={HANG_SECONDS}"
    with Client(url) as db, ExitStack() as stack:
        yield writers.Site(db, url, stack)


def get_prefix(site: writers.Site) -> bytes:
    return site.url.split("/")[3].encode() + b"/"


def count_queues(site: writers.Site) -> tuple[dict[str, pb.Queue], list[pb.Worker]]:
    prefix, response = get_prefix(site), send(site.db, QUEUES, pb.QueuesRequest())
    queues = [one for one in response.queues if one.prefix.startswith(prefix)]
    workers = [one for one in response.workers if one.prefix.startswith(prefix)]
    return {one.name.removeprefix(prefix).decode(): one for one in queues}, workers


def expect_queues(site: writers.Site, expected: dict[str, tuple[int, int, int, int]]) -> None:
    """Each has how many are waiting, taken, delayed and failed."""

    def list_figures() -> Any:
        queues = count_queues(site)[0].items()
        return {name: (one.waiting, one.taken, one.delayed, one.failed) for name, one in queues}

    with suppress(AssertionError, TimeoutError):
        wait_for(lambda: list_figures() == expected, "the figures")
    assert list_figures() == expected


def wait_for_lock(site: writers.Site, holders: int, waiting: int, unknown: int = 0) -> pb.HeldLock:
    def find() -> pb.HeldLock | None:
        response = send(site.db, HELD, pb.HeldRequest(search=get_prefix(site)))
        for lock in response.locks:
            if (lock.all_holders, lock.all_waiting, lock.all_unknown) == (
                holders,
                waiting,
                unknown,
            ):
                assert response.all_locks == 1
                return lock
        return None

    return wait_for(find, f"{holders} holders and {waiting} waiters")


@pytest.fixture
def in_background(site: writers.Site) -> Iterator[Callable[..., Any]]:
    """Call a function with a client of its own, which is closed at the end of the test."""
    with ThreadPoolExecutor(8) as pool, ExitStack() as clients:
        yield lambda call: pool.submit(call, clients.enter_context(Client(site.url)))


# --- queues -------------------------------------------------------------------------------------


def test_jobs_in_every_state(site: writers.Site) -> None:
    writers.write_queue(site)
    expected = {"mails": (2, 1, 0, 0), "failed": (0, 0, 0, 1), "delayed": (0, 0, 1, 0)}
    expect_queues(site, expected | {"interrupted": (1, 0, 0, 0)})
    queues, workers = count_queues(site)
    assert queues["mails"].HasField("oldest_age")
    assert queues["delayed"].oldest_age == 0
    assert [(one.name, one.holds[0].taken) for one in workers] == [(THIS_PROCESS, 1)]
    # A job that is due waits, although no worker has moved it yet.
    site.db.delete(prefix="delayed/timers/")
    expect_queues(site, expected | {"interrupted": (1, 0, 0, 0), "delayed": (1, 0, 0, 0)})


def test_queue_is_listed_until_its_keys_are_deleted(site: writers.Site) -> None:
    queue = Queue(site.db, "mails")
    queue.put_many(["a"] * 128)
    site.db.delete(prefix="mails/jobs/")
    expect_queues(site, {"mails": (0, 0, 0, 0)})
    site.db.delete(prefix="mails/")
    expect_queues(site, {})
    queue.put("b")
    expect_queues(site, {"mails": (1, 0, 0, 0)})


def test_queue_with_jobs_is_listed_after_its_fence_has_expired(site: writers.Site) -> None:
    writers.write_queue(site)
    Queue(site.db, "long").put_many([""] * 1100)
    site.db.put_many({"data/jobs/1": "", "data/failed/0000000000000001": "", "data/fence": ""})
    site.db.commit(*(Delete(one.key) for one in site.db.range() if one.key.endswith("/fence")))
    expected = {"mails": (2, 1, 0, 0), "failed": (0, 0, 0, 1), "delayed": (0, 0, 1, 0)}
    expect_queues(site, expected | {"interrupted": (1, 0, 0, 0), "long": (1100, 0, 0, 0)})
    site.db.delete(prefix="long/jobs/")
    site.db.delete(prefix="interrupted/jobs/")
    expect_queues(site, expected)


@pytest.mark.parametrize("jobs", [2, 1100])
def test_nested_queues_are_counted_apart(site: writers.Site, jobs: int) -> None:
    nested = [f"a/{folder}" for folder in ("jobs", "jobs/0", "failed", "jobs-delayed", "timers")]
    Queue(site.db, "a").put_many([""] * jobs)
    for name in nested:
        Queue(site.db, name).put("")
    expect_queues(site, {"a": (jobs, 0, 0, 0)} | dict.fromkeys(nested, (1, 0, 0, 0)))


def test_tasks_count_by_what_happens_to_them_next(site: writers.Site) -> None:
    app = writers.create_task_app(site)
    add, receive = app.tasks["add"], writers.consume(site, app, "celery")
    add.delay("secret", 1)
    add.apply_async((1, 1), countdown=writers.TTL)
    receive(), receive()
    for options in {}, {"priority": 9}, {"countdown": writers.TTL}:
        add.apply_async(("secret", 2), queue="a/b", **options)
    add.apply_async((writers.LARGE, ""), queue="a/b")
    expect_queues(site, {"celery": (0, 1, 1, 0), "a/b": (3, 0, 1, 0)})
    (worker,) = count_queues(site)[1]
    assert worker.name == THIS_PROCESS
    assert [(one.queue, one.taken, one.delayed) for one in worker.holds] == [(b"celery", 1, 1)]
    assert "secret" not in str(send(site.db, QUEUES, pb.QueuesRequest()))


def test_task_that_is_reported_twice_has_failed_once(site: writers.Site) -> None:
    app = writers.create_task_app(site)
    receive = writers.consume(site, app, "twice", "once")
    for queue, reports in ("twice", 2), ("once", 1):
        app.tasks["add"].apply_async((1, 1), queue=queue)
        delivery = get_delivery(receive())
        for _ in range(reports):
            delivery.count_failure()
    expect_queues(site, {"twice": (0, 1, 0, 1), "once": (0, 1, 0, 1)})


def test_oldest_task_can_have_a_low_priority(site: writers.Site) -> None:
    Publisher(site.db.namespace("celery/")).publish([Message("q", b"", 9)], is_accepted_work=False)
    site.db.put(f"celery/queues/q/{Message('q', b'').make_ticket(1_000_000).id}.0.0.0", "")
    expect_queues(site, {"q": (2, 0, 0, 0)})
    assert count_queues(site)[0]["q"].oldest_age > writers.YEARS


def test_tasks_of_earlier_releases_are_only_counted_once_they_are_described(
    site: writers.Site, tmp_path: Path
) -> None:
    Sample.unpack("celery-2", tmp_path).load(site.db)
    expect_queues(site, {})
    writers.create_task_app(site).tasks["add"].delay(1, 2)
    # The sample's worker is dead, so what it has claimed is waiting.
    expect_queues(site, {"celery": (3, 0, 0, 0), "later": (3, 0, 0, 0)})
    assert [one.gone for one in count_queues(site)[1]] == [True]


@pytest.mark.parametrize("key", ["celery/format", "celery/queues/q/anything"])
def test_foreign_keys_make_the_figures_unknown(site: writers.Site, key: str) -> None:
    Publisher(site.db.namespace("celery/")).publish([Message("q", b"")], is_accepted_work=False)
    site.db.put(key, "99")
    queue = wait_for(lambda: count_queues(site)[0].get("celery"), "the problem")
    assert queue.problem
    assert not any(map(queue.HasField, ("waiting", "taken", "delayed", "failed", "oldest_age")))


@pytest.mark.slow
def test_command_prints_tables_json_and_metrics(site: writers.Site, member: Member) -> None:
    def run(*arguments: str) -> str:
        program = Path(sys.executable).with_name("kvorumctl")
        command = program, f"--endpoints={member.url}", "queues", name, *arguments
        return subprocess.run(command, env={}, capture_output=True, text=True, check=True).stdout

    name = get_prefix(site).decode()
    Queue(site.db, "a\x1bb").put_many(["1", "2"])
    expect_queues(site, {"a\x1bb": (2, 0, 0, 0)})
    (row,) = (line for line in run().splitlines() if name in line)
    assert "\x1b" not in row
    assert [cell.strip() for cell in row.split("│")[2:7]] == ["Queue", "2", "0", "0", "0"]
    assert [one["waiting"] for one in json.loads(run("-w", "json"))["queues"]] == [2]
    assert f'queue="{name}a\x1bb"}} 2\n' in run("--metrics")


# --- locks --------------------------------------------------------------------------------------


def test_semaphore(site: writers.Site, in_background: Any) -> None:
    for _ in range(3):
        site.stack.enter_context(Semaphore(site.db, "gpus", permits=5).take())
    lock = wait_for_lock(site, 3, 0)
    assert (lock.kind, lock.capacity) == (pb.HeldLock.SEMAPHORE, 5)
    assert {holder.name for holder in lock.holders} == {THIS_PROCESS}
    # Each process applies its own number of permits, and those of earlier releases do not tell it.
    in_background(lambda db: Semaphore(db, "gpus", permits=3).take().__enter__())
    wait_for_lock(site, 3, 1)
    lease = site.stack.enter_context(site.db.lease(ttl=writers.TTL))
    site.db.put(f"gpus/{lease.id:x}", "", lease=lease)
    wait_for_lock(site, 3, 1, 1)


def test_read_write_lock(site: writers.Site, in_background: Any) -> None:
    for _ in range(2):
        site.stack.enter_context(ReadWriteLock(site.db, "files").read())
    in_background(lambda db: ReadWriteLock(db, "files").write().__enter__())
    wait_for_lock(site, 2, 1)
    in_background(lambda db: ReadWriteLock(db, "files").read().__enter__())
    lock = wait_for_lock(site, 2, 2)
    assert [one.mode for one in (*lock.holders, *lock.waiting)] == ["read", "read", "write", "read"]


def test_partitions(site: writers.Site) -> None:
    first, second = (site.stack.enter_context(Partitions(site.db, "p", 4).join()) for _ in range(2))
    shares = [[partition.number for partition in first.rebalance()]]
    wait_for_lock(site, 1, 1)
    shares.append([partition.number for partition in second.rebalance()])
    lock = wait_for_lock(site, 2, 0)
    assert [(one.name, list(one.partitions)) for one in lock.holders] == [
        (THIS_PROCESS, share) for share in shares
    ]


def test_barrier(site: writers.Site, in_background: Any) -> None:
    in_background(lambda db: Barrier(db, "start", parties=2).wait())
    lock = wait_for_lock(site, 0, 1)
    assert (lock.capacity, lock.waiting[0].name) == (2, THIS_PROCESS)
    Barrier(site.db, "start", parties=2).wait()


@pytest.mark.parametrize("permits", [1, 2])
def test_holder_holds_since_the_handover(site: writers.Site, permits: int) -> None:
    def join() -> str:
        lease = site.stack.enter_context(site.db.lease(ttl=writers.TTL))
        site.db.put(f"x/{lease.id:x}", value, lease=lease)
        return f"x/{lease.id:x}"

    value = json.dumps({"kvorum": "semaphore", "capacity": 2}) if permits > 1 else THIS_PROCESS
    first, second, _ = join(), join(), join()
    (holder, *_) = wait_for_lock(site, permits, 3 - permits).holders
    assert holder.since.revision == holder.writer.revision
    revisions = [site.db.delete(key) and site.db.revision() for key in (first, second)]
    (holder,) = wait_for_lock(site, 1, 0).holders
    assert holder.since.revision == revisions[-permits]
    assert holder.since.time


def test_handover_is_unknown_after_a_compaction(site: writers.Site) -> None:
    site.stack.enter_context(site.db.lock("x"))
    site.db.put("other", "")
    site.db.cluster.compact(site.db.revision())
    assert not wait_for_lock(site, 1, 0).holders[0].HasField("since")


def test_key_below_the_name_blocks_a_lock(site: writers.Site, in_background: Any) -> None:
    site.db.put("x/data", "", ttl=writers.TTL)
    in_background(lambda db: db.lock("x").acquire())
    assert wait_for_lock(site, 0, 1).blocker.endswith(b"x/data")


def test_keys_without_a_description_are_no_locks(site: writers.Site) -> None:
    for value in "", "10.0.0.1:80", '{"kvorum": "semaphore", "capacity": "x"}':
        lease = site.stack.enter_context(site.db.lease(ttl=writers.TTL))
        site.db.commit(Put(f"services/{lease.id:x}", value, lease=lease))
    request = pb.HeldRequest(search=get_prefix(site))
    wait_for(lambda: send(site.db, HELD, request).all_leases == 3, "the leases")
    response = send(site.db, HELD, request)
    assert not response.locks
    assert [(one.all_holders, one.all_unknown) for one in response.lines] == [(0, 3)]


# --- permissions --------------------------------------------------------------------------------


@pytest.mark.slow
def test_users_see_only_what_they_can_read(kvorum_factory: Factory) -> None:
    def scrape(login: str) -> str:
        headers = {"Authorization": f"Basic {b64encode(login.encode()).decode()}"} if login else {}
        with urlopen(Request(f"{member.url}/metrics/queues", headers=headers)) as response:
            return response.read().decode()

    with kvorum_factory.member(bcrypt_cost=4) as member, ExitStack() as stack:
        db = stack.enter_context(Client(member.url, user="root", password="root"))
        for name in "root", "dev":
            db.auth.add_user(name, password=name)
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
        db.auth.grant_permission("dev", "read", prefix="app/")
        db.auth.grant_permission("dev", "read", prefix="secret/jobs/")
        db.auth.enable()
        for name in "app/mails", "secret":
            Queue(db, name).put("")
            stack.enter_context(db.lock(f"{name}-lock"))
        shared = stack.enter_context(db.lease(ttl=writers.TTL))
        db.commit(Put("app/a", "", lease=shared), Put("secret-key", "", lease=shared))
        dev = stack.enter_context(Client(member.url, user="dev", password="dev"))
        everything = pb.Readable(spans=[pb.Readable.Span(start=b"\0")])
        held = send(dev, HELD, pb.HeldRequest(readable=everything))
        assert [lock.name for lock in held.locks] == [b"app/mails-lock"]
        assert (held.all_locks, held.all_leases, held.limited) == (1, 1, True)
        assert "secret" not in str(send(dev, HELD, pb.HeldRequest(times=True, ending=True)))
        queues = send(dev, QUEUES, pb.QueuesRequest(readable=everything))
        assert ([one.name for one in queues.queues], queues.all_waiting) == ([b"app/mails"], 1)

        line = 'kvorum_queue_waiting{kind="queue",prefix="app/mails/",queue="app/mails"} 1\n'
        assert line in scrape("dev:dev")
        assert "secret" not in scrape("dev:dev")
        assert "secret" in scrape("root:root")
        for login in "", "dev:wrong", "dev":
            with pytest.raises(HTTPError, match="401") as refusal:
                scrape(login)
            refusal.value.close()


def test_producers_need_not_be_allowed_to_write_descriptions(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(bcrypt_cost=4) as member, ExitStack() as stack:
        db = stack.enter_context(Client(member.url, user="root", password="root"))
        for name in "root", "web":
            db.auth.add_user(name, password=name)
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
        db.auth.grant_permission("web", "read", prefix="app/")
        for prefix in "mails/jobs/", "queues/q/", "bodies/":
            db.auth.grant_permission("web", "write", prefix=f"app/{prefix}")
        db.auth.enable()
        web = stack.enter_context(Client(member.url, user="web", password="web")).namespace("app/")
        publisher = Publisher(web)
        for _ in range(2):
            Queue(web, "mails").put("")
            publisher.publish([Message("q", b"")], is_accepted_work=False)
        with pytest.raises(AccessDenied):
            Publisher(web).publish([Message("other", b"")], is_accepted_work=False)
        for prefix in "mails/", "queues/":
            assert len(list(web.range(prefix=prefix))) == 2


def test_names_of_queues_are_not_served_under_a_websites_name(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Client(member.url) as db:
        Queue(db, "mails").put("")
        url = f"{member.url}/metrics/queues"
        with urlopen(Request(url, headers={"Host": "localhost:2379"})) as response:
            assert b"mails" in response.read()
        with pytest.raises(HTTPError, match="421") as refusal:
            urlopen(Request(url, headers={"Host": "website.example:2379"}))
        refusal.value.close()
