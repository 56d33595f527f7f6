"""Decides whether a user can access a range whose end is before its start, in the same way as etcd.

Such a range is empty, so allowing it is harmless. But if the range is part of a transaction,
members that decide differently would diverge.

etcd stores permissions in an interval tree: a red-black tree sorted by the start of the ranges
(Cormen et al., Introduction to Algorithms, chapters 13 and 14). For an inverted range, its search
visits only some of the branches. Which ones depends on the shape of the tree, which depends on the
order of insertions. This module therefore contains the same tree, only for this purpose.
"""

from __future__ import annotations

from collections.abc import Iterable

Interval = tuple[bytes, bytes | None]
"""The keys from the first one up to, but not including, the second. None means no upper limit."""

LEFT, RIGHT = 0, 1


class _PermissionTreeNode:
    """A permission in the tree: a red or black node with up to two children."""

    __slots__ = ("children", "end", "is_red", "parent", "sort_key", "start")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end
        self.sort_key = (not start, start, end is None, end or b"")  # an empty start comes last
        self.is_red = True
        self.parent: _PermissionTreeNode | None = None
        self.children: list[_PermissionTreeNode | None] = [None, None]


class PermissionIntervalTree:
    """The permissions of a user, in a tree with the same shape as in etcd.

    They must be passed in the order in which etcd inserts them.
    """

    def __init__(self, permissions: Iterable[Interval]) -> None:
        self._root: _PermissionTreeNode | None = None
        for start, end in permissions:
            self._insert(_PermissionTreeNode(start, end))

    def allows_inverted_range(self, key: bytes, end: bytes) -> bool:
        """Whether etcd would find a permission that covers ``key`` while it searches the tree."""
        stack = [self._root]
        while stack:
            node = stack.pop()
            if node is None:
                continue
            # The next three cases are the same as in etcd's search, which assumes that the range is
            # not inverted.
            if not node.start or key < node.start:
                stack.append(node.children[LEFT])
            elif node.end is None or key < node.end:
                return True
            elif node.start < end:
                stack += node.children
        return False

    def _insert(self, node: _PermissionTreeNode) -> None:
        """Add ``node`` as a leaf of the search tree, then restore the rules for the colors."""
        current, side = self._root, LEFT
        while current is not None:
            node.parent = current
            side = LEFT if node.sort_key < current.sort_key else RIGHT
            current = current.children[side]
        if node.parent is None:
            self._root = node
        else:
            node.parent.children[side] = node
        # A new node is red, because a black one would add a black node to only one of the paths.
        self._rebalance(node)
        assert self._root is not None
        self._root.is_red = False  # a black root breaks no rule, because it is on every path

    def _rebalance(self, node: _PermissionTreeNode) -> None:
        """Restore the rule that no red node has a red child, which a new red ``node`` may violate.

        This is RB-INSERT-FIXUP in the book.
        """
        while node.parent is not None and node.parent.is_red:
            parent = node.parent
            grandparent = parent.parent
            assert grandparent is not None, "the root is black"
            side = grandparent.children.index(parent)
            uncle = grandparent.children[1 - side]
            # The parent and the uncle are red. Make both black and the grandparent red, and
            # continue from there.
            if uncle is not None and uncle.is_red:
                parent.is_red = uncle.is_red = False
                grandparent.is_red = True
                node = grandparent
                continue
            # First turn an inner grandchild into an outer one. The rotation of the grandparent then
            # moves it up.
            if parent.children[1 - side] is node:
                self._rotate(parent, side)
                parent = node
            parent.is_red = False
            grandparent.is_red = True
            self._rotate(grandparent, 1 - side)
            return

    def _rotate(self, node: _PermissionTreeNode, side: int) -> None:
        r"""Rotate the subtree under ``node`` toward ``side``, which preserves the order of its
        keys.

        The child on the other side replaces ``node``, and ``node`` becomes its child. For LEFT::

              node                child
              /  \                /  \
             a   child    ->   node   c
                 /  \          /  \
                b    c        a    b
        """
        child = node.children[1 - side]
        assert child is not None
        # The keys of this subtree are between those of ``node`` and ``child``.
        subtree = node.children[1 - side] = child.children[side]
        if subtree is not None:
            subtree.parent = node
        child.parent = node.parent
        if node.parent is None:
            self._root = child
        else:
            node.parent.children[node.parent.children.index(node)] = child
        child.children[side] = node
        node.parent = child
