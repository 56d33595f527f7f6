"""Decides where a message goes."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from celery._state import _get_active_apps

from kvorum._toolkit.layouts.task_queues import BINDINGS, LISTENERS

escape: Final = partial(quote, safe="")


def make_binding_key(exchange: str, queue: str, pattern: str) -> str:
    return BINDINGS + "/".join(map(escape, (exchange, queue, pattern)))


def make_listener_key(exchange: str, pattern: str) -> str:
    return LISTENERS + "/".join(map(escape, (exchange, pattern)))


def _list_task_queues() -> Iterator[Any]:
    """kombu does not tell a transport which application it belongs to. One that has not built its
    queues yet is left alone, because it would then ignore later settings."""
    for app in list(_get_active_apps()):
        if "amqp" in vars(app):
            yield from list(vars(app.amqp).get("queues", {}).values())


def is_task_queue(name: str) -> bool:
    """Whether an application in this process has a queue for tasks with this name."""
    return any(queue.name == name for queue in _list_task_queues())


def is_fanout_for_tasks(exchange: str) -> bool:
    """Whether an application in this process has a `Broadcast` queue on this exchange."""
    exchanges = (queue.exchange for queue in _list_task_queues() if queue.exchange)
    return any(one.name == exchange and one.type == "fanout" for one in exchanges)
