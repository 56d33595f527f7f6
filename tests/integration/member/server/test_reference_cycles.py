"""A member's routine work must leave no reference cycles. Under a steady load, it rarely collects
garbage (`process_setup.GC_THRESHOLD`), so they would pile up for hours."""

from __future__ import annotations

import asyncio
import gc
from pathlib import Path

import pytest

from harness.embedded_member import MemberClient, async_test, run_embedded_member
from harness.grpc_client import COMPACT
from kvorum._common.current_process import release_memory_to_os
from kvorum.embed import Member

ROUNDS = 100


async def do_routine_work(member: Member, client: MemberClient) -> None:
    await client.call(COMPACT, revision=await client.put(b"key"), physical=True)
    for job in member.server.tasks._jobs:
        job.callback()
    release_memory_to_os()  # the jobs of an embedded member leave this out
    fired = asyncio.Event()
    member.server.tasks.call_later(0, fired.set)
    await fired.wait()


@pytest.mark.realtime
@async_test
async def test_routine_work_leaves_no_garbage(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await do_routine_work(member, client)  # the first round imports modules
        gc.collect()
        gc.disable()
        try:
            for _ in range(ROUNDS):
                await do_routine_work(member, client)
            assert gc.collect() < ROUNDS
        finally:
            gc.enable()
