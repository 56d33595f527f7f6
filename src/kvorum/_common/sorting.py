"""Sorts more items than the event loop can wait for."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Any


def sort_in_batches(
    pages: Iterable[list[Any]], size: int, key: Callable[[Any], Any] | None = None
) -> Iterator[list[Any]]:
    """Iterate over the items of all pages in ascending order, ``size`` at a time. Until it has seen
    all pages, it yields an empty list after each. Pages are freed as soon as they are used up."""
    runs: list[deque[list[Any]]] = []
    last: Any = None
    for page in pages:
        if items := sorted(page, key=key):
            # Merging is slow, and pages often continue where the previous one has ended.
            if not runs or (key(items[0]) if key else items[0]) < last:
                runs.append(deque())
            runs[-1].append(items)
            last = key(items[-1]) if key else items[-1]
        yield []
    streams = [chain.from_iterable(_drain(run)) for run in runs]
    ordered = streams[0] if len(streams) == 1 else merge(*streams, key=key)
    while batch := list(islice(ordered, size)):
        yield batch


def _drain(pages: deque[list[Any]]) -> Iterator[list[Any]]:
    while pages:
        yield pages.popleft()
