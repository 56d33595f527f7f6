"""Tests for the per-prefix totals, which use a bounded amount of memory.

The totals are compared with those of a naive model that keeps every key.
"""

from __future__ import annotations

import random

import pytest

from harness.random_seeds import get_session_seed
from kvorum._operations.sidecar.insight.key_prefix_totals import (
    ScalarSum,
    find_dominant_prefix,
    get_parent_prefix,
    merge_smallest_totals,
    select_top_prefixes,
)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (b"/app/sessions/9f31c2", b"/app/sessions/"),
        (b"/app/sessions/", b"/app/"),
        (b"/app/", b"/"),
        (b"/", b""),
        (b"", None),
        (b"/app/my-service.x", b"/app/"),
        (b"users:17:name", b"users:17:"),
        (b"a.b-c", b"a."),
        (b"user1234", b"user"),
        (b"user", b""),
        (b"/\xc3\xa9t\xc3\xa9/1", b"/\xc3\xa9t\xc3\xa9/"),
        (b"t\x00\x00\x00\x2f\x01\x02\x03", b"t\x00\x00\x00"),
        (b"\xff\xfe", b"\xff"),
    ],
)
def test_parent_is_next_shorter_prefix(name: bytes, expected: bytes | None) -> None:
    assert get_parent_prefix(name) == expected


def _make_random_key(rng: random.Random) -> bytes:
    """Return a random key. Most keys are under a few large prefixes, the rest under many small
    ones."""
    heavy = (b"/app/sessions/%d", b"/registry/events/ns%d/x", b"t\x00\x00\x07%d", b"jobs:%d")
    if rng.random() < 0.7:
        return rng.choice(heavy) % rng.randrange(100_000)
    return b"/noise/%d/%d" % (rng.randrange(10_000), rng.randrange(10))


def test_merged_keys_still_count_toward_their_prefix() -> None:
    seed = get_session_seed()
    rng = random.Random(seed)
    naive: dict[bytes, float] = {}
    totals: dict[bytes, ScalarSum] = {}
    for _ in range(30_000):
        key, size = _make_random_key(rng), rng.randrange(1, 100)
        naive[key] = naive.get(key, 0) + size
        totals.setdefault(key, ScalarSum(0)).size += size
        if len(totals) > 512:
            merge_smallest_totals(totals, 256, get_parent_prefix)
    grand_total = sum(naive.values())
    assert sum(amount.size for amount in totals.values()) == pytest.approx(grand_total)
    for prefix in (b"/app/sessions/", b"/registry/events/", b"/noise/", b"jobs:"):
        expected = sum(size for key, size in naive.items() if key.startswith(prefix))
        actual = sum(amount.size for name, amount in totals.items() if name.startswith(prefix))
        # The total can be slightly too low. While a prefix held very little data, it may have been
        # merged into its parent, and those bytes are still counted under the parent.
        assert expected * 0.98 <= actual <= expected, f"{prefix!r}, seed {seed}"


def test_total_without_parent_prefix_is_kept() -> None:
    totals = {b"a/1": ScalarSum(1), b"b/1": ScalarSum(2), b"c": ScalarSum(3)}
    merge_smallest_totals(totals, 0, get_parent_prefix)
    assert {name: amount.size for name, amount in totals.items()} == {b"": 6}


def test_top_prefixes_include_keys_that_outweigh_siblings() -> None:
    sizes = {b"/app/sessions/%d" % number: 1.0 for number in range(100)}
    sizes |= {b"/app/leader": 50.0, b"/app/flags/a": 0.5, b"/app/flags/b": 0.5, b"/x": 2.0}
    assert select_top_prefixes(sizes, 10) == [
        b"/app/sessions/",
        b"/app/leader",
        b"/x",
        b"/app/flags/",
    ]
    assert select_top_prefixes(sizes, 2) == [b"/app/sessions/", b"/app/leader"]
    assert select_top_prefixes({}, 10) == []
    assert select_top_prefixes({b"a": 1.0, b"b": 1.0}, 10) == [b""]


def test_dominant_prefix_covers_most_of_total() -> None:
    assert find_dominant_prefix({b"/app/a/1": 40.0, b"/app/a/2": 45.0, b"/x": 5.0}) == b"/app/a/"
    assert find_dominant_prefix({b"/app/a/1": 40.0, b"/app/b/2": 45.0, b"/x": 5.0}) == b"/app/"
    assert find_dominant_prefix({b"/app/a/1": 90.0, b"/app/b/2": 5.0}) == b"/app/a/1"
    assert find_dominant_prefix({}) == b""
