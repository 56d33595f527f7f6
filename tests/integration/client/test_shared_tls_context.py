"""OpenSSL does not allow changing a context while other threads make connections with it."""

from __future__ import annotations

import asyncio
import os
import signal
import ssl
import threading
from pathlib import Path
from unittest.mock import patch

import pytest

from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.hide_nonportable_apis import posix_only
from harness.member_process import MemberFactory
from kvorum import AsyncClient, Client
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials

pytestmark = pytest.mark.realtime


def test_only_the_first_connection_changes_the_context(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    ca = CertificateAuthority(tmp_path / "ca")
    client_cert, url = ca.issue("ada"), f"https://127.0.0.1:{free_port()}"
    members(kvorum).add_tls_listener(url, ca.issue("server"), ca.ca_file).start()
    context = ssl.create_default_context(cafile=ca.ca_file)
    context.load_cert_chain(client_cert.cert, client_cert.key)

    async def put_with_async_client() -> None:
        async with AsyncClient(url, tls=context) as db:
            await db.put("key", "2")

    with patch.object(context, "set_alpn_protocols", wraps=context.set_alpn_protocols) as setter:
        with Client(url, tls=context) as db, db.watch("key"):
            db.put("key", "1")
        asyncio.run(put_with_async_client())
    setter.assert_called_once_with(["h2"])


@posix_only("fork")
def test_forked_child_does_not_wait_for_thread_that_was_changing_a_context() -> None:
    busy, other = TlsCredentials(TlsConfig()), TlsCredentials(TlsConfig())
    started, forked = threading.Event(), threading.Event()

    def wait_for_fork(protocols: list[str]) -> None:
        started.set()
        forked.wait()

    with patch.object(busy.context, "set_alpn_protocols", wait_for_fork):
        thread = threading.Thread(target=busy.prepare_http2_context)
        thread.start()
        started.wait()
        if not (child := os.fork()):
            try:
                signal.alarm(10)  # kill the child if it hangs
                other.prepare_http2_context()
                os._exit(0)
            finally:
                os._exit(1)
        forked.set()
        thread.join()
    assert os.waitpid(child, 0)[1] == 0


def test_closing_a_client_whose_connection_has_just_ended(cluster_url: str) -> None:
    async def main() -> None:
        async with AsyncClient(cluster_url, timeout=60) as db:
            await db.revision()
            for channel in db._transport._channels.values():
                for protocol in channel.protocols:
                    protocol.conn.on_connection_lost()
                    protocol.flush()
                    protocol.flush()

    asyncio.run(main())
