"""Makes a worker obey the revocations in the store, also those from before its start.

Celery's own set forgets IDs by their age and number. So the worker keeps a copy of the stored
revocations, and adds a task's ID to that set just before Celery looks there.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final, NoReturn

from celery import bootsteps
from celery.worker import state

from kvorum._toolkit.layouts.task_queues import REVOKED
from kvorum._toolkit.task_queue.revocations import delete_ended, get_window_end
from kvorum.client import AsyncClient, Error, Mirror
from kvorum.integrations.celery.broker.channel import Channel, get_delivery
from kvorum.integrations.celery.broker.revocation_names import name_stamps, name_task
from kvorum.integrations.celery.broker.transport import Transport
from kvorum.integrations.celery.store import log

_CLEANUP_SECONDS: Final = 600
_CATCH_UP_SECONDS: Final = 2.0
_MAX_AGE_SECONDS: Final = 10.0
"""A copy is confirmed every five seconds, unless the worker was frozen or cut off."""


def install_revocations(worker: Any) -> None:
    worker.app.steps["consumer"].add(Revocations)


class Revocations(bootsteps.StartStopStep):  # type: ignore[misc]
    """Celery starts its steps again after a connection error, but the copy outlasts that."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        self._copy: _Copy | None = None

    def start(self, consumer: Any) -> None:
        channel = consumer.task_consumer.channel
        if isinstance(channel, Channel):
            self._copy = self._copy or _Copy(channel.connection)
            channel.note_revocation = self._copy.note

    def shutdown(self, consumer: Any) -> None:
        copy, self._copy = self._copy, None
        if copy is not None:
            copy.close()


class _Copy:
    def __init__(self, transport: Transport) -> None:
        self._db, self._stack = transport.db, ExitStack()
        self._waited_at = -inf
        self._mirror: Mirror[bytes] | None
        self._mirror = mirror = self._stack.enter_context(self._db.mirror(prefix=REVOKED))
        clean_up = partial(_keep_cleaning_up, transport.async_db, mirror)
        cleaner = transport.start_task(clean_up, transport.post)
        self._stack.callback(transport.call_soon, cleaner.cancel)

    def close(self) -> None:
        self._mirror = None
        self._stack.close()

    def note(self, message: Any) -> None:
        """Tell Celery if the task in this message is revoked."""
        if (mirror := self._mirror) is None:
            return
        if mirror.age > _MAX_AGE_SECONDS and monotonic() > self._waited_at + _MAX_AGE_SECONDS:
            self._catch_up(mirror)
        task_id = message.headers.get("id") or message.properties.get("correlation_id")
        if not (mirror and task_id):
            return
        if REVOKED + name_task(task_id) in mirror or _has_revoked_stamp(message, mirror):
            state.revoked.add(task_id)

    def _catch_up(self, mirror: Mirror[bytes]) -> None:
        """After an outage, a claim can be faster than the copy. During one, this soon gives up."""
        with suppress(Error, TimeoutError):
            revision = self._db.with_options(timeout=_CATCH_UP_SECONDS).revision()
            mirror.wait(revision, timeout=_MAX_AGE_SECONDS)
        self._waited_at = monotonic()


def _has_revoked_stamp(message: Any, mirror: Mirror[bytes]) -> bool:
    """Later tasks can have the same stamp, so only those within the window count."""
    stamps, delivery = message.headers.get("stamps"), get_delivery(message)
    if not isinstance(stamps, dict) or delivery is None:
        return False
    entries = (mirror.get(REVOKED + name) for name in name_stamps(stamps))
    return any(one and delivery.message.ticket.sent < get_window_end(one) for one in entries)


async def _keep_cleaning_up(db: AsyncClient, mirror: Mirror[bytes]) -> NoReturn:
    while True:
        try:
            await delete_ended(db, mirror.values())
        except Error as error:
            log.debug("Old revocations are deleted later: %s", error)
        await asyncio.sleep(_CLEANUP_SECONDS)
