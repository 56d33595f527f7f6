"""``with`` and ``async with`` either work, or say what to use."""

from __future__ import annotations

import asyncio

import pytest

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS
from kvorum import AsyncClient, AsyncLeadership, Client
from kvorum.client.blocking.forms import contextmanager

pytestmark = pytest.mark.realtime


def test_async_with_says_what_to_use(db: Client) -> None:
    async def enter(manager: object) -> None:
        async with manager:
            pass

    recipe = contextmanager(lambda: iter([None]))()
    with db.run_as_leader("job", lambda lead: None) as job:
        for manager in db, db.lock("a"), db.lease(), db.watch("a"), db.mirror(), job, recipe:
            assert not hasattr(manager, "__aenter__")
            with pytest.raises(TypeError, match=r"`with`|'with'"):
                asyncio.run(enter(manager))


def test_end_of_block_stops_a_leader_job(server: MemberProcess) -> None:
    async def main() -> None:
        events: asyncio.Queue[str] = asyncio.Queue()

        async def work(lead: AsyncLeadership) -> None:
            events.put_nowait("started")
            await lead.sleep(HANG_SECONDS)
            events.put_nowait("stopped")

        async with AsyncClient(server.endpoint) as db:
            async with db.run_as_leader("block", work):
                assert await asyncio.wait_for(events.get(), HANG_SECONDS) == "started"
            assert events.get_nowait() == "stopped"
            assert not await db.lock("block").locked()

    asyncio.run(main())
