"""Check the watch interval tree against a linear search."""

from __future__ import annotations

import random

import pytest

from kvorum._member.mvcc.watch.interval_tree import IntervalMap

KeyRange = tuple[bytes, bytes]


def contains_key(span: KeyRange, key: bytes) -> bool:
    return span[0] <= key and (not span[1] or key < span[1])


def build_interval_map(*spans: KeyRange) -> IntervalMap[KeyRange]:
    intervals: IntervalMap[KeyRange] = IntervalMap()
    for span in spans:
        intervals.add(*span, span)
    return intervals


@pytest.mark.parametrize("seed", range(8))
def test_lookup_matches_linear_search(seed: int) -> None:
    rng = random.Random(seed)
    intervals: IntervalMap[KeyRange] = IntervalMap()
    model: set[KeyRange] = set()
    letters = b"abcdefgh"[: rng.randrange(2, 9)]

    def make_random_key() -> bytes:
        return bytes(rng.choices(letters, k=rng.randrange(1, 4)))

    for _ in range(600):
        if model and rng.random() < 0.45:
            span = rng.choice(sorted(model))
            model.remove(span)
            intervals.remove(*span)
        else:
            start, end = make_random_key(), rng.choice([make_random_key(), b""])
            if (end and start >= end) or (start, end) in model:
                continue
            model.add((start, end))
            intervals.add(start, end, (start, end))
        probe = make_random_key()
        assert sorted(intervals.stab(probe)) == sorted(s for s in model if contains_key(s, probe))


def test_lookup_among_disjoint_ranges_needs_few_comparisons() -> None:
    count = 4096
    spans = [(b"%05d/" % i, b"%05d0" % i) for i in range(count)]
    intervals = build_interval_map(*spans)  # sorted input is the worst case for an unbalanced tree

    comparisons = 0

    class CountingKey(bytes):
        """A key that counts how often it is compared."""

        def __lt__(self, other: bytes) -> bool:
            nonlocal comparisons
            comparisons += 1
            return bytes(self) < other

        def __ge__(self, other: bytes) -> bool:
            nonlocal comparisons
            comparisons += 1
            return bytes(self) >= other

    assert intervals.stab(CountingKey(b"02048/x")) == [spans[2048]]
    assert 0 < comparisons < 200
