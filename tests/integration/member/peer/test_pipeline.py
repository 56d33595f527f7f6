"""Tests for the limits and metrics of the pipeline, which sends each Raft message in a separate
POST request."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import async_test, poll_until
from kvorum._member.peer.http_client import HttpClientResponse
from kvorum._member.peer.pipeline import MAX_QUEUED_MESSAGES, MAX_WORKERS
from kvorum._member.raft.codec import decode_message
from kvorum._member.raft.types import Message
from tests.integration.member.peer.transport_harness import PeerTransportHarness

pytestmark = pytest.mark.realtime

DROPPED_MESSAGE = "dropped internal Raft message since sending buffer is full"


class HttpPostInterceptor:
    """Replaces the HTTP client's `request` method. Each call blocks until the test responds."""

    def __init__(self, node: PeerTransportHarness) -> None:
        self.pending: list[tuple[Message, asyncio.Future[HttpClientResponse]]] = []
        self.headers: dict[str, str] = {}
        node.http.request = self

    async def __call__(
        self, method: str, url: str, path: str, *, body: bytes, headers: dict[str, str], **_: Any
    ) -> HttpClientResponse:
        assert (method, path) == ("POST", "/raft")
        self.headers = headers
        future: asyncio.Future[HttpClientResponse] = asyncio.get_running_loop().create_future()
        self.pending.append((decode_message(body), future))
        return await future

    def respond(self, status: int = 204) -> Message:
        message, future = self.pending.pop(0)
        future.set_result(HttpClientResponse(status, {}, b""))
        return message


@async_test
async def test_pipeline_limits_concurrent_posts_and_queue_length(tmp_path: Path) -> None:
    node, peer = PeerTransportHarness(1, tmp_path), PeerTransportHarness(2, tmp_path)
    posts = HttpPostInterceptor(node)
    node.transport.add_remote(2, [peer.url])
    node.transport.send(
        [node.make_message(peer, commit=n) for n in range(MAX_QUEUED_MESSAGES + 10)]
    )
    await poll_until(lambda: len(posts.pending) == MAX_WORKERS)
    drops = [f for t, f in node.log.lines if t == DROPPED_MESSAGE]
    assert len(drops) == 10
    assert node.telemetry.peer.sent_failures.with_labels("2").value == 10
    node.transport.send([node.make_message(peer, commit=100 + n) for n in range(MAX_WORKERS)])
    commits: list[int] = []
    while len(commits) < MAX_QUEUED_MESSAGES + MAX_WORKERS:
        await poll_until(lambda: posts.pending)
        commits.append(posts.respond().commit)
    assert sorted(commits) == [*range(MAX_QUEUED_MESSAGES), 100, 101, 102, 103]
    await poll_until(lambda: not node.transport.remotes[2]._pipeline._workers)
    assert posts.headers["Content-Type"] == "application/protobuf"
    assert posts.headers["X-Server-From"] == "1"
    await node.close()
    await peer.close()


@async_test
async def test_message_queued_as_all_posts_finish_is_sent(tmp_path: Path) -> None:
    node, peer = PeerTransportHarness(1, tmp_path), PeerTransportHarness(2, tmp_path)
    posts = HttpPostInterceptor(node)
    node.transport.add_remote(2, [peer.url])
    node.transport.send([node.make_message(peer)] * MAX_WORKERS)
    await poll_until(lambda: len(posts.pending) == MAX_WORKERS)
    for _ in range(MAX_WORKERS):
        posts.respond()
    await asyncio.sleep(0)  # Let the POST requests finish, but do not let their callbacks run yet.
    node.transport.send([node.make_message(peer, commit=7)])
    await poll_until(lambda: posts.pending)
    assert posts.respond().commit == 7
    await node.close()
    await peer.close()


@async_test
async def test_dropped_messages_mark_peer_unreachable(tmp_path: Path) -> None:
    node, peer = PeerTransportHarness(1, tmp_path), PeerTransportHarness(2, tmp_path)
    node.transport.add_peer(2, [peer.url])
    HttpPostInterceptor(node)
    node.transport.send([node.make_message(peer)] * (MAX_QUEUED_MESSAGES + 5))
    assert node.host.unreachable == []  # the report is deferred until after `send` returns
    await poll_until(lambda: node.host.unreachable)
    assert node.host.unreachable == [2]  # one report per loop iteration, not per message
    await node.close()
    await peer.close()


@async_test
async def test_successful_post_activates_peer_and_failure_deactivates_it(tmp_path: Path) -> None:
    node, peer = PeerTransportHarness(1, tmp_path), PeerTransportHarness(2, tmp_path)
    posts = HttpPostInterceptor(node)
    node.transport.add_remote(2, [peer.url, "http://127.0.0.1:1"])
    contact = node.transport.remotes[2].state
    node.transport.send([node.make_message(peer)])
    await poll_until(lambda: posts.pending)
    posts.respond()
    await poll_until(lambda: contact.status.is_active)
    assert contact.sent_bytes.value > 0
    node.transport.send([node.make_message(peer)])
    await poll_until(lambda: posts.pending)
    posts.respond(500)
    await poll_until(lambda: not contact.status.is_active)
    assert str(contact.picker.pick()) == "http://127.0.0.1:1"
    assert node.host.unreachable == [2]
    await node.close()
    await peer.close()
