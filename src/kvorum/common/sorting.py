"""Sorts more items than the event loop can wait for."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import Any


def sort_in_batches(
    pages: Iterable[list[Any]], size: int, key: Callable[[Any], Any] | None = None
) -> Iterator[list[Any]]:
    """Iterate over the items of all pages in ascending order, ``size`` at a time. Until it has seen
    all pages, it yields an empty list after each. Pages are freed as soon as they are used up."""
    runs: list[Iterator[Any]] = []
    for page in pages:
        runs.append(iter(sorted(page, key=key)))
        yield []
    ordered = merge(*runs, key=key)
    while batch := list(islice(ordered, size)):
        yield batch
