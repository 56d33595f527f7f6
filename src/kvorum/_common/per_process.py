"""State that a forked child must not inherit, such as locks, and what belongs to threads."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PerProcess(Generic[T]):
    """Calling it returns this process's value. A hook for forks would not do, because C code can
    fork without Python's hooks, as uWSGI does."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values = {os.getpid(): create()}

    def __call__(self) -> T:
        pid, values = os.getpid(), self._values
        if pid not in values:
            values.setdefault(pid, self._create())
            for ancestor in set(values) - {pid}:  # a descendant may get that ID again
                values.pop(ancestor, None)
        return values[pid]
