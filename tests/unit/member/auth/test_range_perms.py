"""Compare `KeyRangeSet` and the merging of permissions with a brute-force model."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum._common.key_ranges import KeyRangeSet
from kvorum._member.auth import UserPermissions
from tests.unit.member.auth.auth_store_helpers import READ, READWRITE, WRITE, make_permission

ALPHABET = b"\x00ab\xff"
KEYS = [bytes(k) for k in [(), *((x,) for x in ALPHABET)]]
KEYS += [a + bytes((b,)) for a in KEYS[1:] for b in ALPHABET]
KEYS = sorted(filter(None, KEYS))
"""All keys of one or two bytes from `ALPHABET`. Longer keys exist between any two adjacent entries,
so checking only these keys does not prove that a range is covered."""

keys = st.sampled_from(KEYS)
ends = keys | st.none()
ranges = st.lists(st.tuples(keys, ends), max_size=6)


def is_in_range(key: bytes, start: bytes, end: bytes | None) -> bool:
    return start <= key and (end is None or key < end)


@given(ranges, ranges)
def test_range_set_contains_keys_of_its_ranges(first: list, second: list) -> None:
    range_set, other = KeyRangeSet(), KeyRangeSet()
    for start, end in first:
        range_set.add(start, end)
    for start, end in second:
        other.add(start, end)
    range_set.update(other)
    for key in KEYS:
        assert (key in range_set) == any(
            is_in_range(key, *key_range) for key_range in first + second
        )


@given(ranges, keys, ends)
def test_range_is_covered_only_without_gaps(
    key_ranges: list[tuple[bytes, bytes | None]], start: bytes, end: bytes | None
) -> None:
    range_set = KeyRangeSet()
    for key_range in key_ranges:
        range_set.add(*key_range)
    covered_to: bytes | None = start
    while covered_to is not None and (end is None or covered_to < end or covered_to == start):
        range_ends = [stop for begin, stop in key_ranges if is_in_range(covered_to, begin, stop)]
        if not range_ends:
            break
        covered_to = (
            None if None in range_ends else max(stop for stop in range_ends if stop is not None)
        )
    covered = covered_to is None or (end is not None and end <= covered_to and covered_to > start)
    assert range_set.covers(start, end) == covered


def test_permissions_allow_only_granted_ranges() -> None:
    perms = UserPermissions(is_root=False)
    perms.grant(make_permission(READ, b"k"))
    perms.grant(make_permission(READWRITE, b"p", b"q"))
    perms.grant(make_permission(READ, b"q", b"r"))
    perms.grant(make_permission(WRITE, b"x", b"\0"))
    # Old etcd releases could store a permission with an empty key. It grants nothing.
    perms.grant(make_permission(READWRITE, b"", b"\0"))
    perms.grant(make_permission(7, b"a", b"\0"))  # invalid permission type
    allowed = [
        (b"k", b"", False),
        (b"p", b"r", False),  # covered by two adjacent permissions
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
        assert perms.allows(key, end, write=write), (key, end)
    for key, end, write in denied:
        assert not perms.allows(key, end, write=write), (key, end)
    assert UserPermissions(is_root=True).allows(b"a", b"\0", write=True)
