"""The engine with other people's programs: grpcio's client and server."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.h2.core import RpcError
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.acceptor import Acceptor
from kvorum.common.net.tls.rules import Rules
from tests.harness.certificates import Authority
from tests.harness.channels import Channel
from tests.harness.loops import story, until
from tests.harness.streams import messages, server_stream
from tests.integration.common.h2.h2site import serving

pytest.importorskip("grpc", reason="grpcio is not installed")

PROGRAMS = Path(__file__).with_name("h2_programs.py")


async def output(*command: str) -> str:
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    out, _ = await process.communicate()
    assert process.returncode == 0, out.decode()
    return out.decode()


def told(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


EXPECTED = [
    {"unary": [0, 1, 1000, 16379, 70_000, 2_000_000]},
    {"many": sum(range(300))},
    {"gzip": 100_000},
    {"echo": [1, 100_000, 0]},
    {"count": 2000},
    {"sum": sum(range(1000))},
    {"code": "FAILED_PRECONDITION", "details": "no: wörld"},
    {"code": "UNIMPLEMENTED", "details": "unknown method None for service t.S"},
    {
        "code": "RESOURCE_EXHAUSTED",
        "details": "grpc: received message larger than max (3000000 vs. 2097152)",
    },
    {"code": "DEADLINE_EXCEEDED"},
    {"metadata": 0},
    {"end": True},
]


@story
async def test_a_grpcio_client() -> None:
    async with serving() as site:
        target = f"127.0.0.1:{site.port}"
        text = await output(sys.executable, str(PROGRAMS), "call", target)
        assert told(text) == EXPECTED
        await until(lambda: len(site.cancelled) >= 2)
        assert len(site.server.links) == 0
        assert not site.reports


@story
async def test_a_grpcio_client_over_tls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    cert, key, _ = authority.issue()
    rules = Rules(cert_file=cert, key_file=key, wants_certificate=False)
    acceptor = Acceptor(Credentials(rules, accepting=True), "client")
    async with serving(accept=acceptor.accept) as site:
        target = f"localhost:{site.port}"
        text = await output(sys.executable, str(PROGRAMS), "call", target, authority.ca)
        assert told(text) == EXPECTED


@asynccontextmanager
async def grpcio_server(*options: str) -> AsyncIterator[tuple[int, asyncio.StreamReader]]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, str(PROGRAMS), "serve", *options),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        port = json.loads(await process.stdout.readline())["port"]
        yield port, process.stdout
    finally:
        process.stdin.close()
        await process.wait()


@pytest.mark.parametrize("options", [(), ("gzip",)], ids=["plain", "gzip"])
@story
async def test_our_client_with_a_grpcio_server(options: tuple[str, ...]) -> None:
    async with grpcio_server(*options) as (port, out), Channel("127.0.0.1", port) as channel:
        sizes = [0, 1, 1000, 16379, 70_000, 2_000_000]
        answers = [await channel.unary("/t.S/Now", b"x" * size, timeout=10) for size in sizes]
        assert [len(answer) for answer in answers] == sizes
        many = [channel.unary("/t.S/Now", b"%d" % n) for n in range(300)]
        assert await asyncio.gather(*many) == [b"%d" % n for n in range(300)]
        with pytest.raises(RpcError, match="DATA_LOSS: gone: wörld"):
            await channel.unary("/t.S/Fail", "wörld".encode())
        with pytest.raises(RpcError, match="UNIMPLEMENTED"):
            await channel.unary("/t.S/None", b"")
        async with await channel.stream("/t.S/Echo") as both:
            for size in (0, 1, 100_000):
                await both.send(b"y" * size)
                assert await both.recv() == b"y" * size
            await both.end()
            assert await both.recv() is None
        call = await server_stream(channel, "/t.S/Count", b"3000")
        assert [int(message) async for message in messages(call)] == list(range(3000))
        call = await server_stream(channel, "/t.S/Now", b"abc")
        assert [message async for message in messages(call)] == [b"abc"]
        line = asyncio.create_task(out.readline())
        while not line.done():  # grpcio starts no handler for a call that has already expired
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                await channel.unary("/t.S/Wait", b"", timeout=0.1)
            await asyncio.wait([line], timeout=1)
        assert json.loads(line.result()) == {"cancelled": True}
