"""Tests that every endpoint enforces ``--max-request-bytes`` and returns the same errors as
etcd."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import (
    async_test,
    make_member_config,
    run_embedded_member,
    wait_for_stream_end,
)
from harness.grpc_client import PUT, WATCH_PATH
from kvorum._common.errors import Code
from kvorum._member.api.client_limits import build_connection_limits
from kvorum.embed import Member
from tests.integration.member.api.gateway.test_streams import (
    UPGRADE_HEADERS,
    read_frame,
    read_headers,
    send_request,
)
from tests.integration.member.api.gateway.test_websocket_framing import TEXT, build_client_frame

pytestmark = pytest.mark.realtime

LIMIT_BYTES = 100_000
TOO_LARGE = "etcdserver: request is too large"
GRPC_TOO_LARGE = "grpc: received message larger than max"


def encode_compact(text: str) -> str:
    return json.dumps(text)


def encode_escaped(text: str) -> str:
    """Return the longest JSON encoding of `text`, with every character escaped."""
    return '"' + "".join(f"\\u{ord(char):04x}" for char in text) + '"'


def encode_padded(text: str) -> str:
    return f"{' ' * 10_000_000}{encode_compact(text)}"


async def post_json(member: Member, path: str, body: str) -> tuple[int, Any]:
    """Send a POST request and return the status and the parsed body."""

    def send_request() -> tuple[int, Any]:
        connection = HTTPConnection("127.0.0.1", member.config.listen_client_urls[0].port)
        connection.request("POST", path, body)
        response = connection.getresponse()
        result = response.status, json.loads(response.read())
        connection.close()
        return result

    return await asyncio.to_thread(send_request)


@pytest.mark.parametrize(
    ("size", "encode", "status", "code", "message"),
    [
        (LIMIT_BYTES - 1000, encode_compact, 200, None, ""),
        (LIMIT_BYTES - 1000, encode_escaped, 200, None, ""),
        (LIMIT_BYTES + 1000, encode_compact, 400, Code.INVALID_ARGUMENT, TOO_LARGE),
        (LIMIT_BYTES + 1000, encode_escaped, 400, Code.INVALID_ARGUMENT, TOO_LARGE),
        (LIMIT_BYTES + 600_000, encode_compact, 429, Code.RESOURCE_EXHAUSTED, GRPC_TOO_LARGE),
        (LIMIT_BYTES, encode_padded, 429, Code.RESOURCE_EXHAUSTED, GRPC_TOO_LARGE),
    ],
)
@async_test
async def test_put_size_limit_is_same_for_json_and_grpc(
    tmp_path: Path,
    size: int,
    encode: Callable[[str], str],
    status: int,
    code: Code | None,
    message: str,
) -> None:
    async with run_embedded_member(tmp_path, max_request_bytes=LIMIT_BYTES) as (member, client):
        value = b"x" * size
        text = encode(base64.b64encode(value).decode())
        actual_status, result = await post_json(
            member, "/v3/kv/put", f'{{"key":"aw==","value":{text}}}'
        )
        assert (actual_status, result.get("code")) == (status, code)
        assert result.get("message", "").startswith(message)
        if encode is encode_padded:
            return
        if code is None:
            await client.put(b"k", value)
        else:
            assert await client.expect_error(PUT, key=b"k", value=value) == (
                code,
                result["message"],
            )


@async_test
async def test_oversized_stream_messages_are_rejected(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, max_request_bytes=LIMIT_BYTES) as (member, client):
        key = base64.b64encode(b"k" * (LIMIT_BYTES + 600_000)).decode()
        body = json.dumps({"create_request": {"key": key}})
        status, result = await post_json(member, "/v3/watch", body)
        assert (status, result["error"]["code"]) == (429, Code.RESOURCE_EXHAUSTED)
        reader, writer = await send_request(member, "/v3/watch", None, UPGRADE_HEADERS, "GET")
        await read_headers(reader)
        writer.write(build_client_frame(TEXT, body.encode()))
        assert json.loads(await read_frame(reader))["error"] == result["error"]
        writer.close()
        stream = await client.open_stream(WATCH_PATH)
        await stream.send(b"\n" * (LIMIT_BYTES + 600_000))
        assert (await wait_for_stream_end(stream))[0] == Code.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("max_bytes", [1, 1_572_864, 10_485_760, 104_857_600])
def test_derived_limits_fit_maximum_size_request(tmp_path: Path, max_bytes: int) -> None:
    config = make_member_config(tmp_path, max_request_bytes=max_bytes)
    limits, message = build_connection_limits(config), config.max_message_bytes
    assert limits.max_receive_message == message
    assert limits.max_http_body > message * 4 // 3
    assert config.memory_budget >= 4 * limits.max_http_body
