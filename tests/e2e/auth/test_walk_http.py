"""The walk of `test_walk` through the JSON gateway, and over the paths of the peer port."""

from __future__ import annotations

import asyncio
import http.client
from pathlib import Path
from typing import Any, Final

import pytest
from google.protobuf.json_format import MessageToJson

from kvorum.member.api.methods import METHODS
from kvorum.member.peer.service import PeerService
from tests.e2e.auth.test_walk import FOR_ANYBODY, HARMLESS, REQUESTS, SECRET, image, prepared, short
from tests.harness.embedded import story
from tests.harness.users import Site, checking_users

TELLING: Final = (SECRET, b"roleless", b'prefix"')
"""What no answer may have: names of keys, users and roles."""


def send(port: int, path: str, body: str, token: str) -> tuple[int, bytes]:
    """The status, and what comes first of the answer."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        headers = {"Authorization": token} if token else {}
        connection.request("POST", path, body, headers)
        reply = connection.getresponse()
        return reply.status, reply.read1()
    finally:
        connection.close()


async def token_for(site: Site, who: str) -> str:
    if who in ("nobody", "garbage"):
        return "" if who == "nobody" else "AbcdefghijklmnoP.5"
    return await site.token(who)


@pytest.mark.parametrize("who", ["nobody", "garbage", "roleless", "one"])
@pytest.mark.slow
@story
async def test_the_gateway_serves_nobody_whom_grpc_does_not(tmp_path: Path, who: str) -> None:
    async with checking_users(tmp_path) as site:
        await prepared(site)
        port = site.member.config.listen_client_urls[0].port
        token = await token_for(site, who)
        before, seen = image(site), 0
        for path, rpc in METHODS.items():
            name = short(path)
            if name in HARMLESS and (who in ("roleless", "one") or name in FOR_ANYBODY):
                continue
            body = MessageToJson(REQUESTS[name] or HARMLESS[name], indent=None)
            for place in rpc.gateway:
                status, answer = await asyncio.to_thread(send, port, place, body, token)
                refused = status != 200 or not answer or b'"canceled":true' in answer
                assert refused, (place, status, answer)
                assert not any(word in answer for word in TELLING), place
                seen += 1
        assert seen > 40
        assert image(site) == before


def peer_service(site: Site) -> PeerService:
    (listener,) = site.member._peers.servers
    handler: Any = listener._responder._handler
    service = handler.__self__
    assert isinstance(service, PeerService)
    return service


def peer_paths(site: Site) -> list[str]:
    service = peer_service(site)
    return [f"{path}1" if path.endswith("/") else path for path in service._routes]


@pytest.mark.parametrize("who", ["nobody", "garbage", "one"])
@story
async def test_no_peer_path_tells_or_changes_anything(tmp_path: Path, who: str) -> None:
    """Unless one speaks as members do. Who must not is kept out by certificates, as in etcd."""
    async with checking_users(tmp_path) as site:
        await prepared(site)
        port = site.member.config.listen_peer_urls[0].port
        token = await token_for(site, who)
        paths = peer_paths(site)
        assert len(paths) > 10
        before = image(site)
        for path in paths:
            for body in ("", "junk" * 100):
                _, answer = await asyncio.to_thread(send, port, path, body, token)
                assert not any(word in answer for word in TELLING), path
        assert image(site) == before
