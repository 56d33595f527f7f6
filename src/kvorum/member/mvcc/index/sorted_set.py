"""The ordered sets used by the index's layers, and a fast way to add many keys to one.

The sets come from BTrees, which is written in C. It has no method for adding many keys quickly. But
its nodes can be given the state that pickle would save, so a whole set can be built directly. The
state of a leaf is ``((key, key...), next leaf)``. The state of an inner node is ``((child, lowest
key of the next child, next child...), first leaf)``.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

from BTrees.OOBTree import OOSet, OOTreeSet

MAX_LEAF_KEYS: Final = 60
"""How many keys fit into a leaf before it is split."""
INITIAL_LEAF_KEYS: Final = 45
"""How many keys `_build_tree_set` puts into a leaf, which leaves space for more."""
FAN_OUT: Final = 180
"""How many children `_build_tree_set` gives to an inner node. BTrees allows 250."""
assert INITIAL_LEAF_KEYS < MAX_LEAF_KEYS, (INITIAL_LEAF_KEYS, MAX_LEAF_KEYS)
_REBUILD_RATIO: Final = 8
"""If a set has at least this many members per new key, adding the keys one by one is faster."""


class TreeSet(OOTreeSet):  # type: ignore[misc] # BTrees is not typed
    """A set with larger leaves than the 30 keys in BTrees, which needs less memory per key.

    It is not slower.
    """

    max_leaf_size = MAX_LEAF_KEYS


def add_sorted_keys(members: TreeSet, keys: Sequence[bytes]) -> TreeSet:
    """Return the set ``members`` with ``keys`` added, which must be ascending and not in the set
    yet.

    The result can be the same object, modified, or a new one.
    """
    # The first condition is for speed, because ``len`` visits every leaf.
    if len(keys) == 1 or len(keys) * _REBUILD_RATIO < len(members):
        members.update(keys)
        return members
    # Python sorts two ascending runs in linear time.
    return _build_tree_set(sorted(chain(members, keys)))


def _build_tree_set(keys: Sequence[bytes]) -> TreeSet:
    """Build a set from ascending keys, starting with the leaves."""
    if not keys:
        return TreeSet()
    nodes = _build_leaves(keys)
    # For each node on the current level, the first leaf below it, and its lowest key.
    first_leaves = nodes
    lowest = keys[::INITIAL_LEAF_KEYS]
    while True:
        starts = range(0, len(nodes), FAN_OUT)
        parents = [
            _build_inner_node(
                nodes[start : start + FAN_OUT], lowest[start : start + FAN_OUT], first_leaves[start]
            )
            for start in starts
        ]
        if len(parents) == 1:
            return parents[0]
        first_leaves = [first_leaves[start] for start in starts]
        lowest = [lowest[start] for start in starts]
        nodes = parents


def _build_leaves(keys: Sequence[bytes]) -> list[Any]:
    leaves: list[Any] = []
    # Create the last leaf first, because each leaf refers to the next one.
    for start in reversed(range(0, len(keys), INITIAL_LEAF_KEYS)):
        leaf = OOSet()
        content = tuple(keys[start : start + INITIAL_LEAF_KEYS])
        leaf.__setstate__((content, leaves[-1]) if leaves else (content,))
        leaves.append(leaf)
    leaves.reverse()
    return leaves


def _build_inner_node(children: Sequence[Any], lowest: Sequence[bytes], first_leaf: Any) -> TreeSet:
    """Return the parent of ``children``, whose lowest keys are in ``lowest``."""
    # The first child has no key, because it contains everything below the second child's keys.
    state = [children[0]]
    for key, child in zip(lowest[1:], children[1:], strict=True):
        state += (key, child)
    node = TreeSet()
    node.__setstate__((tuple(state), first_leaf))
    return node
