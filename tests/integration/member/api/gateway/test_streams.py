"""Test gateway streams over HTTP and WebSocket, including clients that disconnect or stop
reading."""

from __future__ import annotations

import asyncio
import gc
import json
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import async_test, run_embedded_member
from kvorum._common import scheduler as scheduler_module
from kvorum._common.errors import Code
from kvorum._member.api.gateway.request_stream import RequestStreamFeeder
from kvorum._member.api.gateway.websocket import encode_close_frame
from kvorum._wire.http2.server.inprocess_call import InProcessCall
from kvorum.embed import Member
from tests.integration.member.api.gateway.test_websocket_framing import TEXT, build_client_frame

pytestmark = pytest.mark.realtime

WATCH_REQUEST = {"create_request": {"key": "AA==", "range_end": "AA=="}}
CHUNKED_HEADER = "transfer-encoding: chunked\r\n"
UPGRADE_HEADERS = "upgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-key: abc\r\n"

StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def send_request(
    member: Member, path: str, body: Any, headers: str = "", verb: str = "POST"
) -> StreamPair:
    port = member.config.listen_client_urls[0].port
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 24)
    data = b"" if body is None else json.dumps(body).encode()
    length = "" if headers == CHUNKED_HEADER else f"content-length: {len(data)}\r\n"
    writer.write(f"{verb} {path} HTTP/1.1\r\nhost: a\r\n{headers}{length}\r\n".encode() + data)
    return reader, writer


async def read_headers(reader: asyncio.StreamReader) -> str:
    return (await reader.readuntil(b"\r\n\r\n")).decode()


async def read_json_chunk(reader: asyncio.StreamReader) -> Any:
    """Read the next JSON line from an HTTP stream. Each line must arrive as a single HTTP chunk,
    because some clients depend on that."""
    size = int(await reader.readline(), 16)
    return json.loads((await reader.readexactly(size + 2))[:size])


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    """Return the payload of the next WebSocket frame."""
    _, size = await reader.readexactly(2)
    if size == 126:
        size = int.from_bytes(await reader.readexactly(2), "big")
    return await reader.readexactly(size)


async def wait_until_watches_close(member: Member) -> None:
    while member.server.state.hub.streams:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0.002)


