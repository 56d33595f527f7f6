"""Lists, deletes and retries the jobs of a `Queue` and Celery's tasks, in Python."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured, WorkerLostError

from kvorum import Client, Delete, InvalidRequest, Put
from kvorum._toolkit.layouts.worker_report import WorkerReport
from kvorum._toolkit.listing import pages
from kvorum._toolkit.listing.pages import MAX_TEXT_CHARS
from kvorum._toolkit.task_queue.messages import Message
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client.format_marker import LaterFormat
from kvorum.integrations.celery import TaskQueue, configure
from kvorum.recipes import Queue, QueueItem

pytestmark = pytest.mark.realtime


def list_all(queue: Queue[Any] | TaskQueue, **options: Any) -> list[QueueItem]:
    items = list((page := queue.list(**options)).items)
    while page.next:
        assert page.items
        items += (page := queue.list(start=page.next, **options)).items
    return items


def fail_next_job(queue: Queue[Any]) -> None:
    with suppress(KeyError), queue.take():
        raise KeyError


# --- jobs ---------------------------------------------------------------------------------------


def test_jobs_in_every_state(db: Client, name: str) -> None:
    queue = Queue(db, name, retry_delay=3600)
    aside, delayed, running, waiting = map(queue.put, ("aside", "delayed", "running", "waiting"))
    for nested in "jobs", "jobs/0", "failed/1", "jobs-delayed/1":
        Queue(db, f"{name}/{nested}").put_many(["nested"] * 2)
    fail_next_job(Queue(db, name, max_attempts=1))
    fail_next_job(queue)
    with queue.take():
        for limit in 1, 50:
            items = list_all(queue, limit=limit, arguments=True)
            assert [(one.id, one.state, one.attempts, one.arguments) for one in items] == [
                (aside, "set aside", None, "aside"),
                (delayed, "delayed", 1, "delayed"),
                (running, "running", 1, "running"),
                (waiting, "waiting", 0, "waiting"),
            ]
        assert {one.arguments for one in queue.list().items} == {None}
        with pytest.raises(InvalidRequest, match="is running"):
            queue.delete(running)
        for id in aside, delayed, waiting:
            assert (queue.delete(id), queue.delete(id)) == (True, False)
    assert not queue.list().items
    assert not db.count(prefix=f"{name}/timers/")


def test_large_jobs_end_a_page_early(db: Client, name: str, monkeypatch: Any) -> None:
    monkeypatch.setattr("kvorum._toolkit.listing.jobs.MAX_PAGE_BYTES", 10_000)
    queue = Queue(db, name)
    queue.put_many([b"\xff" * 5000] * 7)
    assert len(queue.list(arguments=True).items) < 7
    assert [len(one.arguments or "") for one in list_all(queue, arguments=True)] == [
        MAX_TEXT_CHARS
    ] * 7


def test_bad_input(db: Client, name: str) -> None:
    queue = Queue(db, name)
    for options in {"limit": 0}, {"limit": 1001}, {"start": "2"}, {"start": "other:"}:
        with pytest.raises(ValueError, match=r"limit|start of a page"):
            queue.list(**options)
    with pytest.raises(ValueError, match="id"):
        queue.delete("")
    assert not queue.delete("../fence")
    db.put(f"{name}/format", "2")
    with pytest.raises(LaterFormat):
        queue.list()


# --- tasks --------------------------------------------------------------------------------------


@pytest.fixture
def app(db: Client, name: str) -> Iterator[Celery]:
    with Celery(set_as_current=False) as app:
        configure(app, db.namespace(f"{name}/"))
        yield app


@pytest.fixture
def keys(db: Client, name: str) -> Client:
    return db.namespace(f"{name}/celery/")


def send(app: Celery, keys: Client, id: str, to: str = "", *args: Any, **options: Any) -> Ticket:
    """Send a task, and move its ticket to a prefix as a worker would."""
    app.send_task("mail", args, task_id=id, **options)
    tickets = (one for one in keys.range(prefix="queues/") if "fence" not in one.key)
    ticket = Ticket.parse(max(tickets, key=lambda one: one.create_revision).key)
    if to:
        moved = ticket._replace(interruptions=12) if to == "aside/" else ticket
        keys.commit(Delete(f"queues/{ticket}"), Put(f"{to}{moved}", ""))
    return ticket


def test_tasks_in_every_state(app: Celery, keys: Client) -> None:
    places = {
        "aside": ("aside/", "set aside", 12),
        "running": ("claims/a/", "running", 1),
        "prefetched": ("claims/a/", "prefetched", 0),
        "earlier release": ("claims/b/", "taken", 0),
        "dead worker": ("claims/c/", "waiting", 0),
        "due": (f"state/delayed/{1:016.3f}/", "waiting", 0),
        "delayed": (f"state/delayed/{time.time() + 3600:016.3f}/", "delayed", 0),
        "waiting": ("", "waiting", 0),
    }
    tickets = {id: send(app, keys, id, place[0]) for id, place in places.items()}
    send(app, keys, "eta", countdown=3600, retries=2)
    report = WorkerReport("w", ["celery"], {"celery": [tickets["running"].id]}).encode()
    keys.commit(Put("state/alive/a", ""), Put("state/alive/b", ""), Put("reports/a", report))
    keys.put(f"starts/{tickets['aside'].id}", "10")
    queue, expected = TaskQueue(app), [(id, *place[1:]) for id, place in places.items()]
    for limit in 1, 50:
        items = list_all(queue, limit=limit)
        assert [(one.id, one.state, one.attempts) for one in items] == [
            *expected,
            ("eta", "delayed", 2),
        ]
    assert {(one.name, one.arguments, one.age is None) for one in items} == {("mail", None, False)}
    held = "running", "prefetched", "earlier release"
    for item in items:
        if item.id in held:
            with pytest.raises(InvalidRequest, match="revoke"):
                queue.delete(item.id)
        else:
            assert queue.delete(item.id)
    assert not queue.delete("waiting")
    assert (keys.count(prefix="bodies/"), keys.count(prefix="starts/")) == (len(held), 0)


def test_pages_have_each_task_once(app: Celery, keys: Client, seed: int, monkeypatch: Any) -> None:
    """Also among those of other queues, at which a page gives up its search."""
    monkeypatch.setattr(pages, "_SEARCH_KEYS", 2)
    monkeypatch.setattr(pages, "_MAX_SEARCHES", 1)
    rng, puts, expected = Random(seed), [], []
    places = "aside/", "claims/a/", "claims/-b/", "state/delayed/1.0/", "state/delayed/2.0/"
    for number in range(40):
        queue = rng.choice(["a%2Fb", "a%2Fb+split", "a", "a%2Fb2"])
        ticket = Ticket(queue, f"{number:028x}", 0, 0)
        body = ticket.body_key if queue != "a%2Fb+split" else f"parts/{ticket.body_key}#0/00"
        puts += Put(f"{rng.choice([*places, 'queues/'])}{ticket}", ""), Put(body, "")
        expected += [ticket.id] * (ticket.base_queue == "a%2Fb")
    keys.commit(*puts, Put("queues/a%2Fb/junk", ""), Put("claims/junk", ""))
    items = list_all(TaskQueue(app, "a/b"), limit=rng.randint(1, 5))
    assert sorted(one.id for one in items) == expected
    waiting = [one.id for one in items if one.key.startswith("queues/")]
    assert waiting == sorted(waiting)


def test_large_tasks(app: Celery, keys: Client, monkeypatch: Any) -> None:
    monkeypatch.setattr("kvorum._toolkit.listing.tasks.MAX_PAGE_BYTES", 10_000)
    for id, size in ("a", 6000), ("split", 1_600_000), ("b", 6000):
        send(app, keys, id, "", "x" * size)
    queue = TaskQueue(app)
    assert len(queue.list().items) == 1
    assert [one.id for one in list_all(queue)] == ["a", "split", "b"]
    assert queue.delete("split")
    assert not keys.count(prefix="parts/")


def test_arguments_are_only_text(app: Celery, keys: Client) -> None:
    send(app, keys, "pickle", "", 1, serializer="pickle", compression="zlib", kwargs={"a": "b"})
    send(app, keys, "hidden", "", "secret", argsrepr="(...)")
    odd_headers = {"task": "\ud800" * 5000, "id": 7, "retries": "x", "argsrepr": [1]}
    bodies = [
        json.dumps({"headers": odd_headers}).encode() + b"\n",
        b'{"headers": {}}\n{"task": "first", "id": "protocol", "retries": 1}',
        b"[" * 100_000 + b"\n\xff",
    ]
    Publisher(keys).publish([Message("celery", one) for one in bodies], is_accepted_work=False)
    pickled, hidden, odd, first, other = TaskQueue(app).list(arguments=True).items
    assert (pickled.arguments, hidden.arguments) == ("(1,) {'a': 'b'}", "(...) {}")
    assert (odd.id, len(odd.name.encode()), odd.attempts) == ("7", MAX_TEXT_CHARS, 0)
    assert (first.id, first.name, first.attempts) == ("protocol", "first", 1)
    assert (other.name, other.arguments) == ("", r"\xff")
    assert TaskQueue(app).delete(other.id)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_retry_forgets_the_failure(app: Celery, keys: Client, serializer: str) -> None:
    app.conf.update(result_serializer=serializer, result_accept_content=[serializer])
    tickets = [send(app, keys, id, "aside/") for id in ("failed", "succeeded")]
    send(app, keys, "waiting")
    keys.put(f"starts/{tickets[0].id}", "10")
    app.backend.mark_as_failure("failed", WorkerLostError("it has killed its process"))
    app.backend.mark_as_done("succeeded", 1)
    queue, ids = TaskQueue(app), ("failed", "succeeded", "failed", "waiting", "unknown")
    assert [queue.requeue(id) for id in ids] == [True, True, False, False, False]
    assert [app.AsyncResult(id).state for id in ids[:2]] == ["PENDING", "SUCCESS"]
    assert keys.get(f"queues/{tickets[0]._replace(interruptions=1)}")
    assert not keys.count(prefix="starts/") + keys.count(prefix="aside/")


def test_another_broker_is_refused() -> None:
    with pytest.raises(ImproperlyConfigured, match="broker"):
        TaskQueue(Celery(broker="memory://", set_as_current=False)).list()
