"""An honest client beside made-up floods: the loop goes on in small turns, and answers in few.

What is counted is how often something is called, not seconds: that is the same on any machine.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from bench.frames import PREFACE
from fuzz.chance import Chance
from fuzz.doors import DOORS
from fuzz.doors.frames import Frames
from fuzz.doors.gateway import posted
from fuzz.doors.methods import COMPARED
from fuzz.doors.talk import Talk
from fuzz.doors.websocket import HANDSHAKE, Socket
from kvorum.member.api.methods import METHODS, MethodKind
from tests.harness.embedded import Client, serving, story
from tests.harness.rpc import RANGE
from tests.harness.turns import MOST_CALLS, Turns

pytestmark = pytest.mark.interpreted_only

SEED: Final = 3
COUNT: Final = {"json": 60, "websocket": 40, "frames": 40}
MOST_TURNS: Final = 100
"""Between an honest request and its answer."""

AFTER: Final = 30
"""Honest answers after the last byte of a flood: what is left of it is done meanwhile."""


class Flood:
    """Sends it all, and reads what comes."""

    def __init__(self, port: int, pieces: tuple[bytes, ...]) -> None:
        self.is_sent = False
        self._task = asyncio.create_task(self._go(port, pieces))

    async def _go(self, port: int, pieces: tuple[bytes, ...]) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        reading = asyncio.create_task(self._read(reader))
        try:
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
            self.is_sent = True
            await reading
        except ConnectionError:
            self.is_sent = True
        finally:
            reading.cancel()
            writer.transport.abort()

    async def _read(self, reader: asyncio.StreamReader) -> None:
        with suppress(ConnectionError):
            while await reader.read(1 << 16):
                pass

    async def end(self) -> None:
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task


def pieces_of(case: object) -> tuple[bytes, ...]:
    match case:
        case Frames():
            return PREFACE, *case.pieces
        case Socket():
            return HANDSHAKE.format(case.path).encode(), *case.pieces
        case Talk():
            return case.pieces
    raise TypeError(case)


@pytest.mark.parametrize("name", COUNT)
def test_nobody_holds_the_loop(tmp_path: Path, name: str) -> None:
    worst: list[tuple[int, int, int]] = []
    story(beside)(tmp_path, name, worst.append)
    assert max(calls for calls, _, _ in worst) < MOST_CALLS, sorted(worst)[-3:]
    assert max(turns for _, turns, _ in worst) < MOST_TURNS, sorted(worst)[-3:]


async def ask_all(client: Client, port: int) -> None:
    """Ask each method once, so that all modules are loaded. Importing them takes many calls."""
    paths = [rpc.path for rpc in COMPARED if rpc.kind is MethodKind.UNARY]
    asked = (client.unary(path, b"") for path in paths)
    await asyncio.gather(*asked, return_exceptions=True)
    flood = Flood(port, posted(Chance(), METHODS[RANGE.path]).pieces)
    await client.call(RANGE, key=b"honest")
    await flood.end()


async def beside(folder: Path, name: str, note: Callable[[tuple[int, int, int]], None]) -> None:
    async with serving(folder) as (member, client):
        port = member.config.listen_client_urls[0].port
        await ask_all(client, port)
        for number in range(COUNT[name]):
            case = DOORS[name].make(Chance(random.Random(f"{SEED} {name} {number}")))
            pieces = pieces_of(case)
            turns, flood = Turns(), Flood(port, pieces)
            longest = after = 0
            while after < AFTER:
                began = turns.number
                # Serializable, so that it waits for no disk: the loop turns quickly meanwhile.
                await client.call(RANGE, key=b"honest", serializable=True)
                longest = max(longest, turns.number - began)
                after += flood.is_sent
            turns.stop()
            await flood.end()
            note((turns.busiest, longest, number))
