"""Keeps a task in the broker until it has finished, unless the user has chosen otherwise.

By default, Celery acknowledges a task before it runs, and also when a pool's process dies in it.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Any, Final

from celery import Celery
from celery.app.annotations import resolve_all

from kvorum.integrations.celery.conf import get_own_value, override, set_default

_SETTINGS: Final = {
    "acks_late": "task_acks_late",
    "reject_on_worker_lost": "task_reject_on_worker_lost",
}
"""By the attribute of a task that each setting provides."""


def default_to_late_acks(app: Celery) -> None:
    """Change the defaults for the tasks that Celery has not bound yet."""
    for setting in _SETTINGS.values():
        set_default(app.conf, setting, get_own_value(app.conf, setting, default=True))


def make_tasks_ack_late(app: Celery) -> None:
    """Also change the tasks that have copied Celery's defaults. With settings alone, a worker binds
    its tasks before it imports the transport."""
    default_to_late_acks(app)
    for attribute, setting in _SETTINGS.items():
        override(app.conf, setting, app.conf[setting])  # a spawned process gets no defaults
        for task in app.tasks.values():
            if not _has_chosen(task, attribute):
                setattr(task, attribute, app.conf[setting])


def _has_chosen(task: Any, attribute: str) -> bool:
    """Return whether a task has its own value, as opposed to one that was copied from a setting.

    ``Task.bind`` stores both in the class. But it sets ``__bound__`` before it copies anything, and
    a class keeps its attributes in the order in which they were added.
    """
    annotations = resolve_all(task.app.annotations, task)
    if attribute in vars(task) or any(attribute in one for one in annotations):
        return True
    for cls in type(task).__mro__:
        declared = takewhile(lambda name: name != "__bound__", vars(cls))
        if attribute in declared and vars(cls)[attribute] is not None:
            return True
    return False
