"""``--max-request-bytes`` decides the size of requests at every endpoint, with etcd's errors."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.errors import Code
from kvorum.embed import Member
from kvorum.member.api.sizes import client_limits
from tests.harness.embedded import config_of, ending, serving, story
from tests.harness.rpc import PUT, WATCH_PATH
from tests.integration.member.api.gateway.test_streams import UPGRADE, frame, head, send
from tests.integration.member.api.gateway.test_websocket import TEXT, masked

SMALL = 100_000
TOO_LARGE = "etcdserver: request is too large"
RECEIVED = "grpc: received message larger than max"


def plain(text: str) -> str:
    return json.dumps(text)


def escaped(text: str) -> str:
    """The longest JSON for a text."""
    return '"' + "".join(f"\\u{ord(char):04x}" for char in text) + '"'


def spaced(text: str) -> str:
    return f"{' ' * 10_000_000}{plain(text)}"


async def post(member: Member, path: str, body: str) -> tuple[int, Any]:
    """Status and answer."""

    def ask() -> tuple[int, Any]:
        connection = HTTPConnection("127.0.0.1", member.config.listen_client_urls[0].port)
        connection.request("POST", path, body)
        response = connection.getresponse()
        answer = response.status, json.loads(response.read())
        connection.close()
        return answer

    return await asyncio.to_thread(ask)


@pytest.mark.parametrize(
    ("size", "write", "status", "code", "message"),
    [
        (SMALL - 1000, plain, 200, None, ""),
        (SMALL - 1000, escaped, 200, None, ""),
        (SMALL + 1000, plain, 400, Code.INVALID_ARGUMENT, TOO_LARGE),
        (SMALL + 1000, escaped, 400, Code.INVALID_ARGUMENT, TOO_LARGE),
        (SMALL + 600_000, plain, 429, Code.RESOURCE_EXHAUSTED, RECEIVED),
        (SMALL, spaced, 429, Code.RESOURCE_EXHAUSTED, RECEIVED),
    ],
)
@story
async def test_a_put(
    tmp_path: Path,
    size: int,
    write: Callable[[str], str],
    status: int,
    code: Code | None,
    message: str,
) -> None:
    async with serving(tmp_path, max_request_bytes=SMALL) as (member, client):
        value = b"x" * size
        text = write(base64.b64encode(value).decode())
        got, answer = await post(member, "/v3/kv/put", f'{{"key":"aw==","value":{text}}}')
        assert (got, answer.get("code")) == (status, code)
        assert answer.get("message", "").startswith(message)
        if write is spaced:
            return
        if code is None:
            await client.put(b"k", value)
        else:
            assert await client.error(PUT, key=b"k", value=value) == (code, answer["message"])


@story
async def test_messages_of_streams(tmp_path: Path) -> None:
    async with serving(tmp_path, max_request_bytes=SMALL) as (member, client):
        key = base64.b64encode(b"k" * (SMALL + 600_000)).decode()
        body = json.dumps({"create_request": {"key": key}})
        status, answer = await post(member, "/v3/watch", body)
        assert (status, answer["error"]["code"]) == (429, Code.RESOURCE_EXHAUSTED)
        reader, writer = await send(member, "/v3/watch", None, UPGRADE, "GET")
        await head(reader)
        writer.write(masked(TEXT, body.encode()))
        assert json.loads(await frame(reader))["error"] == answer["error"]
        writer.close()
        stream = await client.stream(WATCH_PATH)
        await stream.send(b"\n" * (SMALL + 600_000))
        assert (await ending(stream))[0] == Code.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("most", [1, 1_572_864, 10_485_760, 104_857_600])
def test_one_of_the_largest_requests_always_fits(tmp_path: Path, most: int) -> None:
    config = config_of(tmp_path, max_request_bytes=most)
    limits, message = client_limits(config), config.max_message_bytes
    assert limits.max_receive_message == message
    assert min(limits.max_receive_backlog, limits.max_http_body) > message * 4 // 3
    assert config.memory_budget >= 4 * limits.max_http_body
