"""Restored data never continues at a revision that any store has used."""

from __future__ import annotations

import random
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from kvorum._operations.backup import first_revision
from kvorum._operations.backup.first_revision import choose_first_revision
from kvorum._operations.backup.lineage import REVISION_BUMP

WRITES_PER_SECOND = 90_000
START = 1_800_000_000.0
LONG_REVISION = int(START - 1_577_836_800) * 1_000_000 + 3 * REVISION_BUMP
"""Where 1.0.0rc1 has continued after three recoveries."""


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=START, time=lambda: clock.now)
    monkeypatch.setattr(first_revision, "time", clock)
    return clock


def write_for_a_while(clock: SimpleNamespace, rng: random.Random, revision: int) -> int:
    clock.now += (seconds := rng.choice((0.1, 5, 999, 86400, 30 * 86400)))
    return revision + int(seconds * rng.choice((0, WRITES_PER_SECOND)))


@pytest.mark.parametrize(("reached", "digits"), [(1, 14), (LONG_REVISION, 15)])
def test_restore_of_any_backup_starts_above_all_stores(
    clock: SimpleNamespace, seed: int, reached: int, digits: int
) -> None:
    rng, backups = random.Random(seed), []
    for _ in range(300):
        reached = write_for_a_while(clock, rng, reached)
        backups.append((reached, clock.now))
        reached = write_for_a_while(clock, rng, reached)
        first = choose_first_revision(*rng.choice((backups[-1], rng.choice(backups))))
        assert first > reached
        assert len(str(first)) == digits
        reached = first


def test_revisions_have_14_digits_until_2051(clock: SimpleNamespace) -> None:
    clock.now = datetime(2051, 1, 1, tzinfo=UTC).timestamp()
    assert choose_first_revision(1, START) < 10**14


@pytest.mark.parametrize("highest", [9 * 10**13, 10**15])
def test_backup_that_is_ahead_of_the_clock_keeps_its_lead(
    clock: SimpleNamespace, seed: int, highest: int
) -> None:
    rng, reached = random.Random(seed), highest + REVISION_BUMP - 1
    for _ in range(100):
        first = choose_first_revision(highest, START)
        assert reached < first < 1 << 52
        reached = write_for_a_while(clock, rng, first)


@pytest.mark.parametrize("highest", [1, 2 * 10**13, LONG_REVISION])
def test_clock_without_a_date_still_raises_the_revision(
    clock: SimpleNamespace, highest: int
) -> None:
    clock.now = 60.0
    assert choose_first_revision(highest, START) == highest + REVISION_BUMP
