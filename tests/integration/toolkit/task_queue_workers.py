"""Consumers of the task queue without Celery, each behind a connection that can fail."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from time import monotonic
from uuid import uuid4

from harness.flaky_proxy import FlakyProxy
from harness.polling import HANG_SECONDS, LONG_TTL
from kvorum import AsyncClient, Client, LeaseLost
from kvorum._toolkit.task_queue import messages
from kvorum._toolkit.task_queue.consumer import Consumer
from kvorum._toolkit.task_queue.holdings import HeldMessage, Outcome
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum._toolkit.task_queue.session import Session
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.internal import get_view, send
from kvorum.client.rpc_methods import LEASE_REVOKE


async def until(check: Callable[[], object], what: str) -> None:
    deadline = monotonic() + HANG_SECONDS
    while not check():
        assert monotonic() < deadline, f"gave up waiting for {what}"
        await asyncio.sleep(0.01)


def make_body(name: str, size: int) -> bytes:
    return f"{name} {size} ".encode().ljust(size, b"x")


class Worker(Consumer):
    """Holds what it receives, by name, and records each delivery that must not happen."""

    def __init__(self, site: Site, db: AsyncClient, proxy: FlakyProxy) -> None:
        super().__init__(db, LONG_TTL, self._receive, lambda: None)
        self._site, self.proxy = site, proxy
        self.session: Session | None = None
        self.held: dict[str, HeldMessage] = {}
        self.received: list[str] = []
        self.finished: set[str] = set()
        self.task = asyncio.create_task(self.run())

    async def _recover(self, session: Session) -> None:
        self.session = session
        await super()._recover(session)

    def _receive(self, message: HeldMessage, body: bytes) -> None:
        name, size = (field.decode() for field in body.split(b" ")[:2])
        if body != make_body(name, int(size)):
            self._site.violations.append(f"{name} is damaged")
        if name in self.held or name in self.finished:
            self._site.violations.append(f"a worker has received a second copy of {name}")
        if message.may_start and any(one.may_start(name) for one in self._site.workers):
            self._site.violations.append(f"two workers may start {name}")
        self.held[name] = message
        self.received.append(name)

    def may_start(self, name: str) -> bool:
        return name in self.held and self.held[name].may_start

    def end(self, name: str, outcome: Outcome = Outcome.DONE) -> None:
        if outcome is Outcome.DONE:
            self.finished.add(name)
        self.settle(self.held.pop(name), outcome)

    def cut_off(self) -> None:
        self.proxy.is_down = True
        self.proxy.close_connections()

    def lose_lease(self, *, also_on_server: bool = True) -> None:
        """As in a real loss, the client gives the lease up before the server does."""
        if self.session is not None:
            self.session.lease.mark_ended()
            self._notice_loss()
            if also_on_server:
                with suppress(LeaseLost):
                    send(
                        self._site.db, LEASE_REVOKE, pb.LeaseRevokeRequest(ID=self.session.lease.id)
                    )


class Site:
    """Leaving it stops its workers, and fails the test if there was a violation."""

    def __init__(self, db: Client, port: int) -> None:
        self._prefix, self._port, self._stack = f"{uuid4()}/", port, AsyncExitStack()
        self.db = db.namespace(self._prefix)
        self._publisher = Publisher(self.db)
        self.workers: list[Worker] = []
        self.violations: list[str] = []

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()
        assert not self.violations

    def publish(self, name: str, queue: str = "q", size: int = 0, priority: int = 0) -> None:
        message = messages.Message(queue, make_body(name, size), priority)
        self._publisher.publish([message], is_accepted_work=False)

    async def start_worker(self, *queues: str, limit: int = 0, seed: int = 0) -> Worker:
        proxy = self._stack.enter_context(FlakyProxy(self._port, seed))
        db = await self._stack.enter_async_context(AsyncClient(f"127.0.0.1:{proxy.port}"))
        connection = get_view(db).session  # or it would find its way around the proxy
        connection.settings = connection.settings._replace(discover_endpoints=False)
        worker = Worker(self, db.namespace(self._prefix), proxy)
        self._stack.push_async_callback(self.kill, worker)
        self.workers.append(worker)
        worker.set_limit(limit)
        worker.set_queues(set(queues or ["q"]))
        await until(lambda: worker.session, "the worker to start")
        return worker

    async def kill(self, worker: Worker) -> None:
        if worker in self.workers:
            self.workers.remove(worker)
            worker.proxy.clear_faults()
            worker.task.cancel()
            with suppress(asyncio.CancelledError):
                await worker.task
            worker.lose_lease()

    def count(self, *prefixes: str) -> int:
        return sum(self.db.count(prefix=prefix) for prefix in prefixes)

    def is_empty(self) -> bool:
        tickets = "queues/q/", "queues/q+split/", "claims/", "state/delayed/"
        return not self.count("bodies/", "parts/", *tickets)
