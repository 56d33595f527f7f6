"""An exception raised while serving a client ends the call or connection, but never stops the
member.

The test traces which functions run while requests are served, then injects an exception into each
of those functions, one at a time.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

import pytest
import uvloop

import kvorum
from harness.embedded_cluster import Cluster
from harness.embedded_member import MemberClient
from harness.grpc_client import HASH_KV, LEASE_GRANT, LEASE_REVOKE, PUT, RANGE, TXN
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

SOURCE_DIR: Final = str(Path(kvorum.__file__).parent)

ERROR_BOUNDARIES: Final = frozenset(
    (
        "ServerCall._run_callback",
        "AppliedFeed.publish",
        "GrpcServer.call_or_abort_connection",
        "ServerSocketProtocol.data_received",
        "ChunkedReadScheduler._run_step",
        "LinearizableReadQueue._serve_read",
        "HttpDispatcher._await_and_send",
        "HttpDispatcher._call_handler",
        "HttpDispatcher._send_deferred_response",
        "TaskManager.spawn_request_handler.<locals>.run_and_report_errors",
    )
)
"""If one of these functions calls code that raises an exception, only one client should be
affected."""
STATE_CHANGING_FUNCTIONS: Final = frozenset(
    (
        "Applier.apply",
        "Backend.put",
        "RaftNode._step_and_process_ready",
        "LogPersister._on_wal_write_done",
        "EventDispatcher.after_commit",
        "EventDispatcher.before_commit",
    )
)
"""Exceptions raised in these functions may leave the member's state inconsistent."""


REQUEST_TIMEOUT_SECONDS: Final = 60.0
"""A request that takes longer than this is considered hung."""


class InjectedError(Exception):
    """The exception that the test injects."""


def is_serving_client(frame: FrameType) -> bool:
    """Return whether `frame` is server code that is running on behalf of a client."""
    if (
        not frame.f_code.co_filename.startswith(SOURCE_DIR)
        or "/http2/client/" in frame.f_code.co_filename
    ):
        return False
    caller = frame.f_back
    while caller is not None:
        name = caller.f_code.co_qualname
        if name in ERROR_BOUNDARIES:
            return True
        if name in STATE_CHANGING_FUNCTIONS:
            return False
        caller = caller.f_back
    return False


@contextmanager
def trace_calls(on_call: Callable[[FrameType], None]) -> Iterator[None]:
    """Invoke `on_call` on every function call."""

    def on_trace_event(frame: FrameType, event: str, argument: object) -> None:
        on_call(frame)

    sys.settrace(on_trace_event)
    try:
        yield
    finally:
        sys.settrace(None)


RequestSender = Callable[[Member], Awaitable[object]]


async def _call_rpc(member: Member, rpc: Any, **fields: Any) -> Any:
    client = MemberClient(member.config)
    try:
        return await client.call(rpc, **fields)
    finally:
        await client.close()


async def _watch_and_put(member: Member) -> None:
    client = MemberClient(member.config)
    try:
        stream = await client.open_stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"seen", prev_kv=True)
        await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
        await stream.recv()
        await client.call(PUT, key=b"seen", value=b"1")
        await stream.recv()
    finally:
        await client.close()


async def _send_http_request(member: Member, request_line: str, body: str = "") -> bytes:
    port = member.config.listen_client_urls[0].port
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    length = len(body.encode())
    writer.write(
        f"{request_line} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n"
        f"content-length: {length}\r\n\r\n"
        f"{body}".encode()
    )
    try:
        return await reader.read()
    finally:
        writer.close()


def _make_txn_fields() -> dict[str, Any]:
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"t", value=b"1", prev_kv=True))
    delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"u", range_end=b"v"))
    nested = pb.RequestOp(request_txn=pb.TxnRequest(success=[delete]))
    return {"compare": [pb.Compare(key=b"t")], "success": [put], "failure": [put, nested]}


REQUEST_SENDERS: Final[dict[str, RequestSender]] = {
    "put": lambda member: _call_rpc(member, PUT, key=b"a", value=b"1", prev_kv=True),
    "range": lambda member: _call_rpc(member, RANGE, key=b"a", range_end=b"b"),
    "txn": lambda member: _call_rpc(member, TXN, **_make_txn_fields()),
    "grant": lambda member: _call_rpc(member, LEASE_GRANT, TTL=60),
    "refused": lambda member: _call_rpc(member, LEASE_REVOKE, ID=404),
    "watch": _watch_and_put,
    "json put": lambda member: _send_http_request(member, "POST /v3/kv/put", '{"key":"YQ=="}'),
    "json range": lambda member: _send_http_request(member, "POST /v3/kv/range", '{"key":"YQ=="}'),
    "json stream": lambda member: _send_http_request(
        member, "POST /v3/lease/keepalive", '{"ID":1}{"ID":2}'
    ),
    "version": lambda member: _send_http_request(member, "GET /version"),
    "metrics": lambda member: _send_http_request(member, "GET /metrics"),
    "moved": lambda member: _send_http_request(member, "GET /v3//kv"),
}


async def _find_injection_points(member: Member) -> dict[CodeType, str]:
    """Find the functions that run while a client is being served, and map each one to the name of a
    request that triggers it.

    The requests are sent twice. Only the second pass is used, because the first also runs code that
    fills caches.
    """
    points: dict[CodeType, str] = {}
    for name, request in (*REQUEST_SENDERS.items(), *REQUEST_SENDERS.items()):
        if name == next(iter(REQUEST_SENDERS)):
            points.clear()

        def record_point(frame: FrameType, name: str = name) -> None:
            if frame.f_code not in points and is_serving_client(frame):
                points[frame.f_code] = name

        with trace_calls(record_point), suppress(RpcError):
            await request(member)
    return points


async def _inject_failure(member: Member, point: CodeType, request: RequestSender) -> bool:
    """Make the function `point` raise an exception once while a request is served. Return whether
    the function was called.

    The request must finish with a response, an error or a closed connection.
    """
    hit = False

    def raise_once(frame: FrameType) -> None:
        nonlocal hit
        if not hit and frame.f_code is point and is_serving_client(frame):
            hit = True
            raise InjectedError

    async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
        with trace_calls(raise_once), suppress(RpcError, ConnectionError, EOFError):
            await request(member)
    return hit


@pytest.mark.slow
@pytest.mark.interpreted_only
def test_exception_while_serving_client_does_not_crash_member() -> None:
    uvloop.run(_inject_failure_at_every_point())


async def _inject_failure_at_every_point() -> None:
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        member = cluster.members[0]
        points = await _find_injection_points(member)
        assert len(points) > 200
        missed, hung = [], []
        for point, name in points.items():
            try:
                if not await _inject_failure(member, point, REQUEST_SENDERS[name]):
                    missed.append(point.co_qualname)
            except TimeoutError:
                hung.append(f"{point.co_qualname} ({name})")
            crashed = [m.config.name for m in cluster.members if m.server.failure.done()]
            assert not crashed, f"{point.co_qualname} crashed {crashed}"
        assert not hung, "an exception in these functions makes a request hang"
        # Some functions run only under load, such as those that log slow requests.
        assert len(missed) < len(points) // 4, missed
        total = member.telemetry.server.serving_failures.value
        assert total > len(points) // 2
        last_put = await _call_rpc(member, PUT, key=b"last")
        hashes = set()
        for peer in cluster.members:
            await _call_rpc(peer, RANGE, key=b"last")  # waits for the member to catch up
            response = await _call_rpc(peer, HASH_KV, revision=last_put.header.revision)
            hashes.add(response.hash)
        assert len(hashes) == 1
