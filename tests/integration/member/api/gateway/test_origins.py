"""Test origin checks for WebSocket connections and for tokens in browser cookies."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.auth_enabled_member import run_member_with_auth
from harness.embedded_member import async_test, run_embedded_member
from kvorum._member.api.origin_checks import CookieOriginPolicy, SameOriginChecker
from kvorum._member.config import make_config, parse_urls
from kvorum._wire.http2.server import HttpRequest
from tests.integration.member.api.gateway.test_streams import (
    UPGRADE_HEADERS,
    WATCH_REQUEST,
    read_frame,
    read_headers,
    send_request,
)
from tests.integration.member.api.gateway.test_websocket_framing import TEXT, build_client_frame

SAME_ORIGIN, ALLOWED_ORIGIN, OTHER_ORIGIN = (
    "http://db:2379",
    "https://ui.example",
    "http://elsewhere.example",
)
COOKIE = 'theme=dark; token="a.1"'


def build_browser_request(origin: str | None) -> HttpRequest:
    headers = [("host", "DB:2379"), ("cookie", COOKIE)]
    headers += [] if origin is None else [("origin", origin)]
    return HttpRequest("GET", "/v3/watch", "", headers, b"", "1.1")


@pytest.mark.parametrize(
    ("cors", "trusted"),
    [
        ([], {None, SAME_ORIGIN}),
        (["*"], {None, SAME_ORIGIN}),
        (["*", f"{ALLOWED_ORIGIN}:443"], {None, SAME_ORIGIN, ALLOWED_ORIGIN}),
        ([ALLOWED_ORIGIN], {None, SAME_ORIGIN, ALLOWED_ORIGIN}),
    ],
)
def test_cookie_token_is_accepted_only_from_trusted_origins(
    cors: list[str], trusted: set[str | None]
) -> None:
    config = make_config(advertise_client_urls=parse_urls("http://db:2379"))
    origins = CookieOriginPolicy(SameOriginChecker(config), cors)
    for origin in (None, SAME_ORIGIN, ALLOWED_ORIGIN, OTHER_ORIGIN, "null"):
        assert origins.get_cookie_token(build_browser_request(origin)) == (
            "a.1" if origin in trusted else ""
        ), origin


@pytest.mark.realtime
@async_test
async def test_websocket_from_unlisted_origin_is_rejected(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, cors=[f"{ALLOWED_ORIGIN}:443"]) as (member, _):
        for origin, status in ((ALLOWED_ORIGIN, "101"), (OTHER_ORIGIN, "403")):
            headers = f"{UPGRADE_HEADERS}origin: {origin}\r\n"
            reader, writer = await send_request(member, "/v3/watch", None, headers, "GET")
            assert (await read_headers(reader)).split()[1] == status
            writer.transport.abort()


@pytest.mark.realtime
@async_test
async def test_watch_authenticates_with_cookie_unless_cross_origin(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path, cors=["*"]) as server:
        cookie = f"{UPGRADE_HEADERS}cookie: token={await server.get_token('root')}\r\n"
        for extra_headers, created in (("", True), (f"origin: {OTHER_ORIGIN}\r\n", False)):
            reader, writer = await send_request(
                server.member, "/v3/watch", None, cookie + extra_headers, "GET"
            )
            await read_headers(reader)
            writer.write(build_client_frame(TEXT, json.dumps(WATCH_REQUEST).encode()))
            result = json.loads(await read_frame(reader))["result"]
            assert ("cancel_reason" not in result) == created
            writer.transport.abort()
