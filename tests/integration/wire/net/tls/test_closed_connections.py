"""The TLS buffers of a closed connection must be freed without the garbage collector."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import uvloop

from harness.async_runner import poll_until, run_async
from harness.certificates import CertificateAuthority
from kvorum._member.peer.http_connection import HttpConnection
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.disconnect_detection import has_disconnected
from kvorum._wire.net.tls.acceptor import TlsAcceptor
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL
from tests.integration.wire.http2.sample_server import run_sample_server


@pytest.fixture(autouse=True)
def no_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.realtime
@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, asyncio.new_event_loop])
@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"PRI * HTTP/2.0"])
def test_both_sides_free_tls_state(
    tmp_path: Path, data: bytes, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    ca = CertificateAuthority(tmp_path)
    cert, key, _ = ca.issue("member")
    config = TlsConfig(cert_file=cert, key_file=key, ca_file=ca.ca_file)

    async def connect_and_close() -> None:
        acceptor = TlsAcceptor(TlsCredentials(config, server_side=True), "peer")
        async with run_sample_server(accept=acceptor.wrap_protocol_factory) as sample:
            client = await Dialer(TlsCredentials(config)).connect(
                URL("https", f"localhost:{sample.port}"),
                lambda: HttpConnection(asyncio.get_running_loop()),
            )
            await poll_until(lambda: bool(sample.server.connections))
            [server] = sample.server.connections
            states = weakref.WeakSet(
                side.transport.get_extra_info("ssl_object") for side in (client, server)
            )
            assert len(states) == 2
            client.transport.write(data)  # it does not expect the response, and disconnects
            await poll_until(lambda: not states)
            assert has_disconnected(server.transport, include_half_close=False)
            assert not sample.reported_errors

    run_async(connect_and_close(), loop=new_loop)
