"""Keeps a worker's main process from waiting for space, because it could not obey commands then."""

from __future__ import annotations

from threading import current_thread, main_thread

from celery.worker.state import maybe_shutdown

from kvorum._toolkit.last_reserve import choose_urgent_level
from kvorum._toolkit.space import OVERHEAD_BYTES, Level, get_usage
from kvorum.client import Client
from kvorum.integrations.celery.accepted_work import is_accepted_work, is_in_task


def is_main_process() -> bool:
    """Whether the caller is the worker itself, for example to end a task that has hit a limit."""
    return is_accepted_work() and not is_in_task()


def choose_level(db: Client, size: int) -> Level | None:
    """Return how full the store may be for this caller's write. Raises the client's errors.

    In the main process, a write that would have to wait raises WorkerShutdown after a SIGTERM. Its
    task then goes back to the queue.
    """
    if not is_main_process():
        return Level.RESERVE if is_accepted_work() else Level.NEW_WORK
    level = choose_urgent_level(db, size)
    if (
        level
        and current_thread() is main_thread()
        and get_usage(db).get_room(level) < size + OVERHEAD_BYTES
    ):
        maybe_shutdown()
    return level
