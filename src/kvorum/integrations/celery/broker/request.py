"""The request class of a worker's tasks. It notes what Celery intends, so that `Job` can decide."""

from __future__ import annotations

from functools import cache
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery.app.trace import TraceInfo
from celery.states import FAILURE
from kombu.utils.encoding import safe_repr
from kombu.utils.imports import symbol_by_name

from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.celery.accepted_work import get_running_task
from kvorum.integrations.celery.broker.channel import Channel, get_delivery
from kvorum.integrations.celery.internals import ChordSafeRequest, get_context


class Request(ChordSafeRequest):
    is_requeued = False
    is_canceled = False
    """Whether the worker has stopped it so that it can run again, as in a cold shutdown."""
    is_terminated = False
    """Whether somebody has revoked it with ``terminate``."""

    def revoked(self) -> bool:
        """A task can wait in the worker for longer than Celery remembers a revocation."""
        if isinstance(channel := getattr(self.message, "channel", None), Channel):
            channel.note_revocation(self.message)
        return bool(super().revoked())

    def reject(self, requeue: bool = False) -> None:
        self.is_requeued |= requeue and not self.acknowledged
        super().reject(requeue)

    def cancel(self, *args: Any, **kwargs: Any) -> None:
        self.is_canceled = True
        try:
            super().cancel(*args, **kwargs)
        except NotImplementedError:
            self.is_canceled = False
            if get_running_task() is None:  # in the solo pool, it would become the task's result
                raise

    def terminate(self, *args: Any, **kwargs: Any) -> None:
        self.is_terminated = True
        super().terminate(*args, **kwargs)

    def send_event(self, type: str, **fields: Any) -> None:
        """Count what Flower counts, even if no events are sent. The signal ``task_failure`` would
        come in the pool's process, which does not know the task's queue."""
        if type == "task-failed" and (delivery := get_delivery(self.message)):
            delivery.count_failure()
        super().send_event(type, **fields)

    def settle(self, outcome: Outcome) -> None:
        """Celery's own acknowledgment or rejection then has no effect."""
        self.message.channel.settle(self.message.delivery_tag, outcome)

    def fail(self, error: BaseException) -> None:
        """Do what Celery does if a task raises an error. `on_failure` might requeue it instead."""
        context = get_context(self)
        self.task.request_stack.push(context)
        try:
            raise error
        except BaseException:
            self.announce_failure(TraceInfo(FAILURE, error).handle_error_state(self.task, context))
        finally:
            self.task.request_stack.pop()

    def announce_failure(self, info: Any) -> None:
        self.send_event(
            "task-failed", exception=safe_repr(get_error(info)), traceback=info.traceback
        )


def get_error(info: Any) -> BaseException:
    """Return the exception in billiard's ``ExceptionInfo``, which may have wrapped it."""
    error = info.exception
    return error.exc if isinstance(error, ExceptionWithTraceback) else error  # type: ignore[no-any-return]


def use_request_class(task: Any) -> None:
    """A task's own request class keeps working, as a base of ours."""
    task.Request = _extend(symbol_by_name(task.Request))


@cache
def _extend(base: type) -> type:
    return base if issubclass(base, Request) else type(base.__name__, (Request, base), {})
