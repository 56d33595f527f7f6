"""A certificate makes nobody a user at the gateway, whatever its name."""

from __future__ import annotations

import asyncio
import http.client
import json
import ssl
from pathlib import Path
from typing import Any

from kvorum.common.config import parse_urls
from kvorum.embed import Member
from tests.harness.certificates import Authority
from tests.harness.embedded import config_of, story
from tests.harness.ports import free_port


@story
async def test_a_named_certificate_is_refused_once_users_are_checked(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certificates")
    server, named, nameless = (authority.issue(name) for name in ("localhost", "root", ""))
    urls = parse_urls(f"https://127.0.0.1:{free_port()}")
    config = config_of(
        tmp_path,
        listen_client_urls=urls,
        cert_file=server.cert,
        key_file=server.key,
        trusted_ca_file=authority.ca,
        client_cert_auth=True,
        bcrypt_cost=4,
    )

    def ask(pair: Any, path: str, **fields: str) -> tuple[int, str]:
        context = ssl.create_default_context(cafile=authority.ca)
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
            assert (await asyncio.to_thread(ask, named, path, **fields))[0] == 200, path
        status, text = await asyncio.to_thread(ask, named, "/v3/kv/range", key="YQ==")
        assert (status, "will be ignored" in text) == (400, True)
        status, text = await asyncio.to_thread(ask, nameless, "/v3/kv/range", key="YQ==")
        assert (status, json.loads(text)["message"]) == (400, "etcdserver: user name is empty")
        assert (await asyncio.to_thread(ask, named, "/health"))[0] == 200
