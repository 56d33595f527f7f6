"""Lists the tasks in a queue, and deletes or retries one of them."""

from __future__ import annotations

from typing import Any

from celery.exceptions import ImproperlyConfigured

from kvorum._toolkit.listing.operations import TaskOperations
from kvorum._toolkit.listing.pages import PAGE_ITEMS, QueuePage
from kvorum._toolkit.lowlevel import check_nonempty_str, run
from kvorum.client import Client
from kvorum.integrations.celery.broker.transport import Transport


class TaskQueue:
    """One of an application's queues; by default, ``task_default_queue``. The methods raise the
    client's errors, and ImproperlyConfigured if Kvorum is not the application's broker."""

    def __init__(self, app: Any, name: str | None = None) -> None:
        name = app.conf.task_default_queue if name is None else name
        self._app, self._operations = app, TaskOperations(check_nonempty_str("name", name))

    def _get_client(self) -> Client:
        """Return the broker's, which this process shares, so it need not be closed."""
        with self._app.connection_for_write() as connection:
            if not isinstance(connection.transport, Transport):
                raise ImproperlyConfigured("TaskQueue requires Kvorum as the broker")
            return connection.transport.db

    def list(
        self, *, start: str | None = None, limit: int = PAGE_ITEMS, arguments: bool = False
    ) -> QueuePage:
        """Return a page of ``limit`` tasks, at most 1,000. Those that were set aside come
        first. For the next page, pass this page's ``next`` as ``start``."""
        return run(self._get_client(), self._operations.read_page, start, limit, arguments)

    def delete(self, id: str) -> bool:
        """Delete a task, and return False if the queue has none with this ID. As with ``celery
        purge``, its result does not change. Raises InvalidRequest if a worker holds the task."""
        return run(self._get_client(), self._operations.delete, id)

    def requeue(self, id: str) -> bool:
        """Retry a task that was set aside, and return False if there is none with this ID."""
        return run(self._get_client(), self._operations.requeue, id)
