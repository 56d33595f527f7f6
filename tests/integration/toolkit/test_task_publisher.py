"""Each message is queued once, and only new work is limited by the backlog."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from kvorum import Client, Key, LeaseLost, OutcomeUnknown, Put, QuotaExceeded, Unavailable
from kvorum._toolkit.large_values import MAX_SMALL_BYTES, read
from kvorum._toolkit.lowlevel import run
from kvorum._toolkit.space import OVERHEAD_BYTES
from kvorum._toolkit.task_queue.backlog import add_up, plan_measurement
from kvorum._toolkit.task_queue.messages import Broadcast, Message
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client.internal import run_plan
from kvorum.client.operations import transactions
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime

QUOTA = 16 << 20


@pytest.fixture
def small_db(kvorum_factory: Factory) -> Iterator[Client]:
    with (
        kvorum_factory.member(quota_backend_bytes=QUOTA) as member,
        Client(member.endpoint, timeout=30) as db,
    ):
        yield db


@pytest.mark.parametrize("is_accepted_work", [False, True])
def test_messages_and_operations_take_effect_once_despite_lost_responses(
    db: Client, name: str, seed: int, monkeypatch: pytest.MonkeyPatch, is_accepted_work: bool
) -> None:
    db, rng, commit, late = db.namespace(name), random.Random(seed), transactions.commit, []

    def unreliable_commit(view: Any, ops: Any, *arguments: Any, **options: Any) -> Any:
        plan = commit(view, ops, *arguments, **options)
        # An upload has many requests, and starts again if one of them fails.
        if not isinstance(ops[0], Put) or rng.random() > (0.05 if ops[0].lease else 0.3):
            return (yield from plan)
        if rng.random() < 0.5:
            yield from plan
        else:
            late.append(plan)
        raise OutcomeUnknown("lost")

    publisher, sent = Publisher(db), []
    with monkeypatch.context() as patch:
        patch.setattr(transactions, "commit", unreliable_commit)
        for number in range(20):
            body = b"%d " % number + bytes(MAX_SMALL_BYTES if number % 7 == 0 else 0)
            message = Broadcast("topic", str(number), body) if number % 5 else Message("q", body)
            while True:
                with suppress(Unavailable, OutcomeUnknown):  # neither lets a retry double it
                    ops = [Put("count", "")]
                    assert publisher.publish([message], is_accepted_work=is_accepted_work, ops=ops)
                    break
            sent.append(body)
    for plan in late:
        with suppress(LeaseLost):
            run_plan(db, plan)
    entries = [db.get(Ticket.parse(one.key).body_key) for one in db.range(prefix="queues/q")]
    entries += db.range(prefix="broadcasts/topic")
    assert sorted(read(db, entry) for entry in entries) == sorted(sent)
    assert db.get("count").version == len(sent)


def test_false_condition_sends_nothing(db: Client, name: str) -> None:
    db = db.namespace(name)
    messages = [Message("q", b"small"), Message("q", bytes(MAX_SMALL_BYTES + 1))]
    options = {"is_accepted_work": False, "ops": [Put("run", "")], "when": [Key("run").missing]}
    assert [Publisher(db).publish(messages, **options) for _ in range(2)] == [True, False]
    # Consumers that cannot read parts only look at the first of these.
    assert [db.count(prefix=f"queues/{queue}/") for queue in ("q", "q+split")] == [1, 1]


def test_backlog_limits_new_work_but_not_accepted_work(small_db: Client) -> None:
    publisher = Publisher(small_db)
    messages = [Message("q", bytes(size)) for size in [500_000] * 5 + [10] * 200 + [100_000] * 99]
    with pytest.raises(QuotaExceeded, match="a third of its quota"):
        all(publisher.publish([one], is_accepted_work=False) for one in messages)
    assert 0.33 < run(small_db, plan_measurement) / QUOTA <= 0.35
    for _ in range(10):
        assert publisher.publish([Message("q", bytes(400_000))], is_accepted_work=True)
    assert run(small_db, plan_measurement) / QUOTA > 0.55


def test_message_that_would_pass_the_limit_writes_nothing(small_db: Client) -> None:
    small_db.put_many({f"other/{number}": bytes(100_000) for number in range(50)})
    revision = small_db.revision()
    with pytest.raises(QuotaExceeded, match="accepts no more tasks"):
        Publisher(small_db).publish([Message("q", bytes(7 << 20))], is_accepted_work=False)
    assert small_db.revision() == revision


def test_few_large_messages_do_not_distort_the_size_of_a_long_backlog() -> None:
    first = [f"bodies/a{number}.{10**6 if number < 60 else 100}" for number in range(100)]
    last = [f"bodies/z{number}.100" for number in range(100)]
    assert add_up(first, last, 10_000) == 60 * 10**6 + 9940 * 100 + 10_000 * OVERHEAD_BYTES
