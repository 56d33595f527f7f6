"""Lets a standby forward the connections of applications to the members, because a load balancer
sends them to every instance that is ready."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from kvorum._common.supervision import exit_process, start_thread
from kvorum._hosting.autocluster.local_node import LocalNode
from kvorum._hosting.autocluster.member_settings import get_application_url
from kvorum._hosting.autocluster.node_addresses import client_url_for
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._member.bootstrap.dns_resolver import SrvRecord
from kvorum._operations.proxy.tcp_gateway import TcpGateway

_RETRY_SECONDS: Final = 5.0


@contextmanager
def forward_clients(node: LocalNode) -> Iterator[None]:
    """Accept connections during the block. Those that exist continue afterwards, while the member
    has the port. Raises `SetupError`."""
    if (url := get_application_url(node.options.overrides)) is None:
        yield
        return

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Two standbys must never forward to each other, so only members that serve count.
        hosts = [client_url_for(address).host for address in node.list_serving_peers()]
        if not hosts:
            writer.close()
            return
        members = [SrvRecord(host, url.port, weight=1) for host in hosts]
        await TcpGateway(members, _RETRY_SECONDS).forward_connection(reader, writer)

    loop, host = asyncio.new_event_loop(), None if url.host == "0.0.0.0" else url.host
    try:
        server = loop.run_until_complete(asyncio.start_server(forward, host, url.port))
    except OSError as error:
        raise SetupError(f"cannot listen on {url}: {error.strerror}") from None
    start_thread("standby-gateway", loop.run_forever, on_failure=exit_process)
    try:
        yield
    finally:
        is_closed = threading.Event()
        loop.call_soon_threadsafe(server.close)
        loop.call_soon_threadsafe(is_closed.set)
        is_closed.wait()
