"""Celery's broker, through kombu: tasks, broadcasts, bindings and the count of failures."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import combinations
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from celery._state import _task_stack
from kombu import Connection, Exchange, Producer, Queue
from kombu.exceptions import OperationalError

from harness.faults import ANY, Bug, Call, Feature, Model, Scenario, me, other
from kvorum import AccessDenied, Delete, OutcomeUnknown
from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum._toolkit.task_queue.revocations import store_revocations
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.integrations.celery import Transport
from kvorum.integrations.celery.broker.channel import Channel, get_delivery

TTL: Final = 8
QUEUE: Final = "fence"
"""The name of a key beside the queues."""
SPLIT_BYTES: Final = 1_500_001
RUNNING_TASK: Final = SimpleNamespace(
    request_stack=SimpleNamespace(stack=[]),
    request=SimpleNamespace(id="parent", called_directly=False, is_eager=False),
    run=None,
)
DIRECT: Final = Exchange("direct")
FANOUT: Final = Exchange("fence", "fanout")

Names = frozenset[str]


class BrokerModel(Model):
    unknowns = (OutcomeUnknown, OperationalError)


class Broker(Feature):
    """A message is a name. One that starts with ``large`` is split, and ``later`` has an ETA."""

    forms = ("blocking",)
    role = ("celery/",)
    keeps_lease = True
    permanent_keys = ("celery/*/fence", "celery/broadcasts/fence-receipt")

    async def open(self) -> None:
        self.sender, self.receiver = self._connect(), self._connect()
        self.store = self.sender.transport.db
        self.sender.connect()
        self.consumer: Any = None
        self.inbox: list[str] = []
        self.held: dict[str, Any] = {}

    async def close(self) -> None:
        try:
            self.receiver.release()
            self.sender.release()
        finally:
            self.store.close()

    def _connect(self) -> Connection:
        url = self.url.replace("etcd://", "kvorum://")
        return Connection(url, transport=Transport, transport_options={"kvorum_ttl": TTL})

    def _send(self, name: str, **options: Any) -> None:
        body = name.ljust(SPLIT_BYTES if name.startswith("large") else 0)
        headers = {"eta": "2100-01-01T00:00:00+00:00"} if name.startswith("later") else {}
        Producer(self.sender, auto_declare=False).publish(body, headers=headers, **options)

    def _subscribe(self, queue: Queue, **options: Any) -> None:
        def receive(message: Any) -> None:
            self.inbox.append(name := message.decode().strip())
            self.held[name] = message

        self.consumer = self.receiver.Consumer([queue], on_message=receive, **options)
        self.consumer.consume()

    def _stop(self) -> None:
        receiver, self.receiver = self.receiver, self._connect()
        self.consumer, self.held = None, {}
        receiver.release()

    def _drain(self, seconds: float) -> tuple[str, ...]:
        time.sleep(seconds)
        try:
            while self.consumer is not None:
                self.receiver.drain_events(timeout=0)
        except TimeoutError:
            pass
        except AccessDenied:  # a worker exits, and its lease expires
            self._stop()
            time.sleep(TTL + 1)
        names, self.inbox = tuple(self.inbox), []
        return names

    async def publish(self, name: str) -> None:
        self._send(name, routing_key=QUEUE)

    async def consume(self) -> None:
        self._subscribe(Queue(QUEUE), auto_declare=False)
        await self.sleep(0.5)

    async def receive(self) -> tuple[str, ...]:
        return self._drain(0.5)


# --- tasks --------------------------------------------------------------------------------------


class Backlog(NamedTuple):
    unfinished: Names = Names()
    held: frozenset[tuple[str, str]] = frozenset()
    """Who has received which message."""
    repeatable: Names = Names()
    """These may be delivered at any time, because their holder or the store has failed."""

    @property
    def waiting(self) -> Names:
        return self.unfinished - {name for _, name in self.held}

    def deliver(self, who: str, names: tuple[str, ...]) -> Backlog | None:
        state = self
        for name in names:
            if name not in state.waiting | state.repeatable:
                return None
            state = state._replace(held=state.held | {(who, name)})
        return state

    def release(self, who: str) -> Backlog:
        return self._replace(held=frozenset(one for one in self.held if one[0] != who))

    def remove(self, names: Any) -> Backlog:
        return self._replace(unfinished=self.unfinished - set(names))

    def allow_repeats(self, names: Any) -> Backlog:
        return self._replace(repeatable=self.repeatable | set(names))

    def after(self, call: Call) -> Backlog:
        """A consumer that is denied exits."""
        return self.allow_repeats(self.unfinished) if "denied" in call.fault else self


Outcomes = Iterator[tuple[Backlog, Any]]


class TaskModel(BrokerModel):
    initial = Backlog()

    def publish(self, state: Backlog, call: Call, *names: str) -> Outcomes:
        yield state._replace(unfinished=state.unfinished | set(names)), None

    publish_with_retries = publish

    def publish_in_task(self, state: Backlog, call: Call, name: str) -> Outcomes:
        """Without a history, it is rather sent twice than given up."""
        is_uncertain = "rival+compacted" in call.fault or "restored" in call.fault
        return self.publish(state.allow_repeats([name] * is_uncertain), call, name)

    def refused(self, state: Backlog, call: Call) -> Iterator[Backlog]:
        if call.name != "publish_in_task" or "denied" in call.fault:
            yield state

    def consume(self, state: Backlog, call: Call, *_: Any) -> Outcomes:
        yield state.after(call), None

    sleep = consume

    def receive(self, state: Backlog, call: Call) -> Outcomes:
        if isinstance(call.result, tuple) and (after := state.deliver(call.who, call.result)):
            yield after, ANY

    def ack(self, state: Backlog, call: Call, name: str) -> Outcomes:
        if (call.who, name) not in state.held:
            yield state, False
        else:
            yield state.after(call).release(call.who).remove([name]), True

    def requeue(self, state: Backlog, call: Call, name: str) -> Outcomes:
        yield state.after(call).release(call.who), (call.who, name) in state.held

    def stop(self, state: Backlog, call: Call) -> Outcomes:
        yield state.release(call.who), None

    def ack_and_stop(self, state: Backlog, call: Call, name: str) -> Outcomes:
        """Closing waits for the store for ten seconds, which an outage outlasts."""
        state = state.allow_repeats([name] * ("outage" in call.fault))
        return self.ack(state, call, name)

    def work(self, state: Backlog, call: Call) -> Outcomes:
        if isinstance(call.result, Work) and (
            after := state.deliver(call.who, call.result.received)
        ):
            yield after.release(call.who).remove(call.result.acknowledged), ANY

    retire = work

    def finish(self, state: Backlog, call: Call) -> Outcomes:
        for after, _ in self.work(state, call):
            if not (after.unfinished or call.result.leftovers):
                yield after, ANY

    def purge(self, state: Backlog, call: Call) -> Outcomes:
        yield state.remove(state.waiting), len(state.waiting)
        if "restored" in call.fault:
            yield from ((after, ANY) for after in self.abandoned(state, call))

    def count(self, state: Backlog, call: Call) -> Outcomes:
        yield state, ANY if state.repeatable else len(state.waiting)

    def abandoned(self, state: Backlog, call: Call) -> Iterator[Backlog]:
        if call.name == "purge":
            for size in range(len(state.waiting) + 1):
                yield from map(state.remove, combinations(state.waiting, size))
        else:
            yield from super().abandoned(state, call)

    def killed(self, state: Backlog, who: str) -> Iterator[Backlog]:
        yield state.release(who)

    def lease_ended(self, state: Backlog, who: str, keys: tuple[str, ...]) -> Iterator[Backlog]:
        yield state.allow_repeats(name for holder, name in state.held if holder == who)

    def restored(self, state: Backlog, backup: Backlog) -> Iterator[Backlog]:
        repeatable = state.unfinished | backup.unfinished
        yield state.allow_repeats(repeatable)._replace(unfinished=backup.unfinished)


class Work(NamedTuple):
    received: tuple[str, ...]
    acknowledged: tuple[str, ...]
    leftovers: tuple[str, ...] = ()


HOLDING: Final = (other.publish("a"), me.consume(), me.receive())


class Tasks(Broker):
    model = TaskModel()
    classes = (Channel,)
    covered = {
        "basic_publish": "publish",
        "commit_messages": "publish",
        "basic_consume": "consume",
        "basic_ack": "ack",
        "basic_reject": "requeue",
        "settle": "ack",
        "basic_cancel": "stop",
        "close": "stop",
        "queue_purge": "purge",
        "queue_declare": "bind",
        "queue_bind": "bind",
        "queue_unbind": "unbind",
        "queue_delete": "delete",
        "exchange_delete": "delete_exchange",
        "list_bindings": "is_bound",
        "basic_recover": "requeue",
    }
    exempt = dict.fromkeys(
        (
            *("basic_get", "basic_qos", "borrow_receiver", "collect_messages"),
            *("exchange_declare", "prepare_message"),
        ),
        "sends no request",
    )
    scenarios = (
        *(
            Scenario(name, call, before=before, rival=[other.work()], after=[me.publish("b")])
            for name, call, before in [
                ("first", me.publish("a"), []),
                ("publish", me.publish("later"), [me.publish("c")]),
                ("large", me.publish("large"), [me.publish("c")]),
                ("retries", me.publish_with_retries("a"), [me.publish("c")]),
                ("in-task", me.publish_in_task("a"), [me.publish("c")]),
            ]
        ),
        Scenario("join", me.consume(), after=[other.publish("a"), me.receive(), me.ack("a")]),
        Scenario(
            "claim",
            me.sleep(1.5),
            before=[me.consume()],
            meanwhile=[other.publish("a")],
            rival=[other.work()],
            after=[me.receive(), me.requeue("a"), me.receive()],
        ),
        Scenario(
            "claim-large",
            me.sleep(1.5),
            before=[me.consume()],
            meanwhile=[other.publish("large")],
        ),
        Scenario("ack", me.ack("a"), HOLDING, rival=[other.work()], frees=True),
        Scenario("hold", me.sleep(TTL / 4), HOLDING, rival=[other.work()], after=[me.ack("a")]),
        Scenario("idle", me.sleep(TTL / 4), before=[*HOLDING, me.ack("a")]),
        Scenario("requeue", me.requeue("a"), HOLDING, after=[me.receive(), me.ack("a")]),
        Scenario("delay", me.requeue("a"), [*HOLDING, me.requeue("a"), me.receive()]),
        Scenario("stop", me.stop(), HOLDING, rival=[other.work()], after=[other.work()]),
        Scenario("ack-and-stop", me.ack_and_stop("a"), HOLDING, frees=True),
        Scenario(
            "purge",
            me.purge(),
            before=[other.publish("a"), other.publish("later")],
            rival=[other.work()],
            after=[other.publish("b"), me.count()],
            frees=True,
        ),
    )
    finally_ = (me.retire(), other.finish())
    bugs = (
        Bug(
            "restored claims are not noticed",
            "kvorum._toolkit.task_queue.recovery",
            "<= stored <= known",
            "<= stored",
            found_by="/idle///restored-further",
        ),
        Bug(
            "a retry forgets the first attempt",
            "kvorum._toolkit.task_queue.publisher",
            "self._unfinished = call",
            "pass",
            found_by="/retries///response-lost.*",
        ),
        Bug(
            "a purge does not count what a lost request has deleted",
            "kvorum._toolkit.removal",
            "(yield from _was_removed(view, key, read_at, prefix))",
            "False",
            found_by="/purge///response-lost",
        ),
    )

    async def publish_with_retries(self, name: str) -> None:
        policy = {"max_retries": 3, "interval_start": 0, "interval_step": 0.2}
        self._send(name, routing_key=QUEUE, retry=True, retry_policy=policy)

    async def publish_in_task(self, name: str) -> None:
        _task_stack.push(RUNNING_TASK)
        try:
            await self.publish(name)
        finally:
            _task_stack.pop()

    async def ack(self, name: str) -> bool:
        if (message := self.held.pop(name, None)) is not None:
            message.ack()
            await self.sleep(0.5)
        return message is not None

    async def requeue(self, name: str) -> bool:
        if (message := self.held.pop(name, None)) is not None:
            message.requeue()
            await self.sleep(1.6)  # which includes the first delay
        return message is not None

    async def stop(self) -> None:
        self._stop()
        await self.sleep(TTL + 1)  # until a lease that could not be revoked has expired

    async def ack_and_stop(self, name: str) -> bool:
        self.held.pop(name).ack()
        await self.stop()
        return True

    async def purge(self) -> int:
        return self.sender.default_channel.queue_purge(QUEUE)

    async def count(self) -> int:
        return self.sender.default_channel.queue_declare(QUEUE, passive=True).message_count

    def _ack_all(self, seconds: float) -> Work:
        work = Work(self._drain(seconds), tuple(self.held))
        while self.held:
            self.held.popitem()[1].ack()
        return work

    async def work(self, seconds: float = 0) -> Work:
        """Start a consumer, let it finish what it gets, and stop it."""
        await self.consume()
        work = self._ack_all(seconds)
        self._stop()
        return work

    async def retire(self) -> Work:
        """Finish what the consumer holds, and take no more. It keeps its lease."""
        work = self._ack_all(0)
        if self.consumer is not None:
            self.consumer.cancel()
            self._drain(1.5)  # a claim may still be waiting for its next attempt
        return work

    async def finish(self) -> Work:
        """Work until the store is empty."""
        received, acknowledged = (), ()
        for seconds in (0, TTL, TTL, TTL):
            if self._list_leftovers():
                work = await self.work(seconds)
                received, acknowledged = received + work.received, acknowledged + work.acknowledged
        return Work(received, acknowledged, self._list_leftovers())

    def _list_leftovers(self) -> tuple[str, ...]:
        keys = {entry.key for entry in self.store.range(prefix="")}
        kinds = "bodies/", "claims/", f"queues/{QUEUE}/", f"waiting/{QUEUE}/", "state/delayed/"
        dead = (key for key in keys if key.replace("/consumers/", "/alive/") not in keys)
        return (*dead, *(key for key in keys if key.startswith(kinds)))


# --- broadcasts ---------------------------------------------------------------------------------


class Air(NamedTuple):
    unheard: tuple[str, ...] = ()
    is_restored: bool = False


class BroadcastModel(BrokerModel):
    initial = Air()

    def listen(self, state: Air, call: Call) -> Iterator[tuple[Air, Any]]:
        yield state, None

    def broadcast(self, state: Air, call: Call, name: str) -> Iterator[tuple[Air, Any]]:
        yield state._replace(unheard=(*state.unheard, name)), None

    def receive(self, state: Air, call: Call) -> Iterator[tuple[Air, Any]]:
        """Small and large ones can overtake each other. A restore interrupts a listener."""
        for size in range(0 if state.is_restored else len(state.unheard), len(state.unheard) + 1):
            if any(sorted(one) == sorted(call.result) for one in combinations(state.unheard, size)):
                yield state._replace(unheard=()), ANY

    def restored(self, state: Air, backup: Air) -> Iterator[Air]:
        yield state._replace(is_restored=True)


class Broadcasts(Broker):
    model = BroadcastModel()
    permanent_keys = (*Broker.permanent_keys, "celery/listeners/*")
    scenarios = tuple(
        Scenario(
            name,
            me.broadcast(name),
            before=[other.listen()],
            after=[other.receive(), me.broadcast("next")],
        )
        for name in ("small", "large")
    )
    finally_ = (other.receive(),)

    async def listen(self) -> None:
        self._subscribe(Queue("listener", FANOUT, auto_delete=True), no_ack=True)

    async def broadcast(self, name: str) -> None:
        policy = {"max_retries": 3, "interval_start": 0, "interval_step": 0.2}
        self._send(name, exchange=FANOUT, declare=[FANOUT], retry=True, retry_policy=policy)


# --- bindings -----------------------------------------------------------------------------------


class BindingModel(BrokerModel):
    initial = False

    def bind(self, state: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield True, None

    def unbind(self, state: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield False, None

    delete = delete_exchange = unbind

    def is_bound(self, state: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield state, state


class Bindings(Broker):
    model = BindingModel()
    scenarios = (
        Scenario("bind", me.bind(), rival=[other.bind()], after=[me.unbind()]),
        Scenario("unbind", me.unbind(), [me.bind()], after=[other.bind()], frees=True),
        Scenario("delete", me.delete(), [me.bind()], after=[other.bind()], frees=True),
        Scenario("exchange", me.delete_exchange(), [me.bind()], after=[other.bind()], frees=True),
        Scenario("list", me.is_bound(), [other.bind()]),
    )
    finally_ = (other.is_bound(), other.unbind())

    async def bind(self) -> None:
        Queue(QUEUE, DIRECT, "key")(self.sender.default_channel).declare()

    async def unbind(self) -> None:
        self.sender.default_channel.queue_unbind(QUEUE, DIRECT.name, "key")

    async def delete(self) -> None:
        self.sender.default_channel.queue_delete(QUEUE)

    async def delete_exchange(self) -> None:
        self.sender.default_channel.exchange_delete(DIRECT.name)

    async def is_bound(self) -> bool:
        return bool(self.sender.default_channel.list_bindings())


# --- revocations --------------------------------------------------------------------------------


class RevocationModel(BrokerModel):
    initial = False

    def revoke(self, state: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield True, None

    def lift(self, state: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield False, state


class Revocations(Broker):
    model = RevocationModel()
    scenarios = (Scenario("revoke", me.revoke(), after=[other.lift()]),)
    finally_ = (other.lift(),)

    async def revoke(self) -> None:
        store_revocations(self.store, ["id/a", "id/b"])

    async def lift(self) -> bool:
        return bool(self.store.delete(prefix="revoked/"))


# --- starts -------------------------------------------------------------------------------------


class StartModel(BrokerModel):
    """The state is what has happened. Only a consumer that has died may leave a count."""

    initial = "nothing"

    def hold_suspect(self, state: str, call: Call) -> Iterator[tuple[str, Any]]:
        """A consumer that is denied exits."""
        yield "died" if "denied" in call.fault else state, None

    start = interrupt = set_aside = hold_suspect

    def deaths(self, state: str, call: Call) -> Iterator[tuple[str, Any]]:
        yield state, 0
        if state != "nothing":
            yield state, 1

    def tickets(self, state: str, call: Call) -> Iterator[tuple[str, Any]]:
        yield state, 1
        if state == "restored":
            yield state, 0

    def killed(self, state: str, who: str) -> Iterator[str]:
        yield "died"

    def restored(self, state: str, backup: str) -> Iterator[str]:
        yield "restored"


class Starts(Broker):
    model = StartModel()
    permanent_keys = ("*",)  # `Tasks` checks what is left of messages
    scenarios = (
        Scenario("start", me.start(), before=[me.hold_suspect()], after=[me.interrupt()]),
        Scenario("withdraw", me.interrupt(), before=[me.hold_suspect(), me.start()]),
        Scenario("set-aside", me.set_aside(), before=[me.hold_suspect()]),
    )
    finally_ = (other.deaths(), other.tickets())

    async def hold_suspect(self) -> None:
        await self.publish("a")
        (entry,) = self.store.range(prefix=f"queues/{QUEUE}/")
        suspect = Ticket.parse(entry.key)._replace(interruptions=2)
        self.store.commit(Delete(entry.key), suspect.enqueue())
        await self.consume()
        await self.receive()

    async def start(self) -> None:
        if delivery := get_delivery(self.held.get("a")):
            delivery._receiver.record_start(delivery, lambda: None)
        await self.sleep(0.5)

    async def interrupt(self) -> None:
        await self._settle(Outcome.NOT_STARTED)

    async def set_aside(self) -> None:
        await self._settle(Outcome.SET_ASIDE)

    async def _settle(self, outcome: Outcome) -> None:
        if delivery := get_delivery(self.held.pop("a", None)):
            delivery.settle(outcome)
        await self.sleep(2 * TTL)

    async def deaths(self) -> int:
        return sum(int(entry.raw) for entry in self.store.range(prefix="starts/"))

    async def tickets(self) -> int:
        kinds = "aside/", "claims/", f"queues/{QUEUE}/", "state/delayed/"
        return sum(entry.key.startswith(kinds) for entry in self.store.range(prefix=""))


# --- failures -----------------------------------------------------------------------------------


class FailureModel(BrokerModel):
    """The state is the count. It is only lost together with its process, lease or store."""

    initial = 0

    def hold_two(self, state: int, call: Call) -> Iterator[tuple[int, Any]]:
        yield state, None

    def fail(self, state: int, call: Call, name: str) -> Iterator[tuple[int | None, Any]]:
        is_lost = state is None or any(one in call.fault for one in ("denied", "leases-end"))
        yield None if is_lost else state + 1, None

    def total(self, state: int | None, call: Call) -> Iterator[tuple[int | None, Any]]:
        yield state, ANY if state is None else state

    def killed(self, state: int, who: str) -> Iterator[None]:
        yield None

    def restored(self, state: int, backup: int) -> Iterator[None]:
        yield None


class Failures(Broker):
    model = FailureModel()
    permanent_keys = ("*",)  # `Tasks` checks what is left of messages
    scenarios = (Scenario("fail", me.fail("a"), before=[me.hold_two()], after=[me.fail("b")]),)
    finally_ = (other.total(),)

    async def hold_two(self) -> None:
        for name in "ab":
            await self.publish(name)
        await self.consume()
        await self.receive()

    async def fail(self, name: str) -> None:
        with suppress(KeyError):  # this is a new process
            get_delivery(self.held[name]).count_failure()
        await self.sleep(0.1 if name == "a" else 2 * TTL)

    async def total(self) -> int:
        return sum(int(entry.raw) for entry in self.store.range(prefix="failures/"))
