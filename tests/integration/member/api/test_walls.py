"""An exception at any point where clients are served ends a call or a connection, and no member.

The points are found by looking at which functions of the member run while it serves; one after the
other they are made to fail.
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
from kvorum.common.h2.core import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.embed import Cluster, Member
from tests.harness.embedded import Client
from tests.harness.rpc import HASH_KV, LEASE_GRANT, LEASE_REVOKE, PUT, RANGE, TXN

SOURCE: Final = str(Path(kvorum.__file__).parent)

SERVING: Final = frozenset(
    (
        "Call._tell",
        "Feed.publish",
        "GrpcServer._expire",
        "GrpcServer.guarded",
        "Link.data_received",
        "LongReads._advance",
        "LinearizableReads._answer",
        "Responder._await",
        "Responder._run",
        "Responder._send_later",
        "Tasks.answer.<locals>.guarded",
    )
)
"""What is raised in a function that one of these has called belongs to a client."""
STATE: Final = frozenset(
    (
        "Applier.apply",
        "Backend.put",
        "RaftNode._advance",
        "RaftNode._logged",
        "Reactions.after_commit",
        "Reactions.before_commit",
    )
)
"""What is raised in these leaves the state in doubt."""


PATIENCE: Final = 60.0
"""Seconds after which a request counts as left without an end."""


class Planted(Exception):
    """Raised on purpose."""


def serves(frame: FrameType) -> bool:
    """Whether a function of the member has been called to serve a client."""
    if not frame.f_code.co_filename.startswith(SOURCE) or "/h2/client/" in frame.f_code.co_filename:
        return False
    caller = frame.f_back
    while caller is not None:
        name = caller.f_code.co_qualname
        if name in SERVING:
            return True
        if name in STATE:
            return False
        caller = caller.f_back
    return False


@contextmanager
def watching(seen: Callable[[FrameType], None]) -> Iterator[None]:
    """Call ``seen`` whenever a function is called."""

    def trace(frame: FrameType, event: str, argument: object) -> None:
        seen(frame)

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)


Request = Callable[[Member], Awaitable[object]]


async def _call(member: Member, rpc: Any, **fields: Any) -> Any:
    client = Client(member.config)
    try:
        return await client.call(rpc, **fields)
    finally:
        await client.close()


async def _watch(member: Member) -> None:
    client = Client(member.config)
    try:
        stream = await client.stream("/etcdserverpb.Watch/Watch")
        create = pb.WatchCreateRequest(key=b"seen", prev_kv=True)
        await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
        await stream.recv()
        await client.call(PUT, key=b"seen", value=b"1")
        await stream.recv()
    finally:
        await client.close()


async def _http(member: Member, head: str, body: str = "") -> bytes:
    port = member.config.listen_client_urls[0].port
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    length = len(body.encode())
    writer.write(
        f"{head} HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
        f"{body}".encode()
    )
    try:
        return await reader.read()
    finally:
        writer.close()


def _txn() -> dict[str, Any]:
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"t", value=b"1", prev_kv=True))
    delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"u", range_end=b"v"))
    nested = pb.RequestOp(request_txn=pb.TxnRequest(success=[delete]))
    return {"compare": [pb.Compare(key=b"t")], "success": [put], "failure": [put, nested]}


REQUESTS: Final[dict[str, Request]] = {
    "put": lambda member: _call(member, PUT, key=b"a", value=b"1", prev_kv=True),
    "range": lambda member: _call(member, RANGE, key=b"a", range_end=b"b"),
    "txn": lambda member: _call(member, TXN, **_txn()),
    "grant": lambda member: _call(member, LEASE_GRANT, TTL=60),
    "refused": lambda member: _call(member, LEASE_REVOKE, ID=404),
    "watch": _watch,
    "json put": lambda member: _http(member, "POST /v3/kv/put", '{"key":"YQ=="}'),
    "json range": lambda member: _http(member, "POST /v3/kv/range", '{"key":"YQ=="}'),
    "json stream": lambda member: _http(member, "POST /v3/lease/keepalive", '{"ID":1}{"ID":2}'),
    "version": lambda member: _http(member, "GET /version"),
    "metrics": lambda member: _http(member, "GET /metrics"),
    "moved": lambda member: _http(member, "GET /v3//kv"),
}


async def _points(member: Member) -> dict[CodeType, str]:
    """Every function that serves, with a request for which it is called. The second round counts:
    what is then remembered is not made again."""
    found: dict[CodeType, str] = {}
    for name, request in (*REQUESTS.items(), *REQUESTS.items()):
        if name == next(iter(REQUESTS)):
            found.clear()

        def note(frame: FrameType, name: str = name) -> None:
            if frame.f_code not in found and serves(frame):
                found[frame.f_code] = name

        with watching(note), suppress(RpcError):
            await request(member)
    return found


async def _fail_at(member: Member, point: CodeType, request: Request) -> bool:
    """Have a function fail once while a request is served; whether it came to that. The request
    must have an end: an answer, an error, or a lost connection."""
    hit = False

    def fail(frame: FrameType) -> None:
        nonlocal hit
        if not hit and frame.f_code is point and serves(frame):
            hit = True
            raise Planted

    async with asyncio.timeout(PATIENCE):
        with watching(fail), suppress(RpcError, ConnectionError, EOFError):
            await request(member)
    return hit


@pytest.mark.slow
@pytest.mark.interpreted_only
def test_a_failure_where_clients_are_served_ends_no_member() -> None:
    uvloop.run(_fail_everywhere())


async def _fail_everywhere() -> None:
    async with Cluster(3, unsafe_no_fsync=True) as cluster:
        member = cluster.members[0]
        points = await _points(member)
        assert len(points) > 200
        missed, silent = [], []
        for point, name in points.items():
            try:
                if not await _fail_at(member, point, REQUESTS[name]):
                    missed.append(point.co_qualname)
            except TimeoutError:
                silent.append(f"{point.co_qualname} ({name})")
            ended = [m.config.name for m in cluster.members if m.server.failure.done()]
            assert not ended, f"{point.co_qualname} ends {ended}"
        assert not silent, "what fails there leaves a request without an end"
        # Some functions only run when the machine is busy, such as those that tell of late calls.
        assert len(missed) < len(points) // 4, missed
        total = member.telemetry.server.serving_failures.value
        assert total > len(points) // 2
        revision = await _call(member, PUT, key=b"last")
        hashes = set()
        for other in cluster.members:
            await _call(other, RANGE, key=b"last")  # it has all that the others have
            answer = await _call(other, HASH_KV, revision=revision.header.revision)
            hashes.add(answer.hash)
        assert len(hashes) == 1
