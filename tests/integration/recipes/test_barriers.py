"""Barriers: all are let go together, or none."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import AsyncClient, Client
from kvorum.recipes import AsyncBarrier, Barrier
from tests.harness.crowd import together, together_async
from tests.harness.member import Member
from tests.harness.wait import wait_for

ROUNDS = 3


def test_all_are_let_go(store: Member, name: str) -> None:
    """Nobody is a round ahead of one who is still in the one before."""
    arrived = [0] * ROUNDS

    def go_through(db: Client, _: int) -> list[int]:
        barrier = Barrier(db, name, parties=4)
        numbers = []
        for turn in range(ROUNDS):
            arrived[turn] += 1
            numbers.append(barrier.wait(timeout=30))
            assert arrived[turn] == 4
        return numbers

    given = together(store.endpoint, go_through, range(4))
    assert [sorted(turn) for turn in zip(*given, strict=True)] == [[0, 1, 2, 3]] * ROUNDS


def test_all_are_let_go_async(store: Member, name: str) -> None:
    async def go_through(db: AsyncClient, _: int) -> list[int]:
        barrier = AsyncBarrier(db, name, parties=4)
        return [await barrier.wait(timeout=30) for _ in range(ROUNDS)]

    given = together_async(store.endpoint, go_through, range(4))
    assert [sorted(turn) for turn in zip(*given, strict=True)] == [[0, 1, 2, 3]] * ROUNDS


def test_more_than_are_wanted(store: Member, name: str) -> None:
    """They are for the next round."""

    def come(db: Client, _: int) -> int:
        return Barrier(db, name, parties=2).wait(timeout=30)

    assert sorted(together(store.endpoint, come, range(6))) == [0, 0, 0, 1, 1, 1]


def test_others_do_not_come(db: Client, name: str) -> None:
    with pytest.raises(TimeoutError):
        Barrier(db, name, parties=2).wait(timeout=0.2)
    assert db.count(prefix=f"{name}/") == 0
    assert Barrier(db, name, parties=1).wait(timeout=0) == 0


def test_a_place_is_lost(db: Client, name: str) -> None:
    """The party arrives again."""
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(Barrier(db, name, parties=2).wait)
        wait_for(lambda: db.count(prefix=f"{name}/") == 1, "somebody at the barrier")
        db.delete(prefix=f"{name}/")
        assert {Barrier(db, name, parties=2).wait(timeout=30), waiting.result()} == {0, 1}


def test_how_many_there_may_be(db: Client, name: str) -> None:
    for parties in (0, 129):
        with pytest.raises(ValueError, match="parties must be 1 to 128"):
            Barrier(db, name, parties)
