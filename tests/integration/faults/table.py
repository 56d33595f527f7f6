"""The features that meet every fault. Each name is a module in ``features``."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from harness.faults import Feature

MODULES: Final = (
    "toolkit",
    "holds",
    "semaphore",
    "read_write_lock",
    "barrier",
    "partitions",
    "counter",
    "rate_limiter",
    "queue",
    "task_queue",
    "task_list",
    "result_backend",
    "beat_entries",
    "apscheduler",
    "cache",
)


def load_features(name: str) -> list[type[Feature]]:
    """Return the classes of a module that have scenarios."""
    path = f"tests.integration.faults.features.{name}"
    return [
        one
        for one in vars(import_module(path)).values()
        if isinstance(one, type) and issubclass(one, Feature)
        if one.__module__ == path and hasattr(one, "scenarios")
    ]
