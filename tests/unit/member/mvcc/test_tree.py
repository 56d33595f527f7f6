"""Sets made at once are as good as grown ones."""

from __future__ import annotations

import random

import pytest

from kvorum.member.mvcc.tree import FAN_OUT, LEAF_FILL, TreeSet, united

INNER = LEAF_FILL * FAN_OUT


@pytest.mark.parametrize(
    ("before", "more"),
    [
        (0, 0),
        (0, 1),
        (0, LEAF_FILL),
        (0, LEAF_FILL + 1),
        (0, INNER),
        (0, INNER + 1),
        (5, 0),
        (1000, 3),
        (500, 5 * INNER),
    ],
)
def test_sets_are_united(before: int, more: int) -> None:
    every = [b"%08d" % i for i in range(before + more)]
    random.Random(before).shuffle(every)
    members = TreeSet(every[:before])
    members = united(members, sorted(every[before:]))
    members._check()
    assert list(members) == sorted(every)
    assert list(members.keys(b"00000003", b"00000050", False, True)) == sorted(every)[3:50]
    assert len(members.keys(b"00000003")) == max(0, len(every) - 3)


@pytest.mark.parametrize("size", [LEAF_FILL, INNER + LEAF_FILL])
def test_a_set_that_was_made_can_be_changed(size: int) -> None:
    members = united(TreeSet(), [b"%08d" % i for i in range(size)])
    expected = set(members)
    rng = random.Random(size)
    for _ in range(300):
        key = b"%08d" % rng.randrange(size + 10)
        if key in expected:
            members.remove(key)
            expected.remove(key)
        else:
            members.add(key)
            expected.add(key)
    members._check()
    assert list(members) == sorted(expected)
    for key in sorted(expected):
        members.remove(key)
    members._check()
    assert not members
