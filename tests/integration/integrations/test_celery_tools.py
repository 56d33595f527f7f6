"""Test Celery's and kombu's own tools with Kvorum's broker, and what `revoke` stores."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from celery.contrib.migrate import StopFiltering, migrate_tasks, move_task_by_id
from kombu import Connection, Exchange, Queue
from kombu.exceptions import ChannelError, OperationalError

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, Unavailable
from kvorum._toolkit.lowlevel import get_view
from kvorum._toolkit.task_queue.messages import Message
from kvorum._toolkit.task_queue.revocations import WINDOW_SECONDS, delete_ended
from kvorum.integrations.celery import Transport
from kvorum.integrations.celery.broker.options import find_connection_problem
from kvorum.integrations.celery.store import get_shared_client
from tests.integration.integrations.test_celery_backend import open_app

pytestmark = pytest.mark.realtime


@pytest.fixture
def url(shared_server_kvorum: MemberProcess) -> str:
    return f"etcd://{shared_server_kvorum.endpoint}/{uuid4()}/"


@pytest.fixture
def app(url: str) -> Iterator[Celery]:
    with open_app(f"{url}?timeout=30", broker_connection_timeout=30) as app:
        yield app


@pytest.fixture
def channel(app: Celery) -> Iterator[Any]:
    with app.connection() as connection:
        yield connection.default_channel


def take(connection: Connection, queue: str = "celery") -> Any:
    with connection.SimpleQueue(queue) as simple:
        message = simple.get(timeout=HANG_SECONDS)
        message.ack()
        return message


def add_body(db: Client, prefix: str, sent: float, priority: int = 0) -> None:
    ticket = Message("celery", b"", priority).make_ticket(int(sent * 1e6))._replace(interruptions=2)
    db.put_many({f"{prefix}{ticket}": "", **{op.key: "" for op in ticket.delete_body()}})


@pytest.mark.parametrize(
    "options", [{}, {"compression": "gzip"}, {"countdown": 3600, "expires": 7200, "priority": 3}]
)
def test_task_survives_migration_in_both_directions(app: Celery, options: dict[str, Any]) -> None:
    """kombu's broker in memory encodes its messages as Redis does."""
    queue = str(uuid4())

    def migrate(source: Celery, target: Celery) -> None:
        def acknowledge(state: Any, body: Any, message: Any) -> None:
            message.ack()
            raise StopFiltering

        with source.connection() as old, target.connection() as new:
            limits = {"timeout": HANG_SECONDS, "callback": acknowledge}
            migrate_tasks(old, new, app=source, queues=[queue], **limits)

    with Celery(broker="memory://", set_as_current=False) as other:
        id = other.send_task("a", ["é"], queue=queue, **options).id
        migrate(other, app)
        migrate(app, other)
        with other.connection() as connection:
            message = take(connection, queue)
    assert (message.headers["id"], message.payload[0]) == (id, ["é"])
    assert not get_shared_client(app).count(prefix="bodies/")


def test_moving_one_task_leaves_the_others(app: Celery) -> None:
    db, ids = get_shared_client(app), [app.send_task("a").id for _ in range(3)]
    with app.connection() as connection:
        target = Queue("other", Exchange("other"), "other")
        move_task_by_id(ids[1], target, app=app, connection=connection, timeout=HANG_SECONDS)
    assert [db.count(prefix=f"queues/{name}/") for name in ("celery", "other")] == [2, 1]


def test_closed_simple_queue_returns_what_it_has_not_delivered(app: Celery) -> None:
    for _ in range(3):
        app.send_task("a")
    with app.connection() as connection:
        take(connection)
        simple = connection.SimpleQueue("celery")
        wait_for(lambda: simple.qsize() == 2, "the other tasks")
        with pytest.raises(NotImplementedError, match=r"SimpleQueue\.get"):
            simple.get_nowait()


