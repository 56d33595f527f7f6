"""Revisions come out in order, from memory and from a file, for one reader after the other."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from kvorum.common.types import RevKey
from kvorum.member.backend import RevisionReader, SortedRevisions, sorted_revisions


def revision(main: int, sub: int) -> RevKey:
    mark = b"t" if (main + sub) % 3 == 0 else b""
    return RevKey(main.to_bytes(8, "big") + b"_" + sub.to_bytes(8, "big") + mark)


def read(revs: SortedRevisions, rng: random.Random) -> Iterator[RevKey]:
    reader, main = RevisionReader(revs), 0
    while main < 1 << 10:
        main += rng.randint(1, 200)
        some = reader.take_below(main.to_bytes(8, "big"))
        assert all(rev < main.to_bytes(8, "big") for rev in some)
        yield from some


@pytest.mark.parametrize("shuffled", [False, True])
@pytest.mark.parametrize("in_memory", [100, 1 << 20])
def test_all_come_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_memory: int, shuffled: bool
) -> None:
    for name, value in (("IN_MEMORY", in_memory), ("BLOCK", 36), ("_MERGED", 7)):
        monkeypatch.setattr(sorted_revisions, name, value)
    rng = random.Random(1)
    wanted = sorted({revision(rng.randrange(1000), rng.randrange(3)) for _ in range(900)})
    given = rng.sample(wanted, len(wanted)) if shuffled else wanted
    revs = SortedRevisions(tmp_path)
    for at in range(0, len(given), 50):
        revs.add(given[at : at + 50])
    paused = 0

    def pauses(pieces: Iterable[bytes]) -> Iterator[bytes]:
        nonlocal paused
        for piece in pieces:
            paused += 1
            yield piece

    revs.sort(pauses)
    assert (paused > 100) is shuffled
    for _ in range(2):
        assert list(read(revs, rng)) == wanted
    assert list(tmp_path.iterdir()) == []


def test_none() -> None:
    revs = SortedRevisions()
    revs.add([])
    revs.sort(iter)
    assert RevisionReader(revs).take_below(b"\xff") == []
