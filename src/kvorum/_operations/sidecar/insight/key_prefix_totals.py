"""Sums by key prefix in limited memory. Small sums are added to the sum of the next shorter prefix.

Sketches such as Space-Saving drop the smallest names, which makes the other sums wrong. Here
nothing is dropped, so the sum of everything under ``/app/`` stays correct, however many keys there
are. The prefixes do not need to be configured, because the ones with the largest sums remain::

    /app/sessions/9f31c2    1           /app/sessions/    2
    /app/sessions/07be11    1     ->    /app/leader     900
    /app/leader           900
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from heapq import heapify, heappop, heappush
from typing import Final, Protocol, Self, TypeVar

from kvorum._member.ipc.key_truncation import KEY_SEPARATORS, Prefix

PARENT_CACHE_SIZE: Final = 4096
"""Number of results of `get_parent_prefix` to cache, which takes at most two megabytes."""
MAX_TOTAL_TO_OWN_RATIO: Final = 8
"""A prefix is listed only if its total is at most this multiple of the part that longer listed
prefixes do not cover."""


class Summable(Protocol):
    """Something that can be added up. ``size`` is its weight."""

    @property
    def size(self) -> float: ...
    def add(self, other: Self) -> None: ...


class ScalarSum:
    """A sum that is a single number."""

    def __init__(self, size: float) -> None:
        self.size = size

    def add(self, other: ScalarSum) -> None:
        self.size += other.size


NameT = TypeVar("NameT")
SumT = TypeVar("SumT", bound=Summable)


@lru_cache(maxsize=PARENT_CACHE_SIZE)
def get_parent_prefix(name: Prefix) -> Prefix | None:
    """Return the next shorter prefix, or None if the name is empty."""
    return Prefix(_strip_last_segment(name)) if name else None


def _strip_last_segment(name: bytes) -> bytes:
    if not _is_printable_text(name):
        # Binary names have no parts. Halving them makes few levels, however long a name is.
        return name[: len(name) // 2]
    for separator in KEY_SEPARATORS:
        # Ignore the last character, so that the parent of `/app/` is `/`.
        position = name.rfind(separator, 0, len(name) - 1)
        if position >= 0:
            return name[: position + 1]
    # The parent of ``user1234`` is ``user``.
    stem = name.rstrip(b"0123456789")
    return stem if len(stem) < len(name) else b""


def _is_printable_text(name: bytes) -> bool:
    try:
        return name.decode().isprintable()
    except UnicodeDecodeError:
        return False


def merge_smallest_totals(
    totals: dict[NameT, SumT], limit: int, get_parent: Callable[[NameT], NameT | None]
) -> float:
    """Merge the smallest totals until at most ``limit`` are left. ``get_parent`` returns the name
    to merge a total into, or None if it must be kept. Return the size of the largest total that was
    merged."""
    largest = 0.0
    if len(totals) <= limit:
        return largest
    # The counter breaks ties, so names are never compared.
    heap = [
        (total.size, tiebreaker, name) for tiebreaker, (name, total) in enumerate(totals.items())
    ]
    heapify(heap)
    tiebreaker = len(heap)
    while len(totals) > limit and heap:
        size, _, name = heappop(heap)
        total = totals.get(name)
        # The sum has grown since, or has been merged. The heap has a newer entry for it.
        if total is None or total.size != size:
            continue
        parent = get_parent(name)
        if parent is None:
            continue
        del totals[name]
        largest = max(largest, size)
        existing = totals.get(parent)
        if existing is None:
            totals[parent] = total
        else:
            existing.add(total)
            total = existing
        tiebreaker += 1
        heappush(heap, (total.size, tiebreaker, parent))
    return largest


def compute_subtree_sizes(sizes: Mapping[Prefix, float]) -> dict[bytes, float]:
    """Return the total size under each name and each of its parents."""
    result: dict[bytes, float] = {}
    for name, size in sizes.items():
        ancestor: Prefix | None = name
        while ancestor is not None:
            result[ancestor] = result.get(ancestor, 0.0) + size
            ancestor = get_parent_prefix(ancestor)
    return result


def compute_own_sizes(subtree_sizes: Mapping[Prefix, float]) -> dict[Prefix, float]:
    """Return the part of each name's total that no longer name accounts for."""
    result = dict(subtree_sizes)
    for name, size in subtree_sizes.items():
        ancestor = get_parent_prefix(name)
        while ancestor is not None and ancestor not in result:
            ancestor = get_parent_prefix(ancestor)
        if ancestor is not None:
            result[ancestor] = max(0.0, result[ancestor] - size)
    return result


def sum_under_prefixes(
    totals: Mapping[Prefix, SumT], prefixes: Iterable[bytes], factory: Callable[[], SumT]
) -> dict[bytes, SumT]:
    """Return the total under each of these prefixes, which must be results of `get_parent_prefix`.
    ``factory`` creates an empty sum."""
    result = {prefix: factory() for prefix in prefixes}
    for name, total in totals.items():
        ancestor: Prefix | None = name
        while ancestor is not None:
            if ancestor in result:
                result[ancestor].add(total)
            ancestor = get_parent_prefix(ancestor)
    return result


def select_top_prefixes(sizes: Mapping[Prefix, float], limit: int) -> list[Prefix]:
    """Return at most ``limit`` prefixes that best explain the sizes, the largest first.

    A single key is included only if it outweighs its siblings. A prefix is left out if longer
    ones in the list cover nearly all of it.
    """
    own_sizes = {
        name: ScalarSum(size) for name, size in _merge_minor_keys_into_parents(sizes).items()
    }
    # One more, because the remainder often ends up under the empty name.
    merge_smallest_totals(own_sizes, limit + 1, get_parent_prefix)
    subtree_sizes = compute_subtree_sizes(sizes)
    significant = [
        name
        for name, remainder in own_sizes.items()
        if 0 < subtree_sizes[name] <= MAX_TOTAL_TO_OWN_RATIO * remainder.size
    ]
    return sorted(significant, key=lambda name: (-subtree_sizes[name], name))[:limit]


def _merge_minor_keys_into_parents(sizes: Mapping[Prefix, float]) -> dict[Prefix, float]:
    """Return the sizes, with similar keys added to their common prefix."""
    own_sizes = dict(sizes)
    while True:
        keys = [
            (name, parent)
            for name in own_sizes
            if name[-1:] not in KEY_SEPARATORS and (parent := get_parent_prefix(name)) is not None
        ]
        sibling_totals = {parent: own_sizes.get(parent, 0.0) for _, parent in keys}
        for name, parent in keys:
            sibling_totals[parent] += own_sizes[name]
        minor_keys = [
            (name, parent) for name, parent in keys if 2 * own_sizes[name] <= sibling_totals[parent]
        ]
        if not minor_keys:
            return own_sizes
        for name, parent in minor_keys:
            own_sizes[parent] = own_sizes.get(parent, 0.0) + own_sizes.pop(name)


def find_dominant_prefix(sizes: Mapping[Prefix, float], share: float = 0.8) -> bytes:
    """Return the longest prefix that has at least this ``share`` of the total."""
    threshold = share * sum(sizes.values())
    return max(
        (name for name, size in compute_subtree_sizes(sizes).items() if size >= threshold),
        key=len,
        default=b"",
    )
