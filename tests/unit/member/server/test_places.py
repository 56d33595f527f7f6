from __future__ import annotations

import asyncio

import pytest

from kvorum.common import errors
from kvorum.member.server.places import Places
from tests.unit.member.server.members_kit import on_a_loop


class Site:
    """Work that ends when the test says so. ``began`` has its names in order."""

    def __init__(self, count: int, most: int = 100) -> None:
        self.places = Places(count, most)
        self.began: list[str] = []
        self._ends: dict[str, asyncio.Event] = {}

    async def begin(self, name: str, deadline: float | None = None) -> asyncio.Task[None]:
        """The client is the first letter."""
        self._ends[name] = asyncio.Event()

        async def work() -> None:
            async with self.places.one_for(name[0], deadline):
                self.began.append(name)
                await self._ends[name].wait()

        task = asyncio.ensure_future(work())
        await asyncio.sleep(0)
        return task

    async def end(self, name: str) -> None:
        self._ends[name].set()
        for _ in range(3):
            await asyncio.sleep(0)


@on_a_loop
async def test_clients_take_turns() -> None:
    site = Site(2)
    for name in ("a1", "a2", "a3", "a4", "b1", "c1"):
        await site.begin(name)
    assert site.began == ["a1", "a2"]
    for name in ("a2", "a1", "a3", "b1", "c1", "a4"):
        await site.end(name)
    assert site.began == ["a1", "a2", "b1", "a3", "c1", "a4"]
    await site.begin("d1")
    await site.begin("d2")
    assert site.began[6:] == ["d1", "d2"]


@on_a_loop
async def test_no_client_keeps_another_from_waiting() -> None:
    site = Site(1, most=4)
    for number in range(5):
        await site.begin(f"a{number}")
    with pytest.raises(errors.RequestTooManyRequests):
        await (await site.begin("a5"))
    others = [await site.begin(f"b{number}") for number in range(2)]
    assert not any(task.done() for task in others)
    with pytest.raises(errors.RequestTooManyRequests):
        await (await site.begin("b2"))


@on_a_loop
async def test_who_gives_up_leaves_no_gap() -> None:
    site = Site(1)
    await site.begin("a1")
    waiting = await site.begin("b1")
    late = await site.begin("c1", deadline=0.0)
    with pytest.raises(errors.Timeout):
        await late
    waiting.cancel()
    await site.end("a1")
    await site.begin("d1")
    assert site.began == ["a1", "d1"]


@on_a_loop
async def test_a_place_that_comes_too_late_goes_to_the_next() -> None:
    site = Site(1)
    await site.begin("a1")
    given_up = await site.begin("b1")
    await site.begin("c1")
    site.places._leave()  # as if a1 had ended: b1 has the place, and does not know it yet
    given_up.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
    assert site.began == ["a1", "c1"]
