"""The connection between a member's two processes."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.errors import Code, EtcdError
from kvorum.member.ipc.connection import Disconnected, ProcessConnection
from tests.harness.embedded import story


class Pair:
    """Both ends, and what the far one was told."""

    def __init__(self) -> None:
        self.told: list[Any] = []
        self.waiting, self.canceled = asyncio.Event(), asyncio.Event()
        self.lost = asyncio.Event()
        loop = asyncio.get_running_loop()
        handlers = {
            "tell": lambda *what: self.told.append(what),
            "double": lambda number: number * 2,
            "later": self.later,
            "refuse": self.refuse,
            "fail": lambda: 1 // 0,
        }
        self.near = ProcessConnection(loop, {}, self.lost.set)
        self.far = ProcessConnection(loop, handlers, lambda: None)

    async def open(self) -> Pair:
        loop = asyncio.get_running_loop()
        for sock, end in zip(socket.socketpair(), (self.near, self.far), strict=True):
            await loop.create_connection(lambda end=end: end, sock=sock)  # type: ignore[misc]
        return self

    async def later(self) -> None:
        self.waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.canceled.set()

    def refuse(self, known: bool) -> None:
        if known:
            raise errors.Compacted
        error = EtcdError("something of its own")
        error.code, error.message = Code.DATA_LOSS, "something of its own"  # type: ignore[misc]
        raise error


@story
async def test_everything_arrives_in_order() -> None:
    pair = await Pair().open()
    large = b"x" * 3_000_000
    for number in range(100):
        pair.near.tell("tell", number, large if number == 50 else {"a": [1.5, None, "é"]})
    assert await pair.near.ask("double", 21) == 42
    assert [what[0] for what in pair.told] == list(range(100))
    assert pair.told[50][1] == large
    assert pair.near.unsent == 0


@story
async def test_errors_come_back() -> None:
    pair = await Pair().open()
    with pytest.raises(errors.Compacted):
        await pair.near.ask("refuse", True)
    with pytest.raises(EtcdError, match="something of its own") as raised:
        await pair.near.ask("refuse", False)
    assert raised.value.code == Code.DATA_LOSS
    # A fault in one function ends neither the connection nor the process.
    with pytest.raises(EtcdError, match="internal error: ZeroDivisionError"):
        await pair.near.ask("fail")
    pair.near.tell("fail")
    assert await pair.near.ask("double", 1) == 2


@story
async def test_who_no_longer_wants_the_answer_stops_the_work() -> None:
    pair = await Pair().open()
    asked = asyncio.create_task(pair.near.ask("later"))
    await pair.waiting.wait()
    asked.cancel()
    await pair.canceled.wait()


@story
async def test_the_end_of_one_side_is_the_end_of_all_questions() -> None:
    pair = await Pair().open()
    asked = asyncio.create_task(pair.near.ask("later"))
    await pair.waiting.wait()
    pair.far.close()
    with pytest.raises(Disconnected):
        await asked
    await pair.lost.wait()
    await pair.canceled.wait()
    with pytest.raises(Disconnected):
        await pair.near.ask("double", 1)
