"""Tests that `RevisionSorter` yields its revisions in order every time it is read, whether
they are held in memory or have been spilled to a file."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from kvorum._common.types import RevKey
from kvorum._member.backend import (
    RevisionSorter,
    SortedRevisionReader,
    external_revision_sort,
)


def make_rev_key(main: int, sub: int) -> RevKey:
    suffix = b"t" if (main + sub) % 3 == 0 else b""
    return RevKey(main.to_bytes(8, "big") + b"_" + sub.to_bytes(8, "big") + suffix)


def read_in_random_batches(revs: RevisionSorter, rng: random.Random) -> Iterator[RevKey]:
    reader, main = SortedRevisionReader(revs), 0
    while main < 1 << 10:
        main += rng.randint(1, 200)
        batch = reader.take_below(main.to_bytes(8, "big"))
        assert all(rev < main.to_bytes(8, "big") for rev in batch)
        yield from batch


@pytest.mark.parametrize("shuffled", [False, True])
@pytest.mark.parametrize("memory_limit", [100, 1 << 20])
def test_revisions_are_read_in_sorted_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory_limit: int, shuffled: bool
) -> None:
    for name, value in (
        ("MAX_IN_MEMORY_BYTES", memory_limit),
        ("MERGE_BUFFER_BYTES", 36),
        ("_CHUNK_REVISIONS", 7),
    ):
        monkeypatch.setattr(external_revision_sort, name, value)
    rng = random.Random(1)
    expected = sorted({make_rev_key(rng.randrange(1000), rng.randrange(3)) for _ in range(900)})
    inputs = rng.sample(expected, len(expected)) if shuffled else expected
    revs = RevisionSorter(tmp_path)
    for offset in range(0, len(inputs), 50):
        revs.add(inputs[offset : offset + 50])
    pause_count = 0

    def count_pauses(chunks: Iterable[bytes]) -> Iterator[bytes]:
        nonlocal pause_count
        for chunk in chunks:
            pause_count += 1
            yield chunk

    revs.sort(count_pauses)
    assert (pause_count > 100) is shuffled
    for _ in range(2):
        assert list(read_in_random_batches(revs, rng)) == expected
    assert list(tmp_path.iterdir()) == []


def test_empty_input_yields_no_revisions() -> None:
    revs = RevisionSorter()
    revs.add([])
    revs.sort(iter)
    assert SortedRevisionReader(revs).take_below(b"\xff") == []
