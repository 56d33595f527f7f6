"""Partitions: each has one owner, shares are even, and few of them move."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest

from kvorum import AsyncClient, Busy, Client, Lost, Put
from kvorum.recipes import AsyncPartitions, Partitions, Share
from tests.harness.loops import story
from tests.harness.member import Member


def settled(shares: list[Share]) -> list[set[int]]:
    """One round releases the excess, because the newest worker comes last, and takes it."""
    return [{one.number for one in share.rebalance(timeout=0)} for share in shares]


@pytest.mark.parametrize("count", [7, 300])
def test_workers_come_and_go(db: Client, name: str, count: int) -> None:
    partitions = Partitions(db, name, count)
    shares: list[Share] = []
    before: list[set[int]] = []
    with ExitStack() as stack:
        for _ in range(3):
            shares.append(stack.enter_context(partitions.join()))
            now = settled(shares)
            assert sorted(number for own in now for number in own) == list(range(count))
            assert max(map(len, now)) - min(map(len, now)) <= 1
            assert all(new <= old for new, old in zip(now, before, strict=False))
            before = now
        with partitions.join() as fourth:
            before = settled([*shares, fourth])
        now = settled(shares)
        assert set().union(*now) == set(range(count))
        assert all(new >= old for new, old in zip(now, before, strict=False))
    assert db.count(prefix=f"{name}/") == 0


def test_a_partition_moves_only_when_its_owner_rebalances(db: Client, name: str) -> None:
    partitions = Partitions(db, name, 2)
    with partitions.join() as first:
        kept, given = first.rebalance()
        with partitions.join() as second:
            with pytest.raises(Busy):
                second.rebalance(timeout=0.1)
            assert given.held
            assert first.rebalance() == [kept]
            assert (kept.held, given.held) == (True, False)
            (taken,) = second.rebalance()
            assert taken.number == given.number
            assert taken.token > given.token
            assert not db.commit(Put(f"{name}.data", "late"), when=given.entry)
            assert db.commit(Put(f"{name}.data", "good"), when=taken.entry)


def test_a_worker_that_was_removed(db: Client, name: str) -> None:
    with Partitions(db, name, 1).join() as share:
        (partition,) = share.rebalance()
        db.delete(prefix=f"{name}/")
        with pytest.raises(Lost):
            share.rebalance()
        assert not partition.held


@story
async def test_a_spare_worker_takes_over(store: Member, name: str) -> None:
    async with AsyncClient(store.endpoint, timeout=30) as db:
        partitions = AsyncPartitions(db, name, 1)

        async def spare() -> list[int]:
            async with partitions.join() as share:
                with pytest.raises(Busy):
                    await share.rebalance(timeout=0)
                waits.set()
                return [one.number for one in await share.rebalance()]

        waits = asyncio.Event()
        async with partitions.join() as share:
            await share.rebalance()
            task = asyncio.create_task(spare())
            await waits.wait()
        assert await task == [0]


def test_workers_must_agree_on_the_count(db: Client, name: str) -> None:
    with Partitions(db, name, 4).join() as share:
        with pytest.raises(ValueError, match="uses count=4, not 8"):
            Partitions(db, name, 8).join().__enter__()
        assert settled([share]) == [set(range(4))]
    with Partitions(db, name, 8).join() as share:
        assert settled([share]) == [set(range(8))]
