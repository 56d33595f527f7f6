"""Puts a role's permissions in the order in which etcd stores them.

etcd appends a new permission, and sorts the list by key with Go's ``sort.Sort``, which is not
stable. The order of equal keys decides what later grants do, so it is replicated state. This module
gets the same order as Go 1.24 and later, whose algorithm is pattern-defeating quicksort (Peters,
arXiv:2106.05123). Every swap matters, so test any change against etcd.
"""

from __future__ import annotations

from typing import Final

from kvorum._wire.pb import authpb

_MAX_INSERTION_SORT: Final = 12
_MIN_PARTIAL_INSERTION_SORT: Final = 50
"""From this length on, Go notices that only the last item is out of place, and moves only that."""


def add_permission(granted: list[authpb.Permission], new: authpb.Permission) -> None:
    """Add a permission to a list that is sorted by key."""
    is_in_order = not granted or granted[-1].key <= new.key
    granted.append(new)
    if is_in_order or len(granted) >= _MIN_PARTIAL_INSERTION_SORT:
        granted.sort(key=_get_key)
    else:
        _quicksort(granted, 0, len(granted), len(granted).bit_length())


def _get_key(permission: authpb.Permission) -> bytes:
    return permission.key


def _swap(items: list[authpb.Permission], first: int, second: int) -> None:
    items[first], items[second] = items[second], items[first]


def _quicksort(items: list[authpb.Permission], start: int, end: int, attempts: int) -> None:
    """Sort ``items[start:end]``. After ``attempts`` unbalanced partitions, use heapsort."""
    is_balanced = may_be_sorted = True
    while end - start > _MAX_INSERTION_SORT:
        size = end - start
        if not attempts:
            items[start:end] = _heapsort(items[start:end])
            return
        if not is_balanced:
            _shuffle_middle(items, start, size)
            attempts -= 1
        keys = [item.key for item in items[start:end]]
        if is_balanced and may_be_sorted and keys == sorted(keys):
            return
        samples = [start + size // 4 * quarter for quarter in (1, 2, 3)]
        _swap(items, start, sorted(samples, key=lambda index: items[index].key)[1])
        if start and items[start - 1].key == items[start].key:
            # No key is below the pivot, so those that equal it are done once they are in front.
            start = _partition(items, start, end, with_equal=True)[0]
            continue
        boundary, may_be_sorted = _partition(items, start, end, with_equal=False)
        middle = boundary - 1
        _swap(items, start, middle)
        is_balanced = min(middle - start, end - middle) >= size // 8
        # Only the larger part inherits what is known about the order.
        if middle - start < end - middle:
            _quicksort(items, start, middle, attempts)
            start = boundary
        else:
            _quicksort(items, boundary, end, attempts)
            end = middle
    items[start:end] = sorted(items[start:end], key=_get_key)


def _partition(
    items: list[authpb.Permission], start: int, end: int, *, with_equal: bool
) -> tuple[int, bool]:
    """Move the keys below the pivot at ``start`` to the front, as in Hoare's scheme. Return where
    the others begin, and whether nothing had to be moved."""
    pivot = items[start].key
    is_low = {
        index: items[index].key < pivot or (with_equal and items[index].key == pivot)
        for index in range(start + 1, end)
    }
    boundary = start + 1 + sum(is_low.values())
    too_early = [index for index in range(start + 1, boundary) if not is_low[index]]
    too_late = [index for index in reversed(range(boundary, end)) if is_low[index]]
    for first, second in zip(too_early, too_late, strict=True):
        _swap(items, first, second)
    return boundary, not too_early


def _shuffle_middle(items: list[authpb.Permission], start: int, size: int) -> None:
    """Swap three items with others that xorshift64 chooses (Marsaglia, "Xorshift RNGs")."""
    state = size
    for offset in (-1, 0, 1):
        state ^= state << 13 & 0xFFFF_FFFF_FFFF_FFFF
        state ^= state >> 7
        state ^= state << 17 & 0xFFFF_FFFF_FFFF_FFFF
        other = state % (1 << size.bit_length()) % size
        _swap(items, start + size // 4 * 2 + offset, start + other)


def _heapsort(heap: list[authpb.Permission]) -> list[authpb.Permission]:
    for parent in reversed(range(len(heap) // 2)):
        _sift_down(heap, parent, len(heap))
    for size in reversed(range(len(heap))):
        _swap(heap, 0, size)
        _sift_down(heap, 0, size)
    return heap


def _sift_down(heap: list[authpb.Permission], parent: int, size: int) -> None:
    while children := range(2 * parent + 1, min(2 * parent + 3, size)):
        largest = max(parent, *children, key=lambda index: heap[index].key)
        if largest == parent:
            return
        _swap(heap, parent, largest)
        parent = largest
