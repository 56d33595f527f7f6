"""A base class for tasks whose scheduled runs must not be repeated."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from typing import Any, Final

from celery import Task
from celery.exceptions import Ignore, Reject

from kvorum._toolkit import lowlevel, once
from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.blocking.outages import keep_trying
from kvorum.client import Client, Error, LeaseLost, Put, QuotaExceeded
from kvorum.integrations.celery.beat.calendars import DAY_SECONDS
from kvorum.integrations.celery.conf import get_worker_ttl
from kvorum.integrations.celery.store import create_client

_FENCE: Final = once.Fence("done/fence")


class Once(Task):  # type: ignore[misc]
    """A base class for tasks that drop a scheduled run if any worker has already done it."""

    remember = 2 * DAY_SECONDS
    """How long an ID is remembered, in seconds."""

    @cached_property
    def _db(self) -> Client:
        return create_client(self.app)

    def __init_subclass__(cls, **options: Any) -> None:
        # Many base classes, such as the one from Flask's documentation, override __call__ without
        # calling super(). So this wraps whichever one the task ends up with.
        super().__init_subclass__(**options)
        own_call = vars(cls).get("__call__")

        def call_once(self: Once, *args: Any, **kwargs: Any) -> Any:
            call = partial(own_call, self) if own_call else super(cls, self).__call__
            request = self.request
            if not request.get("due") or request.get("kvorum_once"):  # not scheduled, or nested
                return call(*args, **kwargs)
            request.kvorum_once = True
            return self._run_once(lambda: call(*args, **kwargs))

        cls.__call__ = call_once

    def _run_once(self, run: Callable[[], Any]) -> Any:
        key = f"done/{self.request.id}.{self.request.retries}"
        attempt, description = partial(self._lock_and_read, key), f"the task {self.request.id}"
        lock, is_done = keep_trying(attempt, description, also=(LeaseLost, QuotaExceeded))
        try:
            if is_done:
                raise Ignore("repetition")
            return run()
        finally:
            is_interrupted = isinstance(sys.exception(), SystemExit | Reject)
            with suppress(Error), lock:
                if not is_done and not is_interrupted:
                    self._mark_done(key, description)

    def _mark_done(self, key: str, description: str) -> None:
        """Without the history, writing the key twice is better than forgetting the run."""
        put = Put(key, b"", ttl=self.remember)
        context = RecipeCallContext.without_waiting(self._db, description, None)
        write = partial(lowlevel.run, context.db, once.Once(_FENCE, put, witness=put).commit)
        context.retry_while_unavailable(write, once.HistoryLost)

    def _lock_and_read(self, key: str) -> tuple[ExitStack, bool]:
        """Return what releases the lock, and whether the run is done."""
        with ExitStack() as stack:
            # If a worker dies in the task, its lock expires, and the next message runs.
            stack.enter_context(self._db.lock(key, ttl=get_worker_ttl(self.app)))
            is_done = self._db.get(key) is not None
            return stack.pop_all(), is_done
