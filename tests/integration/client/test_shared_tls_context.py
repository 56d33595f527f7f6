"""OpenSSL does not allow changing a context while other threads make connections with it."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from unittest.mock import patch

from kvorum import AsyncClient, Client
from tests.harness.certificates import CertificateAuthority
from tests.harness.free_ports import free_port
from tests.harness.member_process import MemberFactory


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
