"""Streams of the gateway: over plain HTTP and WebSocket, to clients that leave or do not read."""

from __future__ import annotations

import asyncio
import gc
import json
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.errors import Code
from kvorum.common.h2.server.local import LocalCall
from kvorum.embed import Member
from kvorum.member.api import shares
from kvorum.member.api.gateway.feeding import Feeder
from kvorum.member.api.gateway.websocket import close_frame
from tests.harness.embedded import serving, story
from tests.harness.loops import until
from tests.integration.member.api.gateway.test_websocket import TEXT, masked

WATCH = {"create_request": {"key": "AA==", "range_end": "AA=="}}
CHUNKED = "transfer-encoding: chunked\r\n"
UPGRADE = "upgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-key: abc\r\n"

Pair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def send(member: Member, path: str, body: Any, headers: str = "", verb: str = "POST") -> Pair:
    port = member.config.listen_client_urls[0].port
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 24)
    data = b"" if body is None else json.dumps(body).encode()
    length = "" if headers == CHUNKED else f"content-length: {len(data)}\r\n"
    writer.write(f"{verb} {path} HTTP/1.1\r\nhost: a\r\n{headers}{length}\r\n".encode() + data)
    return reader, writer


async def head(reader: asyncio.StreamReader) -> str:
    return (await reader.readuntil(b"\r\n\r\n")).decode()


async def line(reader: asyncio.StreamReader) -> Any:
    """The next line of a plain stream. It is one chunk, however long: some clients rely on that."""
    size = int(await reader.readline(), 16)
    return json.loads((await reader.readexactly(size + 2))[:size])


async def frame(reader: asyncio.StreamReader) -> bytes:
    """What is in the next frame."""
    _, size = await reader.readexactly(2)
    if size == 126:
        size = int.from_bytes(await reader.readexactly(2), "big")
    return await reader.readexactly(size)


async def until_no_watch(member: Member) -> None:
    while member.server.state.hub.streams:  # noqa: ASYNC110 - nobody is told
        await asyncio.sleep(0.002)


