"""A barrier releases all parties together, or none of them."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.member_process import MemberProcess
from harness.parallel_clients import run_clients_in_tasks, run_clients_in_threads
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client
from kvorum.recipes import AsyncBarrier, Barrier

pytestmark = pytest.mark.realtime

ROUNDS = 3


def test_parties_are_released_together(store: MemberProcess, name: str) -> None:
    """No party enters the next round until all parties have arrived in the current one."""
    arrived = [0] * ROUNDS

    def run_rounds(db: Client, _: int) -> list[int]:
        barrier = Barrier(db, name, parties=4)
        indexes = []
        for round_index in range(ROUNDS):
            arrived[round_index] += 1
            indexes.append(barrier.wait(timeout=HANG_SECONDS))
            assert arrived[round_index] == 4
        return indexes

    results = run_clients_in_threads(store.endpoint, run_rounds, range(4))
    assert [sorted(indexes) for indexes in zip(*results, strict=True)] == [[0, 1, 2, 3]] * ROUNDS


def test_parties_are_released_together_async(store: MemberProcess, name: str) -> None:
    async def run_rounds(db: AsyncClient, _: int) -> list[int]:
        barrier = AsyncBarrier(db, name, parties=4)
        return [await barrier.wait(timeout=HANG_SECONDS) for _ in range(ROUNDS)]

    results = run_clients_in_tasks(store.endpoint, run_rounds, range(4))
    assert [sorted(indexes) for indexes in zip(*results, strict=True)] == [[0, 1, 2, 3]] * ROUNDS


def test_extra_parties_wait_for_next_round(store: MemberProcess, name: str) -> None:
    """Six callers wait at a two-party barrier, and are released in three rounds of two."""

    def wait_at_barrier(db: Client, _: int) -> int:
        return Barrier(db, name, parties=2).wait(timeout=HANG_SECONDS)

    assert sorted(run_clients_in_threads(store.endpoint, wait_at_barrier, range(6))) == [
        0,
        0,
        0,
        1,
        1,
        1,
    ]


def test_wait_times_out_without_enough_parties(db: Client, name: str) -> None:
    with pytest.raises(TimeoutError):
        Barrier(db, name, parties=2).wait(timeout=0.2)
    assert db.count(prefix=f"{name}/") == 0
    assert Barrier(db, name, parties=1).wait(timeout=0) == 0


def test_party_rejoins_after_its_key_is_deleted(db: Client, name: str) -> None:
    """The waiting party registers again, and is released when the second one arrives."""
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(Barrier(db, name, parties=2).wait)
        wait_for(lambda: db.count(prefix=f"{name}/") > 0, "party at the barrier")
        db.delete(prefix=f"{name}/")
        assert {Barrier(db, name, parties=2).wait(timeout=HANG_SECONDS), waiter.result()} == {0, 1}


def test_party_count_must_be_between_1_and_128(db: Client, name: str) -> None:
    for parties in (0, 129):
        with pytest.raises(ValueError, match="parties must be 1 to 128"):
            Barrier(db, name, parties)
