"""Celery's `TaskQueue`. The other process moves tickets as a worker does, but by hand."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from celery import Celery

from harness.faults import ANY, Bug, Call, Feature, Model, Scenario, me, other
from kvorum import Delete, Put
from kvorum._toolkit.layouts.task_queues import ASIDE, CLAIMS, QUEUES, STARTS
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.integrations.celery import TaskQueue, configure

TICKET = Ticket("celery", f"{1:028x}", 0, 0)
BODY = b'{"headers": {"task": "mail", "id": "a"}}\n'

Outcomes = Iterator[tuple[str | None, Any]]


class TaskListModel(Model):
    """The state is that of the only task."""

    def send(self, state: str | None, call: Call, prefix: str) -> Outcomes:
        yield "set aside" if prefix == ASIDE else "waiting", None

    def work(self, state: str | None, call: Call) -> Outcomes:
        yield (None, True) if state == "waiting" else (state, False)

    def set_aside(self, state: str | None, call: Call) -> Outcomes:
        yield state and "set aside", None

    def page(self, state: str | None, call: Call) -> Outcomes:
        yield state, ANY if "restored" in call.fault else state

    def delete(self, state: str | None, call: Call) -> Outcomes:
        yield None, state is not None

    def requeue(self, state: str | None, call: Call) -> Outcomes:
        yield ("waiting", True) if state == "set aside" else (state, False)


class TaskList(Feature):
    model = TaskListModel()
    forms = ("blocking",)
    role = ("celery/",)
    permanent_keys = ("celery/queues/fence",)
    classes = (TaskQueue,)
    covered = {"list": "page"}
    scenarios = (
        Scenario("list", me.page(), before=[other.send(ASIDE)]),
        *(
            Scenario(name, me.delete(), [other.send(QUEUES)], rival=[rival], frees=True)
            for name, rival in [("delete", other.work()), ("delete moved", other.set_aside())]
        ),
        Scenario(
            "requeue",
            me.requeue(),
            before=[other.send(ASIDE)],
            rival=[other.delete()],
            after=[other.page(), other.set_aside()],
        ),
    )
    finally_ = (other.page(), other.delete())
    bugs = (
        Bug(
            "a deleted task is requeued",
            "kvorum._toolkit.listing.operations",
            "[Key(item.key).create_revision == item.revision]",
            "[]",
            found_by="/requeue///rival",
        ),
    )

    async def open(self) -> None:
        await super().open()
        self.keys = self.db.namespace("celery/")
        app = Celery(set_as_current=False)
        configure(app, self.db)
        self.queue = TaskQueue(app)

    def _move(self, to: str) -> bool:
        for entry in self.keys.range(prefix=f"{QUEUES}celery/"):
            return bool(self.keys.commit(Delete(entry.key), Put(f"{to}{TICKET}", ""), when=entry))
        return False

    async def send(self, prefix: str) -> None:
        starts = [Put(STARTS + TICKET.id, "10")] if prefix == ASIDE else []
        self.keys.commit(Put(f"{prefix}{TICKET}", ""), Put(TICKET.body_key, BODY), *starts)

    async def work(self) -> bool:
        if is_claimed := self._move(f"{CLAIMS}a/"):
            self.keys.commit(Delete(f"{CLAIMS}a/{TICKET}"), *TICKET.delete_body())
        return is_claimed

    async def set_aside(self) -> None:
        self._move(ASIDE)

    async def page(self) -> str | None:
        return next((item.state for item in self.queue.list().items), None)

    async def delete(self) -> bool:
        return self.queue.delete("a")

    async def requeue(self) -> bool:
        return self.queue.requeue("a")
