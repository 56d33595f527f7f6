"""Makes ``then`` of a result or a group call back as soon as its tasks have finished.

Celery alone would do so only during a later ``get``. It does tell the backend about a call of
``then``, but makes that call itself for each task of each group, which nobody may ever wait for.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from threading import Lock, Thread
from typing import Any, Final

from celery.result import AsyncResult, ResultSet
from vine import barrier, promise

from kvorum.integrations.celery.backend.waiting import list_unfinished
from kvorum.integrations.celery.store import log

_INTERVAL_SECONDS: Final = 0.2
"""How soon a wait is extended to the results that were added after it started."""


class _MoreToWaitFor(Exception):
    """Raised to start a wait again."""


class Subscription:
    """One call of ``then``. Its promise is settled once, by whichever thread comes first."""

    def __init__(self, result: Any) -> None:
        self.result, self.promise = result, promise()
        self.unfinished = {task.id: task for task in list_unfinished(result)}
        self._first = Lock()

    def fulfill(self, *_: object) -> None:
        self._settle(self.promise, self.result)

    def fail(self, error: Exception) -> None:
        self._settle(self.promise.throw, error)

    def _settle(self, settle: Callable[[Any], object], value: object) -> None:
        if self._first.acquire(blocking=False):
            try:
                settle(value)
            except Exception:
                log.exception("The callback for %r has failed", self.result)


class Notifier:
    """Waits for the subscriptions of one backend, in a thread that runs while there are any."""

    def __init__(self, backend: Any) -> None:
        self._backend, self._lock = backend, Lock()
        self._added: list[Subscription] = []
        self._is_running = False

    def add(self, subscription: Subscription) -> None:
        with self._lock:
            self._added.append(subscription)
            if not self._is_running:
                Thread(target=self._run, name="kvorum-results", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        waiting: dict[str, list[Subscription]] = {}
        while self._take_added(waiting):
            try:
                with suppress(_MoreToWaitFor):
                    self._wait(waiting)
            except Exception as error:  # not an outage, so waiting longer would not help
                while waiting:
                    for subscription in waiting.popitem()[1]:
                        subscription.fail(error)

    def _take_added(self, waiting: dict[str, list[Subscription]]) -> bool:
        """Return whether there is anything to wait for."""
        with self._lock:
            while self._added:
                subscription = self._added.pop(0)
                for task_id in subscription.unfinished:
                    waiting.setdefault(task_id, []).append(subscription)
            self._is_running = bool(waiting)
            return self._is_running

    def _wait(self, waiting: dict[str, list[Subscription]]) -> None:
        def check_for_more() -> None:
            if self._added:
                raise _MoreToWaitFor

        finished = self._backend.get_many(
            list(waiting), interval=_INTERVAL_SECONDS, on_interval=check_for_more
        )
        for task_id, meta in finished:
            for subscription in waiting.pop(task_id):
                subscription.unfinished.pop(task_id)._maybe_set_cache(meta)
                if not subscription.unfinished:
                    subscription.fulfill()


def _subscribe(result: Any, callback: Any, on_error: Any) -> Any:
    subscription = Subscription(result)
    if any(task.ignored for task in subscription.unfinished.values()):
        raise ValueError(f"then() would never call back, because {result!r} has ignore_result")
    chained = subscription.promise.then(callback, on_error)
    if subscription.unfinished:
        result.on_ready.then(subscription.fulfill)  # so that a `get` returns after the callback
        result.backend.get_notifier().add(subscription)
    else:
        subscription.fulfill()
    return chained


def extend_then(backend_class: type) -> None:
    """Change ``then`` for the results of this backend, and of no other."""

    def extend(original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def then(result: Any, callback: Any, on_error: Any = None, weak: bool = False) -> Any:
            # A barrier is how Celery ties a group to its tasks.
            if isinstance(callback, barrier) or not isinstance(result.backend, backend_class):
                return original(result, callback, on_error, weak)
            return _subscribe(result, callback, on_error)

        return then

    for result_class in (AsyncResult, ResultSet):
        result_class.then = extend(result_class.then)
