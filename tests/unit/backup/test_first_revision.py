"""Restored data never continues at a revision that any store has used."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from kvorum.backup import first_revision
from kvorum.backup.first_revision import choose_first_revision
from kvorum.backup.lineage import REVISION_BUMP

WRITES_PER_SECOND = 100_000


@pytest.mark.parametrize("highest", [1, 3 * REVISION_BUMP, 10**15])
def test_each_restore_of_a_backup_starts_above_the_last_store(
    monkeypatch: pytest.MonkeyPatch, seed: int, highest: int
) -> None:
    rng, now = random.Random(seed), 1_800_000_000.0
    monkeypatch.setattr(first_revision, "time", SimpleNamespace(time=lambda: now))
    saved_at, reached = now, highest + REVISION_BUMP - 1
    for _ in range(100):
        first = choose_first_revision(highest, saved_at)
        assert reached < first < 1 << 52
        now += (seconds := rng.choice((0.1, 5, 999, 86400)))
        reached = first + int(seconds * WRITES_PER_SECOND)


def test_clock_without_a_date_still_raises_the_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_revision, "time", SimpleNamespace(time=lambda: 60.0))
    assert choose_first_revision(10**14, 1_800_000_000) == 10**14 + REVISION_BUMP
