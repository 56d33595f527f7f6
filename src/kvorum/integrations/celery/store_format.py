"""Keeps the broker and the result backend away from the keys of a later release."""

from __future__ import annotations

import time
from typing import Final
from weakref import WeakKeyDictionary

from kvorum._toolkit.lowlevel import FORMAT_KEY, refuse_if_later
from kvorum._toolkit.task_queue.tickets import STORED_TASKS
from kvorum.client import Client

_FORMAT_VALID_SECONDS: Final = 10.0
"""How long `check_format` relies on its last answer, so that a task needs no further request."""

_format_valid_until: Final[WeakKeyDictionary[Client, float]] = WeakKeyDictionary()


def check_format(db: Client) -> None:
    """Raise InvalidRequest if a later release has taken over the store's tasks and results. Raises
    the client's errors."""
    if (now := time.monotonic()) >= _format_valid_until.get(db, now):
        refuse_if_later(db.commit(when=FORMAT_KEY.missing), STORED_TASKS)
        _format_valid_until[db] = now + _FORMAT_VALID_SECONDS
