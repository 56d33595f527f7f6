"""Tests that a sorted set behaves the same whether it is built in bulk or one item at a time."""

from __future__ import annotations

import random

import pytest

from kvorum.member.mvcc.index.sorted_set import FAN_OUT, INITIAL_LEAF_KEYS, TreeSet, add_sorted_keys

KEYS_PER_INNER_NODE = INITIAL_LEAF_KEYS * FAN_OUT


@pytest.mark.parametrize(
    ("initial", "added"),
    [
        (0, 0),
        (0, 1),
        (0, INITIAL_LEAF_KEYS),
        (0, INITIAL_LEAF_KEYS + 1),
        (0, KEYS_PER_INNER_NODE),
        (0, KEYS_PER_INNER_NODE + 1),
        (5, 0),
        (1000, 3),
        (500, 5 * KEYS_PER_INNER_NODE),
    ],
)
def test_union_is_valid_sorted_set(initial: int, added: int) -> None:
    all_keys = [b"%08d" % i for i in range(initial + added)]
    random.Random(initial).shuffle(all_keys)
    key_set = TreeSet(all_keys[:initial])
    key_set = add_sorted_keys(key_set, sorted(all_keys[initial:]))
    key_set._check()
    assert list(key_set) == sorted(all_keys)
    assert list(key_set.keys(b"00000003", b"00000050", False, True)) == sorted(all_keys)[3:50]
    assert len(key_set.keys(b"00000003")) == max(0, len(all_keys) - 3)


@pytest.mark.parametrize("size", [INITIAL_LEAF_KEYS, KEYS_PER_INNER_NODE + INITIAL_LEAF_KEYS])
def test_bulk_built_set_supports_add_and_remove(size: int) -> None:
    key_set = add_sorted_keys(TreeSet(), [b"%08d" % i for i in range(size)])
    expected = set(key_set)
    rng = random.Random(size)
    for _ in range(300):
        key = b"%08d" % rng.randrange(size + 10)
        if key in expected:
            key_set.remove(key)
            expected.remove(key)
        else:
            key_set.add(key)
            expected.add(key)
    key_set._check()
    assert list(key_set) == sorted(expected)
    for key in sorted(expected):
        key_set.remove(key)
    key_set._check()
    assert not key_set
