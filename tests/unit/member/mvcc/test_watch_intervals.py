"""The interval map against a list that is searched from end to end."""

from __future__ import annotations

import random

import pytest

from kvorum.member.mvcc.watch.intervals import IntervalMap

Range = tuple[bytes, bytes]


def holds(span: Range, key: bytes) -> bool:
    return span[0] <= key and (not span[1] or key < span[1])


def filled(*spans: Range) -> IntervalMap[Range]:
    intervals: IntervalMap[Range] = IntervalMap()
    for span in spans:
        intervals.add(*span, span)
    return intervals


@pytest.mark.parametrize("seed", range(8))
def test_agrees_with_a_plain_list(seed: int) -> None:
    rng = random.Random(seed)
    intervals: IntervalMap[Range] = IntervalMap()
    known: set[Range] = set()
    letters = b"abcdefgh"[: rng.randrange(2, 9)]

    def key() -> bytes:
        return bytes(rng.choices(letters, k=rng.randrange(1, 4)))

    for _ in range(600):
        if known and rng.random() < 0.45:
            span = rng.choice(sorted(known))
            known.remove(span)
            intervals.remove(*span)
        else:
            start, end = key(), rng.choice([key(), b""])
            if (end and start >= end) or (start, end) in known:
                continue
            known.add((start, end))
            intervals.add(start, end, (start, end))
        probe = key()
        assert sorted(intervals.stab(probe)) == sorted(s for s in known if holds(s, probe))


def test_a_look_up_visits_few_of_many_disjoint_ranges() -> None:
    count = 4096
    spans = [(b"%05d/" % i, b"%05d0" % i) for i in range(count)]
    intervals = filled(*spans)  # in order: the worst case of a tree without balance

    compared = 0

    class Probe(bytes):
        """A key that counts what it is compared with."""

        def __lt__(self, other: bytes) -> bool:
            nonlocal compared
            compared += 1
            return bytes(self) < other

        def __ge__(self, other: bytes) -> bool:
            nonlocal compared
            compared += 1
            return bytes(self) >= other

    assert intervals.stab(Probe(b"02048/x")) == [spans[2048]]
    assert 0 < compared < 200
