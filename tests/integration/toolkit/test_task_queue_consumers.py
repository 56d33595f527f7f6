"""The consumers of the queue behind Celery's broker, while they lose leases and connections."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, LONG_TTL
from harness.random_seeds import make_rng
from kvorum import AsyncClient, Client, Put
from kvorum._toolkit.large_values import MAX_SMALL_BYTES
from kvorum._toolkit.layouts.task_queues import REPORTS, list_waiting_prefixes
from kvorum._toolkit.layouts.worker_report import WorkerReport
from kvorum._toolkit.space import Usage
from kvorum._toolkit.task_queue import (
    claim_gate,
    preview,
    recovery,
    reporter,
    sweeper,
    tickets,
    waiting,
)
from kvorum._toolkit.task_queue.holdings import Holdings, Outcome
from kvorum._toolkit.task_queue.purge import purge
from kvorum._toolkit.task_queue.tickets import Ticket, get_due_time
from kvorum.client.plan import Plan
from kvorum.integrations.celery.broker.routing import escape
from tests.integration.toolkit.task_queue_workers import Site, Worker, until

pytestmark = pytest.mark.realtime

SPLIT = MAX_SMALL_BYTES + 1
FINAL_OUTCOMES = (Outcome.DONE, Outcome.SET_ASIDE)
QUEUES = ["q", "q-2", "q.3", "r", "s", "t"]


@pytest.fixture
def site(shared_server_kvorum: MemberProcess, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(sweeper, "GRACE_SECONDS", 0)
    with Client(shared_server_kvorum.endpoint, timeout=30) as db:
        port = int(shared_server_kvorum.endpoint.rpartition(":")[2])
        yield Site(db, port)


class RandomRun:
    """Each public method is a step."""

    def __init__(self, site: Site, rng: random.Random) -> None:
        self._site, self._rng = site, rng
        self._sent: set[str] = set()
        self._finished: set[str] = set()

    async def publish(self, _: Worker) -> None:
        self._sent.add(name := f"m{len(self._sent)}")
        size = SPLIT if self._rng.random() < 0.03 else 0
        self._site.publish(name, self._rng.choice(QUEUES[:3]), size, self._rng.randrange(3))

    async def finish(self, worker: Worker) -> None:
        """Whatever has become of the claim, as for a task that was running."""
        if worker.held:
            self._finished.add(name := self._rng.choice(sorted(worker.held)))
            worker.end(name)

    async def put_back(self, worker: Worker) -> None:
        if worker.held:
            outcome = self._rng.choice([one for one in Outcome if one not in FINAL_OUTCOMES])
            worker.end(self._rng.choice(sorted(worker.held)), outcome)

    async def start(self, worker: Worker) -> None:
        for message in worker.held.values():
            if message.ticket.is_suspect:
                worker.record_start(message, lambda: None)

    async def lose_lease(self, worker: Worker) -> None:
        worker.lose_lease(also_on_server=self._rng.random() < 0.7)

    async def change_network(self, worker: Worker) -> None:
        worker.proxy.clear_faults()
        if (chance := self._rng.random()) < 0.2:
            worker.cut_off()
        elif chance < 0.5:
            worker.proxy.disconnect_rate = 0.1

    async def change_queues(self, worker: Worker) -> None:
        worker.set_queues(set(self._rng.sample(QUEUES, self._rng.randint(2, len(QUEUES)))))

    async def replace(self, worker: Worker) -> None:
        if self._rng.random() < 0.5:
            worker.proxy.clear_faults()
            worker.held.clear()
            worker.close()
            await asyncio.wait_for(worker.task, HANG_SECONDS)
        await self._site.kill(worker)
        await self._start_worker()

    async def _start_worker(self) -> None:
        limit, seed = self._rng.choice([0, 1, 4]), self._rng.getrandbits(32)
        await self._site.start_worker(*QUEUES, limit=limit, seed=seed)

    def _drain(self) -> bool:
        for worker in self._site.workers:
            assert not worker.task.done(), worker.task.exception()
            for name in list(worker.held):
                # So a message that is only left with a worker that has lost it counts as lost.
                if worker.may_start(name):
                    self._finished.add(name)
                worker.end(name, Outcome.DONE if worker.may_start(name) else Outcome.NOT_STARTED)
        prefixes = [prefix for one in QUEUES for prefix in list_waiting_prefixes(one)]
        return self._site.is_empty() and not self._site.count(*prefixes)

    async def __call__(self, step_count: int) -> None:
        for _ in range(3):
            await self._start_worker()
        steps = {self.publish: 8, self.finish: 6, self.put_back: 3, self.lose_lease: 2}
        steps |= {self.change_network: 2, self.change_queues: 0.5, self.replace: 0.2, self.start: 3}
        for step in self._rng.choices(list(steps), list(steps.values()), k=step_count):
            await step(self._rng.choice(self._site.workers))
            await asyncio.sleep(self._rng.choice([0, 0.001, 0.01]))
        for worker in self._site.workers:
            worker.proxy.clear_faults()
            worker.set_queues(set(QUEUES))
        await until(self._drain, "the store to be empty")
        assert self._finished == self._sent


@pytest.fixture
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tickets, "_vary", lambda _: 0.05)
    monkeypatch.setattr(waiting, "_QUIET_SECONDS", 0.05)


@pytest.mark.usefixtures("short_delays")
@pytest.mark.parametrize("steps", [250, pytest.param(3000, marks=pytest.mark.long)])
@async_test
async def test_no_message_is_lost_or_held_twice(site: Site, steps: int) -> None:
    async with site:
        await RandomRun(site, make_rng())(steps)


@pytest.mark.long
@pytest.mark.usefixtures("short_delays")
@async_test
async def test_planted_bug_is_found(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async with site:
        monkeypatch.setattr(Holdings, "find", lambda *_: None)
        first, second = await site.start_worker(), await take_over(site, "task")
        await site.kill(second)
        await until(lambda: site.violations, "the second copy")
        assert first.received == ["task", "task"]
        site.violations.clear()


async def take_over(site: Site, name: str) -> Worker:
    """Let the only worker receive a message, and return another one that has taken it over."""
    (first,) = site.workers
    site.publish(name)
    await until(lambda: first.held, "the delivery")
    first.cut_off()
    first.lose_lease()
    second, session = await site.start_worker(), first.session
    await until(lambda: second.may_start(name), "the takeover")
    first.proxy.clear_faults()
    await until(lambda: first.session is not session, "the first worker to return")
    await until(lambda: site.count("waiting/") == 2, "the first worker to recover")
    return second


@async_test
async def test_report_follows_its_consumer(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def read() -> list[tuple[Any, ...]]:
        return [WorkerReport.decode(one.raw)[1:] for one in site.db.range(prefix=REPORTS.prefix)]

    monkeypatch.setattr(reporter, "REPORT_SECONDS", 0.01)
    site.db.put(REPORTS.make_key("1"), WorkerReport("forgotten", [], {}).encode())
    async with site:
        worker = await site.start_worker()
        await until(lambda: read() == [(["q"], {})], "the first report")
        worker.set_queues({"r"})
        worker.reporter.running.add(Ticket("q+split", "id", 0, 0))
        await until(lambda: read() == [(["r"], {"q": ["id"]})], "the next report")
        (written,) = site.db.range(prefix=REPORTS.prefix)
        await asyncio.sleep(0.1)
        assert site.db.get(written.key).mod_revision == written.mod_revision
        await site.kill(worker)
        assert site.db.get(written.key)
        worker = await site.start_worker()
        await until(lambda: read() == [(["q"], {})], "the dead consumer to be forgotten")
        worker.close()
        await asyncio.wait_for(worker.task, HANG_SECONDS)
        assert read() == []


@pytest.mark.usefixtures("short_delays")
@pytest.mark.parametrize(
    ("ending", "deaths"),
    [("killed", 1), ("DIED", 1), ("INTERRUPTED", 0), ("closed", 0), ("taken over", 0)],
)
@async_test
async def test_only_death_after_a_recorded_start_counts(
    site: Site, ending: str, deaths: int
) -> None:
    async with site:
        first = await site.start_worker()
        site.publish("task")
        for _ in range(2):
            await until(lambda: first.held, "the delivery")
            first.end("task", Outcome.DIED)
        await until(lambda: first.held, "the suspect")
        first.record_start(first.held["task"], (recorded := asyncio.Event()).set)
        await asyncio.wait_for(recorded.wait(), HANG_SECONDS)
        first.set_queues(set())
        if ending == "killed":
            await site.kill(first)
        elif ending == "closed":
            first.close()
        elif ending == "taken over":
            first.cut_off()
            first.lose_lease()
        else:
            first.end("task", Outcome[ending])
        second = await site.start_worker()
        await until(lambda: second.held, "the next delivery")
        first.proxy.clear_faults()
        await until(lambda: site.count("starts/") == deaths, "the count")
        assert second.held["task"].deaths == deaths or ending == "taken over"
        second.end("task")
        await until(site.is_empty, "the deletion")
        assert not site.count("starts/")


@async_test
async def test_what_is_set_aside_stays_as_long_as_its_body(site: Site) -> None:
    async with site:
        first, second = await site.start_worker(), await take_over(site, "task")
        site.db.put(second.held["task"].ticket.starts_key, "10")
        second.end("task", Outcome.SET_ASIDE)
        await until(lambda: site.count("aside/"), "the ticket to move")
        session = first.session
        first.lose_lease()
        await until(lambda: first.session is not session, "the first worker to return")
        await until(lambda: site.count("state/consumers/") == 2, "the first worker to recover")
        assert (site.count("aside/", "starts/"), site.count("claims/")) == (2, 0)
        first.end("task")  # like an earlier release, it deletes only the body
        await until(lambda: not site.count("aside/", "starts/"), "the sweeper")


@async_test
async def test_message_that_is_finished_late_starts_nowhere(site: Site) -> None:
    async with site:
        first, second = await site.start_worker(), await take_over(site, "task")
        assert not first.may_start("task")
        first.end("task")
        await until(lambda: not second.may_start("task"), "the other worker to notice")
        second.end("task", Outcome.NOT_STARTED)
        await until(site.is_empty, "the deletion")


@async_test
async def test_message_that_returns_to_its_worker_is_not_delivered_again(site: Site) -> None:
    async with site:
        first, second = await site.start_worker(), await take_over(site, "task")
        await site.kill(second)
        await until(lambda: first.may_start("task"), "the new claim")
        assert first.received == ["task"]


@pytest.mark.parametrize("interruptions", [0, 20], ids=["waiting", "delayed"])
@async_test
async def test_worker_takes_back_what_a_sweeper_has_moved(site: Site, interruptions: int) -> None:
    async with site:
        ticket = Ticket("q", "id", 7, 0, interruptions)
        site.db.commit(Put(f"queues/{ticket}", ""), Put(ticket.body_key, "task 0 "))
        worker = await site.start_worker(limit=1)
        await until(lambda: worker.held, "the delivery")
        await site.start_worker("other")
        worker.cut_off()
        worker.lose_lease()
        await until(lambda: not site.count("claims/"), "the sweeper")
        assert not worker.may_start("task")
        worker.proxy.clear_faults()
        await until(lambda: worker.may_start("task"), "the new claim")
        assert (site.count("claims/"), site.count("queues/q/", "state/delayed/")) == (1, 0)


@async_test
async def test_workers_leave_each_other_time_after_an_outage(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with site:
        slow = await site.start_worker()
        site.publish("task")
        await until(lambda: slow.held, "the delivery")
        fast = await site.start_worker()
        monkeypatch.setattr(sweeper, "GRACE_SECONDS", HANG_SECONDS)
        for worker in (fast, slow):
            worker.cut_off()
            worker.lose_lease()
        fast.proxy.clear_faults()
        site.publish("later")
        await until(lambda: "later" in fast.held, "the fast worker to return")
        await asyncio.sleep(0.2)
        slow.proxy.clear_faults()
        await until(lambda: slow.may_start("task"), "the slow worker to return")
        assert fast.received == ["later"]


@async_test
async def test_worker_that_keeps_losing_its_lease_still_takes_over(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeper, "GRACE_SECONDS", 1)
    async with site:
        dead = await site.start_worker()
        site.publish("task")
        await until(lambda: dead.held, "the delivery")
        await site.kill(dead)
        worker = await site.start_worker()
        async with asyncio.timeout(HANG_SECONDS):
            while not worker.held:
                worker.lose_lease()
                await asyncio.sleep(0.3)


@async_test
async def test_split_messages_keep_their_order_and_leave_nothing(site: Site) -> None:
    async with site:
        for name, size, priority in [("c", 0, 0), ("d", SPLIT, 0), ("e", 0, 0), ("b", 0, 1)]:
            site.publish(name, "q", size, priority)
        site.publish("a", "q", SPLIT, 2)
        worker = await site.start_worker()
        await until(lambda: len(worker.held) == 5, "the deliveries")
        site.publish("f", "q", SPLIT)
        await until(lambda: len(worker.held) == 6, "the delivery from the watch")
        assert worker.received == list("abcdef")
        for name in worker.received:
            worker.end(name)
        await until(site.is_empty, "the deletions")


@async_test
async def test_purge_deletes_split_and_delayed_messages_of_its_queue(site: Site) -> None:
    async with site:
        for queue in ("q", "q-2"):
            for number in range(40):
                ticket = Ticket(queue, f"{queue}{number}", 0, int(time.time()) + 600 + number)
                site.db.commit(ticket.postpone(), Put(ticket.body_key, ""))
            site.publish("small", queue)
            site.publish("large", queue, SPLIT)
        assert purge(site.db, "q") == 42
        assert site.count("bodies/") == 42
        assert purge(site.db, "q-2") == 42
        assert site.is_empty()


@async_test
async def test_names_of_queues_do_not_interfere(site: Site) -> None:
    names = "q", "q/r", "q+split", "fence", "fence-receipt", "receipt", "q-", "~", ""
    async with site:
        for number, queue in enumerate(map(escape, names)):
            site.publish(str(number), queue)
            site.publish("purged", queue)
        for number, queue in enumerate(map(escape, names)):
            worker = await site.start_worker(queue, limit=1)
            await until(lambda: worker.held, "the delivery")  # noqa: B023
            assert (worker.received, purge(site.db, queue)) == ([str(number)], 1)


@async_test
async def test_idle_queues_cost_nothing_and_frozen_workers_hold_none_up(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with site:
        calls: list[str] = []

        def record(name: str) -> None:
            original = getattr(AsyncClient, name)

            def method(*arguments: Any, **options: Any) -> Any:
                calls.append(name)
                return original(*arguments, **options)

            monkeypatch.setattr(AsyncClient, name, method)

        monkeypatch.setattr(waiting, "_QUIET_SECONDS", 0.1)
        queues = [f"q{number}" for number in range(20)]
        for number in range(1, 4):
            await site.start_worker(*queues, limit=1)
            await until(lambda: site.count("waiting/") == number * len(queues), "the lines")  # noqa: B023
        await asyncio.sleep(0.5)
        record("commit")
        record("watch")
        await asyncio.sleep(1)
        assert len(calls) < len(queues) / 2

        *frozen, last = site.workers
        for worker in frozen:
            worker.cut_off()
        for name in ("first", "second"):
            site.publish(name, "q7")
            await until(lambda: last.held, "the delivery")
            last.end(name)
        assert len(calls) < 2 * len(queues), "a full worker must stay in the lines of idle queues"


@async_test
async def test_busy_queues_take_turns(site: Site) -> None:
    async with site:
        for number in range(4):
            for queue in "qr":
                site.publish(f"{queue}{number}", queue)
        worker = await site.start_worker("q", "r", limit=1)
        for _ in range(8):
            await until(lambda: worker.held, "a delivery")
            worker.end(*worker.held)
        assert all(one[0] != following[0] for one, following in pairwise(worker.received))


@async_test
@pytest.mark.parametrize(("valid_seconds", "second"), [(HANG_SECONDS, "b"), (0, "urgent")])
async def test_only_a_very_short_task_is_followed_without_another_look(
    site: Site, monkeypatch: pytest.MonkeyPatch, valid_seconds: float, second: str
) -> None:
    monkeypatch.setattr(preview, "_VALID_SECONDS", valid_seconds)
    async with site:
        for name in "ab":
            site.publish(name, "q")
        worker = await site.start_worker("q", limit=1)
        await until(lambda: worker.held, "a delivery")
        site.publish("urgent", "q", 0, 9)
        for _ in range(3):
            await until(lambda: worker.held, "a delivery")
            worker.end(*worker.held)
        assert worker.received[:2] == ["a", second]


@async_test
async def test_claims_stop_while_space_is_short_unless_the_backlog_fills_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with site:
        used, readings = 860_000, []

        def plan_usage(_: object) -> Plan[Usage]:
            yield from ()
            readings.append(used)
            return Usage(used, 1_000_000, 0)

        monkeypatch.setattr(claim_gate, "plan_usage", plan_usage)
        monkeypatch.setattr(claim_gate, "_MIN_VALID_SECONDS", 0.01)
        worker = await site.start_worker()
        for name in ("freed", "backlog"):
            used = 860_000
            readings.clear()
            site.publish(name)
            await until(lambda: len(readings) > 3, "the worker to wait")
            assert not worker.may_start(name)
            if name == "freed":
                used = 840_000
            else:
                site.publish("large", size=10_000)
            await until(lambda: worker.may_start(name), "the delivery")  # noqa: B023


@async_test
async def test_message_goes_around_the_line_and_then_waits_for_a_new_worker(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tickets, "_vary", lambda _: LONG_TTL)
    async with site:
        for number in (1, 2):
            await site.start_worker()
            await until(lambda: site.count("waiting/") == number, "the line")  # noqa: B023
        first, second = site.workers
        site.publish("task")
        for worker in (first, second, first):
            await until(lambda: worker.held, "the delivery")  # noqa: B023
            worker.end("task", Outcome.PASSED_ON)
        await until(lambda: site.count("state/delayed/"), "the delay")
        await site.start_worker()
        await until(lambda: any(one.held for one in site.workers), "the next round")


def test_postponed_message_waits_ever_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    now = started = 1_800_000_000.0
    monkeypatch.setattr(time, "time", lambda: now)
    monkeypatch.setattr(tickets, "_vary", lambda seconds: seconds)
    ticket, delays = Ticket("q", "id", 0, eta=int(now) + 1000), []
    for _ in range(13):
        key = str(ticket.postpone().key)
        delays.append(get_due_time(key) - now)
        ticket, now = Ticket.parse(key), get_due_time(key)
    assert delays == [1000, 1, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    assert ticket.get_postponed_seconds(now) == now - started - 1000
    assert not ticket.interruptions


@async_test
async def test_comparison_keeps_the_place_of_a_claim_that_waits_for_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recovery, "_COMPARISONS_PER_TTL", 1000 * LONG_TTL)
    async with site:
        worker = await site.start_worker()
        await until(lambda: worker.session and worker.session.places, "the worker to wait")
        session = worker.session
        assert session is not None
        async with session.claim_lock:
            # The worker sees a ticket, but another one is faster.
            site.publish("gone")
            await asyncio.sleep(0.5)
            purge(site.db, "q")
            await recovery._delete_stray_keys(session, session.lease.id)
        await asyncio.sleep(0.5)
        site.publish("next")
        await until(lambda: worker.received == ["next"], "the next message")
        assert worker.session is session
