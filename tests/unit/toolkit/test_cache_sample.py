"""What the cache concludes from its sample."""

from __future__ import annotations

import pytest

from kvorum import Entry
from kvorum._toolkit.cache_eviction import choose_cutoff
from kvorum._toolkit.cache_space import Footprint, Kind, Sample, Sampled


def make_sample(revisions: range, revision: int) -> Sample:
    small = [Sampled(one, f"entries/{one}", 100, Kind.SMALL) for one in revisions]
    return Sample(revision, None, [Sampled(1, "entries/large", 10_000, Kind.LARGE), *small])


def test_cutoff_is_the_oldest_eighth_of_the_class() -> None:
    sample = make_sample(range(101, 181), 1000)
    assert choose_cutoff(sample, Kind.SMALL, 0) == 110
    assert choose_cutoff(sample, Kind.SMALL, 116) == 124
    assert choose_cutoff(sample, Kind.LARGE, 0) == 1


def test_cutoff_advances_past_counters_that_have_survived() -> None:
    assert choose_cutoff(make_sample(range(101, 181), 1000), Kind.SMALL, 200) == 300
    assert choose_cutoff(make_sample(range(101, 181), 201), Kind.SMALL, 200) == 201


@pytest.mark.parametrize(
    ("raw", "draw", "no_small_until", "kind"),
    [
        (b"049152", "ffffffff", 9, Kind.SMALL),
        (b"0049152", "00000000", 0, Kind.LARGE),
        (b"49152", "00000000", 0, Kind.SMALL),
        (b"49152", "00000000", 5, Kind.LARGE),
        (b"49152", "10000000", 0, Kind.LARGE),
    ],
)
def test_class_is_read_or_guessed(raw: bytes, draw: str, no_small_until: int, kind: Kind) -> None:
    size = Entry(f"sizes/a/{draw}", raw, 5, 5, 1, 0, bytes)
    assert Sampled.parse(size, no_small_until) == (5, f"entries/a/{draw}", 49152, kind)


@pytest.mark.parametrize(("size", "pages"), [(1200, 0.5), (1800, 0.5), (1801, 1), (4000, 2)])
def test_entries_are_counted_in_pages(size: int, pages: float) -> None:
    assert 0 <= Footprint.of(size).stored_bytes - pages * 4096 < 500
