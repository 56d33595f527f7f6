"""Pages that open a WebSocket, and the tokens that a browser sends along for them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvorum.common.config import make_config, parse_urls
from kvorum.common.h2.server import HttpRequest
from kvorum.member.api.origins import Origins, OwnPages
from tests.harness.embedded import serving, story
from tests.harness.users import checking_users
from tests.integration.member.api.gateway.test_streams import UPGRADE, WATCH, frame, head, send
from tests.integration.member.api.gateway.test_websocket import TEXT, masked

OWN, NAMED, FOREIGN = "http://db:2379", "https://ui.example", "http://elsewhere.example"
COOKIE = 'theme=dark; token="a.1"'


def from_page(origin: str | None) -> HttpRequest:
    headers = [("host", "DB:2379"), ("cookie", COOKIE)]
    headers += [] if origin is None else [("origin", origin)]
    return HttpRequest("GET", "/v3/watch", "", headers, b"", "1.1")


@pytest.mark.parametrize(
    ("cors", "trusted"),
    [
        ([], {None, OWN}),
        (["*"], {None, OWN}),
        (["*", f"{NAMED}:443"], {None, OWN, NAMED}),
        ([NAMED], {None, OWN, NAMED}),
    ],
)
def test_for_which_pages_a_cookie_counts(cors: list[str], trusted: set[str | None]) -> None:
    config = make_config(advertise_client_urls=parse_urls("http://db:2379"))
    origins = Origins(OwnPages(config), cors)
    for page in (None, OWN, NAMED, FOREIGN, "null"):
        assert origins.token(from_page(page)) == ("a.1" if page in trusted else ""), page


@story
async def test_a_foreign_page_gets_no_socket_where_pages_are_named(tmp_path: Path) -> None:
    async with serving(tmp_path, cors=[f"{NAMED}:443"]) as (member, _):
        for page, status in ((NAMED, "101"), (FOREIGN, "403")):
            headers = f"{UPGRADE}origin: {page}\r\n"
            reader, writer = await send(member, "/v3/watch", None, headers, "GET")
            assert (await head(reader)).split()[1] == status
            writer.transport.abort()


@story
async def test_a_watch_with_the_token_in_a_cookie(tmp_path: Path) -> None:
    async with checking_users(tmp_path, cors=["*"]) as site:
        cookie = f"{UPGRADE}cookie: token={await site.token('root')}\r\n"
        for more, created in (("", True), (f"origin: {FOREIGN}\r\n", False)):
            reader, writer = await send(site.member, "/v3/watch", None, cookie + more, "GET")
            await head(reader)
            writer.write(masked(TEXT, json.dumps(WATCH).encode()))
            result = json.loads(await frame(reader))["result"]
            assert ("cancel_reason" not in result) == created
            writer.transport.abort()