@async_test
async def test_watch_ends_when_client_disconnects(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        reader, writer = await send_request(member, "/v3/watch", WATCH_REQUEST)
        assert (await read_headers(reader)).startswith("HTTP/1.1 200 ")
        assert (await read_json_chunk(reader))["result"]["created"]
        await client.put(b"k", b"v")
        assert (await read_json_chunk(reader))["result"]["events"][0]["kv"]["key"] == "aw=="
        writer.close()
        await wait_until_watches_close(member)


@async_test
async def test_large_event_is_sent_as_single_chunk(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        reader, writer = await send_request(member, "/v3/watch", WATCH_REQUEST)
        await read_headers(reader)
        await read_json_chunk(reader)
        await client.put(b"k", b"v" * 300_000)
        value = (await read_json_chunk(reader))["result"]["events"][0]["kv"]["value"]
        assert len(value) == 400_000
        writer.close()


@async_test
async def test_watch_ends_at_its_deadline(tmp_path: Path) -> None:
    """The deadline still applies after the response has started."""
    async with run_embedded_member(tmp_path) as (member, _):
        reader, _ = await send_request(member, "/v3/watch", WATCH_REQUEST, "grpc-timeout: 1S\r\n")
        await read_headers(reader)
        assert (await read_json_chunk(reader))["result"]["created"]
        assert (await read_json_chunk(reader))["error"]["code"] == Code.DEADLINE_EXCEEDED
        await wait_until_watches_close(member)


@async_test
async def test_grpc_timeout_header_edge_cases_match_etcd(tmp_path: Path) -> None:
    """etcd's gateway accepts any integer as a timeout, even a negative one."""
    async with run_embedded_member(tmp_path) as (member, _):
        for path, body in (("/v3/watch", WATCH_REQUEST), ("/v3/kv/range", {"key": "AA=="})):
            for timeout, code in (("-1S", 504), ("1n", 504), ("123456789S", 200), ("1x", 400)):
                reader, writer = await send_request(
                    member, path, body, f"grpc-timeout: {timeout}\r\n"
                )
                assert (await read_headers(reader)).startswith(f"HTTP/1.1 {code} ")
                writer.close()


def find_live_calls() -> list[InProcessCall]:
    """Return all `InProcessCall` objects in memory, including those from earlier tests."""
    gc.collect()
    # Avoid isinstance(), because it would evaluate lazy objects left behind by other tests, such as
    # Django's settings.
    return [obj for obj in gc.get_objects() if issubclass(type(obj), InProcessCall)]


@async_test
async def test_closed_call_is_freed_before_its_deadline(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        before = len(find_live_calls())
        _, writer = await send_request(
            member, "/v3/watch", WATCH_REQUEST, "grpc-timeout: 9999H\r\n"
        )
        while not member.server.state.hub.streams:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.002)
        writer.close()
        await wait_until_watches_close(member)
        # Poll, because a stack frame may still hold a reference to the call.
        await poll_until(lambda: len(find_live_calls()) <= before)


@async_test
async def test_watch_works_over_websocket(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        reader, writer = await send_request(member, "/v3beta/watch", None, UPGRADE_HEADERS, "GET")
        assert (await read_headers(reader)).startswith("HTTP/1.1 101 ")
        writer.write(build_client_frame(TEXT, json.dumps(WATCH_REQUEST).encode()))
        assert json.loads(await read_frame(reader))["result"]["created"]
        await client.put(b"k", b"v")
        assert json.loads(await read_frame(reader))["result"]["events"][0]["kv"]["key"] == "aw=="
        writer.write(build_client_frame(8, b"\x03\xe8"))
        assert await reader.read() == encode_close_frame(1000)
        await wait_until_watches_close(member)


@async_test
async def test_websocket_keepalive_responses_are_in_order(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        reader, writer = await send_request(
            member, "/v3/lease/keepalive", None, UPGRADE_HEADERS, "GET"
        )
        await read_headers(reader)
        for number in range(100):
            writer.write(build_client_frame(TEXT, b'{"ID":%d}' % (number + 1)))
        responses = [json.loads(await read_frame(reader))["result"]["ID"] for _ in range(100)]
        assert responses == [str(number + 1) for number in range(100)]
        writer.close()


@pytest.mark.slow
@async_test
async def test_slow_reader_uses_bounded_memory(tmp_path: Path) -> None:
    """The client eventually receives every event. Events that did not fit in the buffer are read
    from the store's history."""
    async with run_embedded_member(tmp_path) as (member, client):
        reader, writer = await send_request(member, "/v3/watch", WATCH_REQUEST)
        await read_headers(reader)
        await read_json_chunk(reader)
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
                event["kv"]["mod_revision"]
                for event in (await read_json_chunk(reader))["result"]["events"]
            ]
        assert seen == [str(revision) for revision in range(2, 62)]
        writer.close()
        await wait_until_watches_close(member)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["body", "messages", "pings"])
@async_test
async def test_message_flood_does_not_starve_other_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variant: str
) -> None:
    """The time slice is set to zero, so the server does only one step of work for the flooding
    client in each event loop iteration. When that client disconnects, its remaining messages are
    dropped."""
    monkeypatch.setattr(scheduler_module, "TIME_SLICE_SECONDS", 0.0)
    steps = iterations = 0
    step = RequestStreamFeeder.step

    def counting_step(feeder: RequestStreamFeeder) -> bool:
        nonlocal steps
        steps += 1
        return step(feeder)

    def count_iteration() -> None:
        nonlocal iterations
        iterations += 1
        loop.call_soon(count_iteration)

    monkeypatch.setattr(RequestStreamFeeder, "step", counting_step)
    loop = asyncio.get_running_loop()
    async with run_embedded_member(tmp_path) as (member, client):
        if variant == "body":
            _, writer = await send_request(member, "/v3/lease/keepalive", None, CHUNKED_HEADER)
            writer.write(b"%x\r\n%b\r\n0\r\n\r\n" % (100_000, b"{}" * 50_000))
        else:
            reader, writer = await send_request(
                member, "/v3/lease/keepalive", None, UPGRADE_HEADERS, "GET"
            )
            await read_headers(reader)
            writer.write(build_client_frame(TEXT if variant == "messages" else 9, b"{}") * 50_000)
        while steps < 20:  # noqa: ASYNC110 - the server increments the counter
            await asyncio.sleep(0)
        steps = 0
        count_iteration()
        for _ in range(5):
            await client.put(b"k", b"v")
        assert 0 < steps <= iterations
        writer.transport.abort()
        while steps:
            steps = 0
            for _ in range(10):
                await client.put(b"k", b"v")
