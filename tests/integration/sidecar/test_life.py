"""The life of the sidecar process: it starts when it is needed, and its end harms nobody."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.process import stat_fields
from kvorum.embed import Member
from kvorum.member.ipc.connection import ProcessConnection
from kvorum.member.server.sidecar import process
from kvorum.member.server.sidecar.process import PATIENCE
from tests.harness.embedded import Client, config_of, serving, story
from tests.harness.loops import until
from tests.harness.observing import insight_of
from tests.integration.sidecar.insight.insight_kit import ask


def children() -> set[int]:
    """The processes that this one has started, and that have not ended."""
    found = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    return {int(pid) for pid in found if stat_fields(int(pid))[:1] not in ([], ["Z"])}


@story
async def test_it_starts_with_the_first_question_and_ends_with_the_member(tmp_path: Path) -> None:
    before = children()
    async with Member(config_of(tmp_path)) as member:
        client = Client(member.config)
        await client.put(b"/app/a", b"1")
        assert children() <= before
        assert (await ask(client, "Tree")).keys == 1
        [pid] = children() - before
        assert stat_fields(pid)[16] == "10"  # its priority
        assert os.getpgid(pid) != os.getpgid(0)  # out of reach of Ctrl-C
        session = Path(f"/proc/{pid}/autogroup")
        if os.access(session, os.R_OK) and os.getsid(pid) == pid:
            os.kill(pid, signal.SIGPROF)  # as after its first second of CPU time
            await until(lambda: session.read_text().endswith("nice 10\n"))
        # What has happened before it was started is known.
        texts = [event.text for event in (await ask(client, "Events")).events]
        assert "m became leader" in texts
        os.kill(pid, signal.SIGKILL)
        await until(lambda: pid not in children())
        await client.put(b"/app/b", b"2")
        # Whoever asks now waits for the next one, which knows the same.
        assert (await ask(client, "Tree")).keys == 2
        assert "m became leader" in [one.text for one in (await ask(client, "Events")).events]
        [again] = children() - before
        assert again != pid
        await client.close()
    assert children() <= before


@story
async def test_a_database_that_is_replaced(tmp_path: Path) -> None:
    """Another file, of which the sidecar's LMDB knows nothing."""
    async with Member(config_of(tmp_path)) as member:
        client = Client(member.config)
        for round_ in range(3):
            await client.put(b"/app/%d" % round_, b"x" * 10_000)
            assert (await ask(client, "Tree", prefix=b"/app/")).keys == round_ + 1
            await member.server.state.backend.defrag()
        await client.close()


class Deaf:
    """A sidecar that is there and does nothing."""

    def __init__(self) -> None:
        self.killed = asyncio.Event()

    async def __call__(self, connection: ProcessConnection) -> Deaf:
        connection.connection_made(self)  # type: ignore[arg-type]
        self.connection = connection
        self.taken = 0
        return self

    def write(self, data: bytes) -> None:
        self.taken += len(data)

    def get_write_buffer_size(self) -> int:
        return self.taken

    def close(self) -> None: ...

    def kill(self) -> None:
        self.killed.set()
        self.connection.connection_lost(None)

    async def ended(self) -> str:
        return "killed"


@story
async def test_one_that_does_not_respond_is_killed(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        sidecar, deaf = member.server.sidecar, Deaf()
        sidecar.launch = deaf
        sidecar.keep()
        await until(lambda: sidecar._connection is not None)
        for _ in range(PATIENCE - 1):
            sidecar.tick()
        assert not deaf.killed.is_set()
        await client.put(b"a")
        sidecar.tick()
        assert deaf.killed.is_set()
        assert await insight_of(member)  # another one takes its place


@story
async def test_a_slow_one_costs_no_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "MAX_UNSENT", 20_000)
    monkeypatch.setattr(process, "MAX_KEPT", 20_000)
    async with serving(tmp_path) as (member, client):
        sidecar, deaf = member.server.sidecar, Deaf()
        sidecar.launch = deaf
        sidecar.keep()
        await until(lambda: sidecar._connection is not None)
        for number in range(200):
            await client.put(b"/%d" % number)
            sidecar.report()
        assert deaf.taken < 30_000
        assert sidecar._size < 25_000
        assert sidecar._dropped > 50


@story
async def test_lost_reports_make_no_wrong_answers(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await client.put(b"a")
        insight = await insight_of(member)
        member.server.reporter.take()  # nobody gets this one
        lost = await client.put(b"b")
        member.server.reporter.take()
        known = await client.put(b"c")
        writers = (await ask(client, "Writers", revisions=[lost, known])).writers
        assert [writer.address for writer in writers] == ["", "127.0.0.1"]
        assert insight.writers.of(lost).time is None


@story
async def test_it_cannot_be_started(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        tries = 0

        async def launch(connection: ProcessConnection) -> Any:
            nonlocal tries
            tries += 1
            raise OSError("no more processes")

        sidecar = member.server.sidecar
        inline, sidecar.launch = sidecar.launch, launch
        asked = asyncio.create_task(ask(client, "Tree"))
        await until(lambda: tries)
        await client.put(b"a")
        sidecar.launch = inline
        assert (await asked).keys == 1
