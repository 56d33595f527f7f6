"""What a client does with the list of a queue: read a page, delete an item, or retry a task."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from time import time
from typing import Final, NamedTuple

from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.layouts import task_queues as layout
from kvorum._toolkit.layouts.job_queue import QueueKeys
from kvorum._toolkit.listing.jobs import list_jobs
from kvorum._toolkit.listing.pages import (
    ASIDE,
    MAX_PAGE_ITEMS,
    PAGE_ITEMS,
    WAITING,
    QueueItem,
    QueuePage,
    format_cursor,
)
from kvorum._toolkit.listing.reads import plan_reading
from kvorum._toolkit.listing.tasks import get_consumer, list_tasks
from kvorum._toolkit.once import Fence, Once
from kvorum._toolkit.removal import plan_removal
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client import Delete, Entry, Error, Get, InvalidRequest, TxnGuard
from kvorum.client.format_marker import FORMAT_KEY
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import RpcMethod
from kvorum.client.txn_ops import Key, Scan
from kvorum.client.validation import check_nonempty_str

_RESULTS: Final = "results/"
"""Where Celery's result backend has the states of tasks, if it uses the same store."""


class HeldByWorker(InvalidRequest):
    """Raised instead of deleting a task or job that a worker has, which would not stop it."""


class _Removal(NamedTuple):
    deletes: list[Delete]
    holder: str | None
    """A key that exists while a worker has the item."""
    refusal: str


class QueueOperations(ABC):
    """Each request of these plans has the client's timeout, because a search takes many."""

    def __init__(self, name: str, prefix: str, format_key: Key) -> None:
        self._name, self._prefix, self._format = name, prefix, format_key

    @abstractmethod
    def _read_page(
        self, view: SessionWithOptions, start: str | None, limit: int, arguments: bool
    ) -> Plan[QueuePage]: ...

    @abstractmethod
    def _prepare_removal(self, item: QueueItem) -> _Removal: ...

    def read_page(
        self, view: SessionWithOptions, start: str | None, limit: int, arguments: bool
    ) -> Plan[QueuePage]:
        """Return a page, which is only empty if it is the last one."""
        while True:
            page = yield from self._read_page(view, start, limit, arguments)
            if page.items or (start := page.next) is None:
                return page

    def delete(self, view: SessionWithOptions, id: str) -> Plan[bool]:
        """Delete the first item with this ID, and return whether there was one. Raises
        HeldByWorker. Any error except OutcomeUnknown means that nothing was deleted, or will be."""
        while item := (yield from self._find(view, id)):
            deletes, holder, refusal = self._prepare_removal(item)
            reads = tuple(Scan(key, end=f"{key}\0") for key in (item.key, holder) if key)
            state = yield from transactions.commit(view, reads, (), ())
            if (entry := state.found.get(item.key)) is None:
                continue
            if holder in state.found:
                raise HeldByWorker(refusal)
            when = [self._format.missing]
            if (
                yield from plan_removal(view, [entry], state.revision, deletes, when, self._prefix)
            ):
                return True
        return False

    def _find(self, view: SessionWithOptions, id: str) -> Plan[QueueItem | None]:
        # The key of a job that has never failed is its ID, so most jobs need no search.
        guess = format_cursor(WAITING, check_nonempty_str("id", id))
        for item in (yield from self._read_page(view, guess, 1, False)).items:
            if item.id == id:
                return item
        if found := (yield from self._search(view, id, lambda start: False)):
            return found
        # A worker may have moved it to the front of the list in the meantime.
        return (yield from self._search(view, id, lambda start: start.startswith(WAITING)))

    def _search(
        self, view: SessionWithOptions, id: str, is_too_far: Callable[[str], bool]
    ) -> Plan[QueueItem | None]:
        """Read pages from the first one on, until one has the ID or the next ``is_too_far``."""
        start, limit = None, PAGE_ITEMS
        while True:
            page = yield from self._read_page(view, start, limit, False)
            found = next((item for item in page.items if item.id == id), None)
            if found or page.next is None or is_too_far(page.next):
                return found
            # Pages grow, unless large messages cut them short.
            start, limit = page.next, min(max(2 * len(page.items), PAGE_ITEMS), MAX_PAGE_ITEMS)


