"""Ranges of keys, and what merged permissions allow, against going through all keys."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.keyranges import KeyRanges
from kvorum.member.auth import Rights
from tests.unit.member.auth.auth_kit import BOTH, READ, WRITE, permission_of

ALPHABET = b"\x00ab\xff"
KEYS = [bytes(k) for k in [(), *((x,) for x in ALPHABET)]]
KEYS += [a + bytes((b,)) for a in KEYS[1:] for b in ALPHABET]
KEYS = sorted(filter(None, KEYS))
"""All keys of up to two of these letters. Between two that follow each other there are others, so
that an end tells more than the keys below it."""

keys = st.sampled_from(KEYS)
ends = keys | st.none()
ranges = st.lists(st.tuples(keys, ends), max_size=6)


def within(key: bytes, start: bytes, end: bytes | None) -> bool:
    return start <= key and (end is None or key < end)


@given(ranges, ranges)
def test_a_set_has_the_keys_of_its_ranges(first: list, second: list) -> None:  # type: ignore[type-arg]
    found, other = KeyRanges(), KeyRanges()
    for start, end in first:
        found.add(start, end)
    for start, end in second:
        other.add(start, end)
    found.update(other)
    for key in KEYS:
        assert (key in found) == any(within(key, *each) for each in first + second)


@given(ranges, keys, ends)
def test_a_range_is_covered_if_all_its_keys_are_there(
    given: list[tuple[bytes, bytes | None]], start: bytes, end: bytes | None
) -> None:
    found = KeyRanges()
    for each in given:
        found.add(*each)
    reached: bytes | None = start
    while reached is not None and (end is None or reached < end or reached == start):
        holding = [stop for begin, stop in given if within(reached, begin, stop)]
        if not holding:
            break
        reached = None if None in holding else max(stop for stop in holding if stop is not None)
    covered = reached is None or (end is not None and end <= reached and reached > start)
    assert found.covers(start, end) == covered


def test_what_a_permission_allows() -> None:
    rights = Rights(is_root=False)
    rights.grant(permission_of(READ, b"k"))
    rights.grant(permission_of(BOTH, b"p", b"q"))
    rights.grant(permission_of(READ, b"q", b"r"))
    rights.grant(permission_of(WRITE, b"x", b"\0"))
    rights.grant(permission_of(BOTH, b"", b"\0"))  # of an old etcd, where it gives nothing
    rights.grant(permission_of(7, b"a", b"\0"))  # of a type that is none
    allowed = [
        (b"k", b"", False),
        (b"p", b"r", False),  # by two permissions that touch each other
        (b"p", b"q", True),
        (b"x", b"", True),
        (b"y", b"z", True),
        (b"x", b"\0", True),
    ]
    denied = [
        (b"k", b"", True),
        (b"k\0", b"", False),
        (b"k", b"l", False),
        (b"p", b"r", True),
        (b"p", b"\0", False),
        (b"x", b"", False),
        (b"w", b"\0", True),
        (b"a", b"", False),
    ]
    for key, end, write in allowed:
        assert rights.allows(key, end, write=write), (key, end)
    for key, end, write in denied:
        assert not rights.allows(key, end, write=write), (key, end)
    assert Rights(is_root=True).allows(b"a", b"\0", write=True)
