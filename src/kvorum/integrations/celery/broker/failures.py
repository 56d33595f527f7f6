"""Counts the tasks that fail, for ``kvorumctl queues``."""

from __future__ import annotations

from functools import cache
from typing import Any

from celery.worker.request import Request

from kvorum.integrations.celery.broker.channel import get_delivery


@cache
def count_failed_tasks() -> None:
    """Count what Flower counts: the events ``task-failed``, even if they are not sent. The signal
    ``task_failure`` would come in the pool's process, which does not know the task's queue."""
    send_event = Request.send_event

    def count_and_send(request: Any, type: str, **fields: Any) -> None:
        if type == "task-failed" and (delivery := get_delivery(request.message)):
            delivery.count_failure()
        send_event(request, type, **fields)

    Request.send_event = count_and_send
