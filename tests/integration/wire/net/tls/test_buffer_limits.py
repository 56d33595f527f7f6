"""The memory budget relies on a TLS transport to report all of its unsent data."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop

from harness.async_runner import run_async
from harness.certificates import CertificateAuthority
from kvorum._wire.net.tls.acceptor import TlsAcceptor
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials


@pytest.mark.realtime
@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, asyncio.new_event_loop])
def test_unsent_data_is_reported_and_pauses_the_writer(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    ca = CertificateAuthority(tmp_path)
    cert, key, _ = ca.issue("member")
    config = TlsConfig(cert_file=cert, key_file=key, ca_file=ca.ca_file)
    data = os.urandom(16 << 20)  # far more than a new socket accepts

    async def write_and_read() -> None:
        accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
        protocol = asyncio.StreamReaderProtocol(
            asyncio.StreamReader(), lambda _, writer: accepted.put_nowait(writer)
        )
        acceptor = TlsAcceptor(TlsCredentials(config, server_side=True), "client")
        factory = acceptor.wrap_protocol_factory(lambda: protocol, lambda _: True)
        listener = await asyncio.get_running_loop().create_server(factory, "127.0.0.1", 0)
        reader, client = await asyncio.open_connection(
            *listener.sockets[0].getsockname(), ssl=TlsCredentials(config).context
        )
        server = await accepted.get()
        server.write(data)
        assert server.transport.get_write_buffer_size() > len(data) // 2
        drained = asyncio.create_task(server.drain())
        await asyncio.sleep(0)
        assert not drained.done()
        assert await reader.readexactly(len(data)) == data
        await drained
        assert server.transport.get_write_buffer_size() == 0
        client.transport.abort()
        server.transport.abort()
        listener.close()

    run_async(write_and_read(), loop=new_loop)
