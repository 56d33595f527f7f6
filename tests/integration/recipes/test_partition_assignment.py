"""Each partition has one owner. Rebalancing spreads the partitions evenly while reassigning only a
few of them."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberProcess
from kvorum import AsyncClient, Client, LeaseLost, Put, WaitTimeout
from kvorum.recipes import AsyncPartitions, PartitionAssignment, Partitions

pytestmark = pytest.mark.realtime


def rebalance_all(assignments: list[PartitionAssignment]) -> list[set[int]]:
    """Rebalance each worker once, and return the partition numbers that each one owns.

    One pass is enough, because the newest worker goes last and acquires what the others released.
    """
    return [
        {partition.number for partition in assignment.rebalance(timeout=0)}
        for assignment in assignments
    ]


def test_keys_of_workers_have_only_the_count(db: Client, name: str) -> None:
    """The previous release refuses to join if any of these keys has another value."""
    with Partitions(db, name, 3).join():
        assert [entry.text for entry in db.range(prefix=f"{name}/workers/")] == ["3"]


@pytest.mark.parametrize("count", [7, 300])
def test_partitions_rebalance_as_workers_join_and_leave(db: Client, name: str, count: int) -> None:
    partitions = Partitions(db, name, count)
    assignments: list[PartitionAssignment] = []
    before: list[set[int]] = []
    with ExitStack() as stack:
        for _ in range(3):
            assignments.append(stack.enter_context(partitions.join()))
            after = rebalance_all(assignments)
            assert sorted(number for owned in after for number in owned) == list(range(count))
            assert max(map(len, after)) - min(map(len, after)) <= 1
            assert all(new <= old for new, old in zip(after, before, strict=False))
            before = after
        with partitions.join() as fourth:
            before = rebalance_all([*assignments, fourth])
        after = rebalance_all(assignments)
        assert set().union(*after) == set(range(count))
        assert all(new >= old for new, old in zip(after, before, strict=False))
    assert db.count(prefix=f"{name}/") == 0


def test_partition_moves_only_when_its_owner_rebalances(db: Client, name: str) -> None:
    partitions = Partitions(db, name, 2)
    with partitions.join() as first:
        retained, released = first.rebalance()
        with partitions.join() as second:
            with pytest.raises(WaitTimeout):
                second.rebalance(timeout=0.1)
            assert released.held
            assert first.rebalance() == [retained]
            assert (retained.held, released.held) == (True, False)
            (acquired,) = second.rebalance()
            assert acquired.number == released.number
            assert acquired.token > released.token
            assert not db.commit(Put(f"{name}.data", "late"), when=released.entry)
            assert db.commit(Put(f"{name}.data", "good"), when=acquired.entry)


def test_removed_worker_loses_its_partitions(db: Client, name: str) -> None:
    with Partitions(db, name, 1).join() as assignment:
        (partition,) = assignment.rebalance()
        db.delete(prefix=f"{name}/")
        with pytest.raises(LeaseLost):
            assignment.rebalance()
        assert not partition.held


@async_test
async def test_standby_worker_takes_over(store: MemberProcess, name: str) -> None:
    async with AsyncClient(store.endpoint, timeout=30) as db:
        partitions = AsyncPartitions(db, name, 1)

        async def run_standby() -> list[int]:
            async with partitions.join() as assignment:
                with pytest.raises(WaitTimeout):
                    await assignment.rebalance(timeout=0)
                waiting.set()
                return [partition.number for partition in await assignment.rebalance()]

        waiting = asyncio.Event()
        async with partitions.join() as assignment:
            await assignment.rebalance()
            task = asyncio.create_task(run_standby())
            await waiting.wait()
        assert await task == [0]


def test_workers_must_agree_on_the_count(db: Client, name: str) -> None:
    with Partitions(db, name, 4).join() as assignment:
        with pytest.raises(ValueError, match="uses count=4, not 8"):
            Partitions(db, name, 8).join().__enter__()
        assert rebalance_all([assignment]) == [set(range(4))]
    with Partitions(db, name, 8).join() as assignment:
        assert rebalance_all([assignment]) == [set(range(8))]
