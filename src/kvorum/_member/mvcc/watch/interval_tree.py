"""Finds the ranges that contain a given key.

Every event is matched against this tree, so it is our own code, which can be compiled.
"""

from __future__ import annotations

import random
from typing import Generic, TypeVar

T = TypeVar("T")


class _TreapNode(Generic[T]):
    """A node of the treap, with one range and its value.

    Invariant: ``max_end`` is the highest end of all ranges in this node's subtree, or b"" if one of
    them has no end. No range in the subtree contains a key at or above ``max_end``.
    """

    def __init__(self, start: bytes, end: bytes, value: T, priority: float) -> None:
        self.start = start
        self.end = end
        self.value = value
        self.priority = priority
        self.max_end = end
        self.left: _TreapNode[T] | None = None
        self.right: _TreapNode[T] | None = None


class IntervalMap(Generic[T]):
    """Maps half-open ranges [start, end) to values. The end b"" means no upper limit.

    It is a treap: a binary search tree sorted by (start, end), in which each node also has a random
    priority that is higher than those of its children. This usually keeps it balanced: adding and
    removing takes O(log n), and a lookup takes O(log n + hits) if there is little overlap. The
    priorities come from a seeded generator, so the shape depends only on the calls.
    """

    def __init__(self) -> None:
        self._root: _TreapNode[T] | None = None
        self._random = random.Random(0).random

    def add(self, start: bytes, end: bytes, value: T) -> None:
        """Add a range that is not in the map yet."""
        assert not end or start < end, (start, end)
        node = _TreapNode(start, end, value, self._random())
        self._root = _treap_insert(self._root, node)

    def remove(self, start: bytes, end: bytes) -> None:
        """Remove a range. Raises KeyError if it is not in the map."""
        self._root = _treap_remove(self._root, start, end)

    def stab(self, key: bytes) -> list[T]:
        """Return the values of all ranges that contain ``key``."""
        hits: list[T] = []
        stack: list[_TreapNode[T]] = []
        node = self._root
        while True:
            # Go left as long as the subtree can contain a match. The right side comes later.
            while node is not None and (not node.max_end or node.max_end > key):
                if node.start <= key:  # otherwise, all ranges to the right also start after the key
                    if not node.end or node.end > key:
                        hits.append(node.value)
                    if node.right is not None:
                        stack.append(node.right)
                node = node.left
            if not stack:
                return hits
            node = stack.pop()


def _treap_insert(root: _TreapNode[T] | None, node: _TreapNode[T]) -> _TreapNode[T]:
    """Add ``node`` to the subtree under ``root``. Return the new root of the subtree."""
    if root is None:
        return node
    if node.priority > root.priority:
        # The new node goes above ``root``, whose subtree is split between its two sides.
        node.left, node.right = _treap_split(root, node.start, node.end)
        return _update_max_end(node)
    interval = (node.start, node.end)
    assert interval != (root.start, root.end), f"range {interval} added twice"
    if interval < (root.start, root.end):
        root.left = _treap_insert(root.left, node)
    else:
        root.right = _treap_insert(root.right, node)
    return _update_max_end(root)


def _treap_remove(root: _TreapNode[T] | None, start: bytes, end: bytes) -> _TreapNode[T] | None:
    """Remove a range from the subtree under ``root``. Return the new root of the subtree."""
    if root is None:
        raise KeyError((start, end))
    if (start, end) == (root.start, root.end):
        # Both subtrees keep their order and priorities, and are merged in place of the node.
        return _treap_merge(root.left, root.right)
    if (start, end) < (root.start, root.end):
        root.left = _treap_remove(root.left, start, end)
    else:
        root.right = _treap_remove(root.right, start, end)
    return _update_max_end(root)


def _treap_split(
    root: _TreapNode[T] | None, start: bytes, end: bytes
) -> tuple[_TreapNode[T] | None, _TreapNode[T] | None]:
    """Split the subtree under ``root`` into the nodes before (start, end) and those after it."""
    if root is None:
        return None, None
    assert (start, end) != (root.start, root.end), f"range {(start, end)} added twice"
    # The root and its left side are before the split, so only the right side must be split.
    if (root.start, root.end) < (start, end):
        root.right, after = _treap_split(root.right, start, end)
        return _update_max_end(root), after
    before, root.left = _treap_split(root.left, start, end)
    return before, _update_max_end(root)


def _treap_merge(before: _TreapNode[T] | None, after: _TreapNode[T] | None) -> _TreapNode[T] | None:
    """Merge two subtrees, where all nodes of the first come before those of the second.

    The node with the higher priority becomes the root.
    """
    if before is None or after is None:
        return before if after is None else after
    if before.priority > after.priority:
        before.right = _treap_merge(before.right, after)
        return _update_max_end(before)
    after.left = _treap_merge(before, after.left)
    return _update_max_end(after)


def _update_max_end(node: _TreapNode[T]) -> _TreapNode[T]:
    """Recalculate ``max_end`` from the node's own range and its children, and return the node."""
    max_end = node.end
    # An empty end means no upper limit, which is higher than anything else.
    for child in (node.left, node.right):
        if child is not None and max_end and (not child.max_end or child.max_end > max_end):
            max_end = child.max_end
    node.max_end = max_end
    return node
