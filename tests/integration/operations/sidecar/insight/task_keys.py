"""Writes the keys of Celery's broker by hand, for states that real workers only pass through."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import ExitStack
from uuid import uuid4

from kvorum import Client, Put
from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.layouts import task_queues as layout
from kvorum._toolkit.layouts.worker_report import WorkerReport
from kvorum._toolkit.task_queue.messages import Message
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client import Lease

HOUR = 3600


class TaskKeys:
    """One application. ``stack`` holds the leases of its workers."""

    def __init__(self, db: Client, prefix: str, stack: ExitStack) -> None:
        self.db, self.prefix, self.stack = db.namespace(prefix), prefix, stack

    def add(
        self,
        queue: str,
        *,
        folder: str | None = "queues",
        age: float = 0,
        eta: int = 0,
        id: str = "",
    ) -> Ticket:
        """Store a message, and its ticket in a folder. ``queue`` is escaped."""
        headers = {"task": "shop.bill", "id": id or str(uuid4()), "argsrepr": "('<b>secret</b>',)"}
        body = json.dumps({"headers": headers}).encode() + b"\n"
        ticket = Message(queue, body).make_ticket(int((time.time() - age) * 1e6))._replace(eta=eta)
        self.db.commit(
            Put(layout.TICKET_FENCE, Description(Kind.TASK_QUEUES).encode()),
            Put(ticket.body_key, body),
            *([Put(f"{folder}/{ticket}", "")] if folder else []),
        )
        return ticket

    def start_worker(
        self,
        name: str,
        queues: list[str] | None,
        *,
        claims: Sequence[Ticket] = (),
        running: Sequence[Ticket] = (),
        is_dead: bool = False,
    ) -> Lease:
        """Without ``queues``, the worker is from an earlier release, and writes no report."""
        lease = self.stack.enter_context(self.db.lease(ttl=HOUR))
        session, description = f"{lease.id:x}", Description(Kind.TASK_QUEUES, name, 2).encode()
        puts = [Put(f"{layout.get_claims_prefix(session)}{ticket}", "") for ticket in claims]
        if queues is not None:
            ids = {one.queue: [t.id for t in running if t.queue == one.queue] for one in running}
            report = WorkerReport(name, queues, ids)
            puts.append(Put(layout.REPORTS.make_key(session), report.encode()))
        alive = layout.ALIVE.make_key(session)
        consumer = Put(layout.CONSUMERS.make_key(session), "")
        self.db.commit(Put(alive, description, lease=lease), consumer, *puts)
        if is_dead:
            self.db.delete(alive)
        return lease
