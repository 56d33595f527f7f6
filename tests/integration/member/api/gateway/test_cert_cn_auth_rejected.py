"""The gateway never authenticates a user by the common name of a client certificate."""

from __future__ import annotations

import asyncio
import http.client
import json
import ssl
from pathlib import Path
from typing import Any

import pytest

from harness.certificates import CertificateAuthority
from harness.embedded_member import async_test, make_member_config
from harness.free_ports import free_port
from kvorum._member.config import parse_urls
from kvorum.embed import Member


@pytest.mark.realtime
@async_test
async def test_certificate_with_common_name_is_rejected_when_auth_is_enabled(
    tmp_path: Path,
) -> None:
    ca = CertificateAuthority(tmp_path / "certificates")
    server, named, nameless = (ca.issue(name) for name in ("localhost", "root", ""))
    urls = parse_urls(f"https://127.0.0.1:{free_port()}")
    config = make_member_config(
        tmp_path,
        listen_client_urls=urls,
        cert_file=server.cert,
        key_file=server.key,
        trusted_ca_file=ca.ca_file,
        client_cert_auth=True,
        bcrypt_cost=4,
    )

    def send_request(pair: Any, path: str, **fields: str) -> tuple[int, str]:
        context = ssl.create_default_context(cafile=ca.ca_file)
        context.load_cert_chain(pair.cert, pair.key)
        connection = http.client.HTTPSConnection("127.0.0.1", urls[0].port, context=context)
        try:
            connection.request(
                "POST" if path.startswith("/v3/") else "GET", path, json.dumps(fields)
            )
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
        finally:
            connection.close()

    async with Member(config):
        for path, fields in (
            ("/v3/auth/user/add", {"name": "root", "password": "pw"}),
            ("/v3/auth/user/grant", {"user": "root", "role": "root"}),
            ("/v3/auth/enable", {}),
        ):
            assert (await asyncio.to_thread(send_request, named, path, **fields))[0] == 200, path
        status, text = await asyncio.to_thread(send_request, named, "/v3/kv/range", key="YQ==")
        assert (status, "will be ignored" in text) == (400, True)
        status, text = await asyncio.to_thread(send_request, nameless, "/v3/kv/range", key="YQ==")
        assert (status, json.loads(text)["message"]) == (400, "etcdserver: user name is empty")
        assert (await asyncio.to_thread(send_request, named, "/health"))[0] == 200
