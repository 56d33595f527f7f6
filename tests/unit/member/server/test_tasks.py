"""The timers of a server end with it."""

from __future__ import annotations

import asyncio

from kvorum.member.server.tasks import Tasks
from tests.harness.loops import story


@story
async def test_all_timers_of_one_function_are_cancelled() -> None:
    loop = asyncio.get_running_loop()
    called: list[str] = []
    tasks = Tasks(loop)

    def work() -> None:
        called.append("work")

    tasks.later(0, work)
    tasks.later(0, work)
    tasks.cancel_timers()
    tasks.later(0, work)  # as by a disk operation that ends while the server stops
    after = loop.create_future()
    loop.call_later(0, after.set_result, None)
    await after
    assert called == []

    tasks = Tasks(loop)
    tasks.later(0, work)
    tasks.later(0, work)
    after = loop.create_future()
    loop.call_later(0, after.set_result, None)
    await after
    assert called == ["work", "work"]


@story
async def test_nothing_begins_after_the_end() -> None:
    tasks = Tasks(asyncio.get_running_loop())
    begun: list[str] = []

    async def work(name: str) -> None:
        begun.append(name)

    await tasks.spawn(work("before"))
    await tasks.stop()
    await asyncio.wait([tasks.spawn(work("after"))])
    assert begun == ["before"]