def test_only_an_explicit_declaration_counts(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    with app.connection() as connection:
        with monkeypatch.context() as patch:
            patch.delattr(Client, "count")
            for _ in range(2):
                app.send_task("a", connection=connection)
        channel = connection.default_channel
        assert channel.queue_declare("celery", durable=True).message_count == 2
        assert app.amqp.queues["celery"](channel).queue_declare().message_count == 2


def test_bindings_are_listed_and_deleted(app: Celery, channel: Any) -> None:
    with app.connection() as other:
        Queue("a/b", Exchange("x", "topic"), "c.*")(other.default_channel).declare()
    assert channel.list_bindings() == [("a/b", "x", "c.*")]
    for refused in (
        lambda: channel.exchange_delete("x", if_unused=True),
        lambda: channel.queue_delete("a/b", if_unused=True),
        lambda: channel.queue_bind("a/b", "x", "d.*"),
    ):
        with pytest.raises(ChannelError):
            refused()
    channel.exchange_delete("x")
    assert channel.list_bindings() == []


@pytest.mark.parametrize("method", ["queue_purge", "queue_delete"])
def test_purge_includes_tasks_that_were_set_aside(app: Celery, channel: Any, method: str) -> None:
    db = get_shared_client(app)
    for prefix in ("aside/", "state/delayed/1/"):
        add_body(db, prefix, time.time())
    assert channel.queue_delete("celery", if_empty=True) == channel.queue_purge("other") == 0
    add_body(db, "queues/", time.time())
    assert getattr(channel, method)("celery") == 3
    assert not db.count()


def test_health_checks_ask_the_store(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(db: Client) -> None:
        raise Unavailable("down")

    with app.connection() as earlier, app.connection() as later:
        earlier.ensure_connection(max_retries=0).heartbeat_check()
        monkeypatch.setattr(Client, "revision", fail)
        with pytest.raises(OperationalError):
            later.ensure_connection(max_retries=1, interval_start=0)
        with pytest.raises(earlier.connection_errors):
            earlier.heartbeat_check()


@pytest.mark.parametrize("option", [{"port": 1}, {"virtual_host": "a"}, {"login_method": "PLAIN"}])
def test_parts_of_an_address_are_refused(option: dict[str, Any]) -> None:
    assert find_connection_problem(Connection("kvorum://a:1/", transport=Transport, **option))


def test_commands_store_their_revocations(app: Celery) -> None:
    app.control.revoke("a/b")
    app.control.revoke(["c", "c", *map(str, range(200))])
    app.control.broadcast("terminate", {"signal": "KILL", "task_id": ["d"]})
    app.control.revoke_by_stamped_headers({"batch": [1, "1"]})
    app.control.revoke_by_stamped_headers(["user=ada"])
    app.control.rate_limit("a", "1/s")
    assert {entry.key for entry in get_shared_client(app).namespace("revoked/").range()} == {
        *(f"id/{id}" for id in ("a%2Fb", "c", "d", *range(200))),
        *("stamp/batch/1", "stamp/batch/%221%22", "stamp/user/%22ada%22"),
    }


def test_revocation_lasts_as_long_as_any_message_from_its_window(app: Celery, url: str) -> None:
    async def clean_up() -> list[str]:
        async with AsyncClient(f"{url}celery/?timeout=30") as client:
            await delete_ended(client, list(db.range(prefix="revoked/")))
        return [entry.key for entry in db.namespace("revoked/").range()]

    db, now = get_shared_client(app), int(time.time())
    ends = {"new": now + WINDOW_SECONDS, "needed": now - 1000, "old": now - 3000}
    db.put_many({f"revoked/{name}": str(end) for name, end in ends.items()})
    add_body(db, "aside/", now - 4000)
    add_body(db, "queues/", now - 2000)
    add_body(db, "queues/", now, priority=9)
    assert asyncio.run(clean_up()) == ["needed", "new"]
    app.control.purge()
    assert asyncio.run(clean_up()) == ["new"]


def test_socket_timeout_applies_to_one_shared_client(app: Celery) -> None:
    first, second = (app.connection(transport_options={"socket_timeout": 77}) for _ in range(2))
    assert first.transport.db is second.transport.db
    assert get_view(first.transport.db).timeout == 77
