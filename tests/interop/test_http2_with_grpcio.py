"""Test Kvorum's HTTP/2 implementation against grpcio's client and server."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.async_grpc_client import GrpcChannel
from harness.async_runner import async_test, poll_until
from harness.certificates import CertificateAuthority
from harness.grpc_streams import iter_stream_messages, open_server_stream
from harness.polling import HANG_SECONDS
from kvorum._wire.http2.core import RpcError
from kvorum._wire.net.tls.acceptor import TlsAcceptor
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from tests.integration.wire.http2.sample_server import run_sample_server

pytest.importorskip("grpc", reason="grpcio is not installed")

GRPCIO_SCRIPT = Path(__file__).with_name("grpcio_client_server.py")


async def run_command(*command: str) -> str:
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    stdout, _ = await process.communicate()
    assert process.returncode == 0, stdout.decode()
    return stdout.decode()


def parse_json_lines(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


EXPECTED_CLIENT_OUTPUT = [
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


@async_test
async def test_server_works_with_grpcio_client() -> None:
    async with run_sample_server() as fixture:
        target = f"127.0.0.1:{fixture.port}"
        text = await run_command(sys.executable, str(GRPCIO_SCRIPT), "call", target)
        assert parse_json_lines(text) == EXPECTED_CLIENT_OUTPUT
        await poll_until(lambda: len(fixture.canceled_calls) >= 2)
        assert len(fixture.server.connections) == 0
        assert not fixture.reported_errors


@async_test
async def test_server_works_with_grpcio_client_over_tls(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    cert, key, _ = ca.issue()
    policy = TlsConfig(cert_file=cert, key_file=key, verify_peer=False)
    acceptor = TlsAcceptor(TlsCredentials(policy, server_side=True), "client")
    async with run_sample_server(accept=acceptor.wrap_protocol_factory) as fixture:
        target = f"localhost:{fixture.port}"
        text = await run_command(sys.executable, str(GRPCIO_SCRIPT), "call", target, ca.ca_file)
        assert parse_json_lines(text) == EXPECTED_CLIENT_OUTPUT


@asynccontextmanager
async def run_grpcio_server(*options: str) -> AsyncIterator[tuple[int, asyncio.StreamReader]]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, str(GRPCIO_SCRIPT), "serve", *options),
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
@async_test
async def test_client_works_with_grpcio_server(options: tuple[str, ...]) -> None:
    async with (
        run_grpcio_server(*options) as (port, stdout),
        GrpcChannel("127.0.0.1", port) as channel,
    ):
        sizes = [0, 1, 1000, 16379, 70_000, 2_000_000]
        responses = [
            await channel.unary("/t.S/Now", b"x" * size, timeout=HANG_SECONDS) for size in sizes
        ]
        assert [len(response) for response in responses] == sizes
        calls = [channel.unary("/t.S/Now", b"%d" % n) for n in range(300)]
        assert await asyncio.gather(*calls) == [b"%d" % n for n in range(300)]
        with pytest.raises(RpcError, match="DATA_LOSS: gone: wörld"):
            await channel.unary("/t.S/Fail", "wörld".encode())
        with pytest.raises(RpcError, match="UNIMPLEMENTED"):
            await channel.unary("/t.S/None", b"")
        async with await channel.open_stream("/t.S/Echo") as stream:
            for size in (0, 1, 100_000):
                await stream.send(b"y" * size)
                assert await stream.recv() == b"y" * size
            await stream.close_send()
            assert await stream.recv() is None
        call = await open_server_stream(channel, "/t.S/Count", b"3000")
        assert [int(message) async for message in iter_stream_messages(call)] == list(range(3000))
        call = await open_server_stream(channel, "/t.S/Now", b"abc")
        assert [message async for message in iter_stream_messages(call)] == [b"abc"]
        line = asyncio.create_task(stdout.readline())
        while not line.done():  # grpcio starts no handler for a call that has already expired
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                await channel.unary("/t.S/Wait", b"", timeout=0.1)
            await asyncio.wait([line], timeout=1)
        assert json.loads(line.result()) == {"cancelled": True}