@story
async def test_a_watch_lives_as_long_as_its_client(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        reader, writer = await send(member, "/v3/watch", WATCH)
        assert (await head(reader)).startswith("HTTP/1.1 200 ")
        assert (await line(reader))["result"]["created"]
        await client.put(b"k", b"v")
        assert (await line(reader))["result"]["events"][0]["kv"]["key"] == "aw=="
        writer.close()
        await until_no_watch(member)


@story
async def test_a_large_event_is_one_chunk(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        reader, writer = await send(member, "/v3/watch", WATCH)
        await head(reader)
        await line(reader)
        await client.put(b"k", b"v" * 300_000)
        value = (await line(reader))["result"]["events"][0]["kv"]["value"]
        assert len(value) == 400_000
        writer.close()


@story
async def test_a_watch_ends_at_its_deadline(tmp_path: Path) -> None:
    """Also one whose answer has begun."""
    async with serving(tmp_path) as (member, _):
        reader, _ = await send(member, "/v3/watch", WATCH, "grpc-timeout: 1S\r\n")
        await head(reader)
        assert (await line(reader))["result"]["created"]
        assert (await line(reader))["error"]["code"] == Code.DEADLINE_EXCEEDED
        await until_no_watch(member)


@story
async def test_time_limits_that_have_passed(tmp_path: Path) -> None:
    """As with etcd, whose gateway takes any whole number."""
    async with serving(tmp_path) as (member, _):
        for path, body in (("/v3/watch", WATCH), ("/v3/kv/range", {"key": "AA=="})):
            for limit, code in (("-1S", 504), ("1n", 504), ("123456789S", 200), ("1x", 400)):
                reader, writer = await send(member, path, body, f"grpc-timeout: {limit}\r\n")
                assert (await head(reader)).startswith(f"HTTP/1.1 {code} ")
                writer.close()


def local_calls() -> list[LocalCall]:
    """All that are in memory, also those of earlier tests."""
    gc.collect()
    # isinstance() would evaluate lazy objects that other tests left, such as Django's settings.
    return [found for found in gc.get_objects() if issubclass(type(found), LocalCall)]


@story
async def test_nothing_is_kept_of_a_call_until_a_late_deadline(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, _):
        before = len(local_calls())
        _, writer = await send(member, "/v3/watch", WATCH, "grpc-timeout: 9999H\r\n")
        while not member.server.state.hub.streams:  # noqa: ASYNC110 - nobody is told
            await asyncio.sleep(0.002)
        writer.close()
        await until_no_watch(member)
        await until(lambda: len(local_calls()) <= before)  # the last one may be on the stack


@story
async def test_a_watch_over_websocket(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        reader, writer = await send(member, "/v3beta/watch", None, UPGRADE, "GET")
        assert (await head(reader)).startswith("HTTP/1.1 101 ")
        writer.write(masked(TEXT, json.dumps(WATCH).encode()))
        assert json.loads(await frame(reader))["result"]["created"]
        await client.put(b"k", b"v")
        assert json.loads(await frame(reader))["result"]["events"][0]["kv"]["key"] == "aw=="
        writer.write(masked(8, b"\x03\xe8"))
        assert await reader.read() == close_frame(1000)
        await until_no_watch(member)


@story
async def test_renewals_over_websocket_wait_for_each_other(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, _):
        reader, writer = await send(member, "/v3/lease/keepalive", None, UPGRADE, "GET")
        await head(reader)
        for number in range(100):
            writer.write(masked(TEXT, b'{"ID":%d}' % (number + 1)))
        answers = [json.loads(await frame(reader))["result"]["ID"] for _ in range(100)]
        assert answers == [str(number + 1) for number in range(100)]
        writer.close()


@pytest.mark.slow
@story
async def test_a_slow_reader_costs_bounded_memory(tmp_path: Path) -> None:
    """It gets everything in the end: what does not fit is read from history."""
    async with serving(tmp_path) as (member, client):
        reader, writer = await send(member, "/v3/watch", WATCH)
        await head(reader)
        await line(reader)
        transport: Any = writer.transport
        transport.pause_reading()
        for number in range(60):
            await client.put(b"%d" % number, b"x" * 500_000)
        hub = member.server.state.hub
        assert hub.slow_watcher_total == 1
        transport.resume_reading()
        seen: list[str] = []
        while len(seen) < 60:
            seen += [
                event["kv"]["mod_revision"] for event in (await line(reader))["result"]["events"]
            ]
        assert seen == [str(revision) for revision in range(2, 62)]
        writer.close()
        await until_no_watch(member)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["body", "messages", "pings"])
@story
async def test_a_flood_of_messages_takes_turns_with_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    """One step in each turn of the loop, if there is no time for more. What was sent by a client
    that has gone is dropped."""
    monkeypatch.setattr(shares, "TURN_SECONDS", 0.0)
    steps = turns = 0
    step = Feeder.step

    def counted(feeder: Feeder) -> bool:
        nonlocal steps
        steps += 1
        return step(feeder)

    def turn() -> None:
        nonlocal turns
        turns += 1
        loop.call_soon(turn)

    monkeypatch.setattr(Feeder, "step", counted)
    loop = asyncio.get_running_loop()
    async with serving(tmp_path) as (member, client):
        if how == "body":
            _, writer = await send(member, "/v3/lease/keepalive", None, CHUNKED)
            writer.write(b"%x\r\n%b\r\n0\r\n\r\n" % (100_000, b"{}" * 50_000))
        else:
            reader, writer = await send(member, "/v3/lease/keepalive", None, UPGRADE, "GET")
            await head(reader)
            writer.write(masked(TEXT if how == "messages" else 9, b"{}") * 50_000)
        while steps < 20:  # noqa: ASYNC110 - the steps are the server's
            await asyncio.sleep(0)
        steps = 0
        turn()
        for _ in range(5):
            await client.put(b"k", b"v")
        assert 0 < steps <= turns
        writer.transport.abort()
        while steps:
            steps = 0
            for _ in range(10):
                await client.put(b"k", b"v")
