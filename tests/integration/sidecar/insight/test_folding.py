"""Sums by name in bounded memory, beside a naive model that keeps everything."""

from __future__ import annotations

import random

import pytest

from kvorum.sidecar.insight.folding import Amount, common, fold, outstanding, parent
from tests.harness.seeds import session_seed


@pytest.mark.parametrize(
    ("name", "above"),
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
def test_the_next_shorter_prefix(name: bytes, above: bytes | None) -> None:
    assert parent(name) == above


def _keys(chance: random.Random) -> bytes:
    """Few prefixes with much in them, among very many with little."""
    heavy = (b"/app/sessions/%d", b"/registry/events/ns%d/x", b"t\x00\x00\x07%d", b"jobs:%d")
    if chance.random() < 0.7:
        return chance.choice(heavy) % chance.randrange(100_000)
    return b"/noise/%d/%d" % (chance.randrange(10_000), chance.randrange(10))


def test_what_is_folded_stays_in_the_sum_of_its_prefix() -> None:
    seed = session_seed()
    chance = random.Random(seed)
    naive: dict[bytes, float] = {}
    sums: dict[bytes, Amount] = {}
    for _ in range(30_000):
        key, size = _keys(chance), chance.randrange(1, 100)
        naive[key] = naive.get(key, 0) + size
        sums.setdefault(key, Amount(0)).size += size
        if len(sums) > 512:
            fold(sums, 256, parent)
    whole = sum(naive.values())
    assert sum(one.size for one in sums.values()) == pytest.approx(whole)
    for prefix in (b"/app/sessions/", b"/registry/events/", b"/noise/", b"jobs:"):
        truth = sum(size for key, size in naive.items() if key.startswith(prefix))
        found = sum(one.size for name, one in sums.items() if name.startswith(prefix))
        # Only what had hardly begun when it was folded is counted for a shorter prefix.
        assert truth * 0.98 <= found <= truth, f"{prefix!r}, seed {seed}"


def test_a_sum_without_a_wider_name_stays() -> None:
    sums = {b"a/1": Amount(1), b"b/1": Amount(2), b"c": Amount(3)}
    fold(sums, 0, parent)
    assert {name: one.size for name, one in sums.items()} == {b"": 6}


def test_the_outstanding_ones_are_prefixes_or_keys_that_outweigh_their_neighbours() -> None:
    sizes = {b"/app/sessions/%d" % number: 1.0 for number in range(100)}
    sizes |= {b"/app/leader": 50.0, b"/app/flags/a": 0.5, b"/app/flags/b": 0.5, b"/x": 2.0}
    assert outstanding(sizes, 10) == [b"/app/sessions/", b"/app/leader", b"/x", b"/app/flags/"]
    assert outstanding(sizes, 2) == [b"/app/sessions/", b"/app/leader"]
    assert outstanding({}, 10) == []
    assert outstanding({b"a": 1.0, b"b": 1.0}, 10) == [b""]


def test_what_most_is_about() -> None:
    assert common({b"/app/a/1": 40.0, b"/app/a/2": 45.0, b"/x": 5.0}) == b"/app/a/"
    assert common({b"/app/a/1": 40.0, b"/app/b/2": 45.0, b"/x": 5.0}) == b"/app/"
    assert common({b"/app/a/1": 90.0, b"/app/b/2": 5.0}) == b"/app/a/1"
    assert common({}) == b""
