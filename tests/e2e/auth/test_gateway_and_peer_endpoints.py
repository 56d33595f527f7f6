"""Runs the checks from `test_endpoints_reject_unauthorized` against the JSON gateway and the peer
port."""

from __future__ import annotations

import asyncio
import http.client
import json
from pathlib import Path
from typing import Any, Final

import pytest
from google.protobuf.json_format import MessageToJson

from harness.auth_enabled_member import AuthEnabledMember, run_member_with_auth
from harness.embedded_member import async_test
from harness.polling import HANG_SECONDS
from kvorum._member.api.method_table import METHODS
from kvorum._member.peer.http_handler import PeerHttpHandler
from tests.e2e.auth.test_endpoints_reject_unauthorized import (
    FORBIDDEN_REQUESTS,
    PUBLIC_METHODS,
    SECRET_KEY,
    UNPRIVILEGED_REQUESTS,
    capture_server_state,
    short_method_name,
    write_secret_key,
)

pytestmark = pytest.mark.realtime

SENSITIVE_NAMES: Final = (SECRET_KEY, b"roleless", b'prefix"')
"""The key, user name and role name that must not appear in any response."""


def send_post(port: int, path: str, body: str, token: str) -> tuple[int, bytes]:
    """Send a POST request. Return the status and the first chunk of the response body."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)
    try:
        headers = {"Authorization": token} if token else {}
        connection.request("POST", path, body, headers)
        reply = connection.getresponse()
        return reply.status, reply.read1()
    finally:
        connection.close()


async def get_caller_token(env: AuthEnabledMember, caller: str) -> str:
    if caller in ("nobody", "garbage"):
        return "" if caller == "nobody" else "AbcdefghijklmnoP.5"
    return await env.get_token(caller)


@pytest.mark.parametrize("caller", ["nobody", "garbage", "roleless", "one"])
@pytest.mark.slow
@async_test
async def test_gateway_rejects_same_callers_as_grpc(tmp_path: Path, caller: str) -> None:
    async with run_member_with_auth(tmp_path) as env:
        await write_secret_key(env)
        port = env.member.config.listen_client_urls[0].port
        token = await get_caller_token(env, caller)
        before, checked = capture_server_state(env), 0
        for path, rpc in METHODS.items():
            name = short_method_name(path)
            if name in UNPRIVILEGED_REQUESTS and (
                caller in ("roleless", "one") or name in PUBLIC_METHODS
            ):
                continue
            body = MessageToJson(
                FORBIDDEN_REQUESTS[name] or UNPRIVILEGED_REQUESTS[name], indent=None
            )
            for url_path in rpc.gateway_paths:
                status, response = await asyncio.to_thread(send_post, port, url_path, body, token)
                is_rejected = status != 200 or not response or b'"canceled":true' in response
                if caller == "one" and name in ("Insight/Held", "Insight/Queues"):  # these filter
                    assert json.loads(response).keys() == {"header", "counted", "limited"}, url_path
                else:
                    assert is_rejected, (url_path, status, response)
                assert not any(secret in response for secret in SENSITIVE_NAMES), url_path
                checked += 1
        assert checked > 40
        assert capture_server_state(env) == before


def get_peer_service(env: AuthEnabledMember) -> PeerHttpHandler:
    (listener,) = env.member._peer_listeners.servers
    handler: Any = listener._dispatcher._handler
    service = handler.__self__
    assert isinstance(service, PeerHttpHandler)
    return service


def list_peer_paths(env: AuthEnabledMember) -> list[str]:
    service = get_peer_service(env)
    return [f"{path}1" if path.endswith("/") else path for path in service._routes]


@pytest.mark.parametrize("caller", ["nobody", "garbage", "one"])
@async_test
async def test_peer_paths_do_not_leak_or_change_data(tmp_path: Path, caller: str) -> None:
    """Valid peer protocol requests are out of scope for this test. As in etcd, only peer
    certificates protect that protocol."""
    async with run_member_with_auth(tmp_path) as env:
        await write_secret_key(env)
        port = env.member.config.listen_peer_urls[0].port
        token = await get_caller_token(env, caller)
        paths = list_peer_paths(env)
        assert len(paths) > 10
        before = capture_server_state(env)
        for path in paths:
            for body in ("", "junk" * 100):
                _, response = await asyncio.to_thread(send_post, port, path, body, token)
                assert not any(secret in response for secret in SENSITIVE_NAMES), path
        assert capture_server_state(env) == before