class JobOperations(QueueOperations):
    def __init__(self, name: str) -> None:
        self._keys = QueueKeys(name)
        super().__init__(name, f"{name}/", self._keys.format)

    def _read_page(
        self, view: SessionWithOptions, start: str | None, limit: int, arguments: bool
    ) -> Plan[QueuePage]:
        reading = list_jobs(self._name, start=start, limit=limit, arguments=arguments)
        return plan_reading(view, reading)

    def read_page(
        self, view: SessionWithOptions, start: str | None, limit: int, arguments: bool
    ) -> Plan[QueuePage]:
        page = yield from super().read_page(view, start, limit, arguments)
        ages = yield from _fetch_ages(view, {item.revision for item in page.items})
        return replace(page, items=[replace(one, age=ages.get(one.revision)) for one in page.items])

    def _prepare_removal(self, item: QueueItem) -> _Removal:
        keys = self._keys
        return _Removal(
            [Delete(keys.get_timer(item.key))] if keys.delayed.owns(item.key) else [],
            keys.get_marker(item.key) if keys.jobs.owns(item.key) else None,
            f"the job {item.id!r} is running, so it cannot be deleted. Stop its worker first",
        )


def _fetch_ages(view: SessionWithOptions, revisions: set[int]) -> Plan[dict[int, float]]:
    """Return the seconds since each revision that the members remember. etcd remembers none."""
    from kvorum._wire.pb import insightpb  # few programs need it

    method = RpcMethod("/insightpb.Insight/Writers", insightpb.WritersResponse, retryable=True)
    try:
        response = yield from view.call(method, insightpb.WritersRequest(revisions=revisions))
    except Error:
        return {}
    known = (one for one in response.writers if one.time)
    return {one.revision: round(max(time() - one.time / 1000, 0), 3) for one in known}


class TaskOperations(QueueOperations):
    """The view must have the application's prefix."""

    def __init__(self, name: str) -> None:
        super().__init__(name, "", FORMAT_KEY)

    def _read_page(
        self, view: SessionWithOptions, start: str | None, limit: int, arguments: bool
    ) -> Plan[QueuePage]:
        reading = list_tasks(self._name, start=start, limit=limit, arguments=arguments)
        return plan_reading(view, reading)

    def _prepare_removal(self, item: QueueItem) -> _Removal:
        ticket, consumer = Ticket.parse(item.key), get_consumer(item.key)
        return _Removal(
            [*ticket.delete_body(), Delete(layout.STARTS + ticket.id)],
            consumer and layout.ALIVE.make_key(consumer),
            f"a worker holds the task {item.id!r}, so it cannot be deleted. Revoke it instead:"
            " `celery -A APP control revoke ID`",
        )

    def requeue(self, view: SessionWithOptions, id: str) -> Plan[bool]:
        """Move a task that was set aside back to its queue, and return whether there was one."""
        check_nonempty_str("id", id)
        fence = Fence(layout.TICKET_FENCE, Description(Kind.TASK_QUEUES).encode())
        while True:
            item = yield from self._search(view, id, lambda start: not start.startswith(ASIDE))
            if item is None or item.state != "set aside":
                return False
            ticket = Ticket.parse(item.key)._replace(interruptions=1)
            put, deletes = ticket.enqueue(), [Delete(item.key), Delete(layout.STARTS + ticket.id)]
            when: list[TxnGuard] = [Key(item.key).create_revision == item.revision]
            if failure := (yield from _read_failure(view, id)):
                deletes.append(Delete(failure.key))
                when.append(failure)
            once = Once(fence, put, *deletes, when=[FORMAT_KEY.missing, *when], witness=put)
            if (yield from once.commit(view)):
                return True


def _read_failure(view: SessionWithOptions, id: str) -> Plan[Entry | None]:
    """Return the state that the task got when it was set aside, which a caller would take for the
    outcome of the retry. It may be pickled, but each serializer leaves these words as they are."""
    result = yield from transactions.commit(view, (Get(_RESULTS + id),), (), ())
    for entry in result.found.values():
        if b"FAILURE" in entry.raw and b"WorkerLostError" in entry.raw:
            return entry
    return None
