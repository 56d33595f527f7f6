"""Tests that members exchange hashes using the same requests, responses and errors as etcd."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import pytest

from harness.async_runner import async_test
from harness.fake_backend import InMemoryBackend
from kvorum._common import errors
from kvorum._common.types import MemberID, Revision
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.server.cluster import peer_hashes
from kvorum._member.server.cluster.peer_hashes import (
    ClusterIDMismatchError,
    HashKVHandler,
    PeerHashClient,
    PeerHashResult,
)
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse
from tests.unit.member.server.log_capture import read_log_messages

LOCAL_ID, PEER_B, PEER_C = MemberID(0xA), MemberID(0xB), MemberID(0xC)


def make_cluster(*members: ClusterMember) -> RaftCluster:
    cluster = RaftCluster(0x77, LOCAL_ID, InMemoryBackend())
    for member in (ClusterMember(LOCAL_ID, ("http://me",)), *members):
        cluster.add(member)
    return cluster


class FakeHashKVStore:
    def __init__(self, result: KeyValueHash | Exception) -> None:
        self.requested_revisions: list[int] = []
        self.result = result
        self.gate: asyncio.Event | None = None

    async def hash_kv(self, rev: int = 0, *, background: bool) -> tuple[KeyValueHash, Revision]:
        self.requested_revisions.append(rev)
        if self.gate is not None:
            await self.gate.wait()
        if isinstance(self.result, Exception):
            raise self.result
        return self.result, Revision(9006)


SAMPLE_HASH = KeyValueHash(2757795615, -1, 9000)


def make_request(body: bytes, *, method: str = "GET", **headers: str) -> HttpRequest:
    header_list = [(name.replace("_", "-"), value) for name, value in headers.items()]
    return HttpRequest(method, "/members/hashkv", "", header_list, body, "1.1")


def call_handler(handler: HashKVHandler, request: HttpRequest) -> tuple[int, Any]:
    response = asyncio.run(handler.handle(request))
    return response.status, response.body


# Handler


def test_response_matches_etcd_byte_for_byte() -> None:
    store = FakeHashKVStore(SAMPLE_HASH)
    response = asyncio.run(
        HashKVHandler(make_cluster(), store).handle(make_request(b'{"revision":9000}'))
    )
    assert (response.status, response.body) == (
        200,
        b'{"header":{"revision":9006},"hash":2757795615,"compact_revision":-1,'
        b'"hash_revision":9000}',
    )
    assert dict(response.headers) == {
        "Content-Type": "application/json",
        "X-Etcd-Cluster-ID": "77",
    }
    assert store.requested_revisions == [9000]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b'{"revision":"9"}',
        b'{"revision":1.5}',
        b'{"revision":true}',
        b'{"revision":9223372036854775808}',
        b"\xff",
        b"[" * 100_000,
    ],
)
def test_malformed_request_is_rejected(body: bytes) -> None:
    store = FakeHashKVStore(SAMPLE_HASH)
    handler = HashKVHandler(make_cluster(), store)
    assert call_handler(handler, make_request(body)) == (400, b"error unmarshalling request\n")
    assert store.requested_revisions == []


@async_test
async def test_concurrent_hash_requests_are_limited() -> None:
    store = FakeHashKVStore(SAMPLE_HASH)
    store.gate = asyncio.Event()
    handler = HashKVHandler(make_cluster(), store)
    waiting = [
        asyncio.create_task(handler.handle(make_request(b"{}")))
        for _ in range(peer_hashes.MAX_CONCURRENT_HASHES)
    ]
    await asyncio.sleep(0)
    assert (await handler.handle(make_request(b"{}"))).status == 503
    store.gate.set()
    assert {(await task).status for task in waiting} == {200}
    assert (await handler.handle(make_request(b"{}"))).status == 200


# Client


class FakeHttpResponse(NamedTuple):
    status: int
    body: bytes


ResponsesByUrl = dict[str, "FakeHttpResponse | Exception"]


class FakeHttpClient:
    def __init__(self, responses: ResponsesByUrl) -> None:
        self.requests: list[tuple[str, str, str, bytes, dict[str, str], float]] = []
        self._responses = responses

    async def request(
        self,
        method: str,
        url: str,
        path: str,
        *,
        headers: Any = None,
        body: bytes = b"",
        timeout: float,  # noqa: ASYNC109
        max_body: int = 1 << 20,
    ) -> FakeHttpResponse:
        assert max_body >= 1000
        self.requests.append((method, url, path, body, dict(headers), timeout))
        response = self._responses[url]
        if isinstance(response, Exception):
            raise response
        return response


def fetch_peer_hashes(
    responses: ResponsesByUrl, *members: ClusterMember, revision: int = 0
) -> tuple[list[PeerHashResult], FakeHttpClient]:
    http = FakeHttpClient(responses)
    peers = PeerHashClient(make_cluster(*members), http, 7.0)
    return asyncio.run(peers.fetch_all(revision)), http


def make_hash_response(**fields: int) -> FakeHttpResponse:
    return FakeHttpResponse(200, json.dumps({"header": {"revision": 9006}, **fields}).encode())


@pytest.mark.parametrize(("revision", "body"), [(0, b"{}"), (123, b'{"revision":123}')])
def test_request_matches_etcd(revision: int, body: bytes) -> None:
    (peer_hash,), http = fetch_peer_hashes(
        {"http://b": make_hash_response(hash=1)},
        ClusterMember(PEER_B, ("http://b",)),
        revision=revision,
    )
    headers = {"Content-Type": "application/json", "X-Etcd-Cluster-ID": "77"}
    assert http.requests == [("GET", "http://b", "/members/hashkv", body, headers, 7.0)]
    assert peer_hash == PeerHashResult(PEER_B, ("http://b",), KeyValueHash(1, 0, 0), 9006)


def test_all_peers_are_queried() -> None:
    """Each peer's URLs are tried in order until one responds. Peers without URLs are skipped."""
    members = (
        ClusterMember(PEER_C, ("http://c1", "http://c2", "http://c3")),
        ClusterMember(PEER_B, ("http://b",)),
        ClusterMember(MemberID(0xD), ()),
    )
    responses: ResponsesByUrl = {
        "http://b": make_hash_response(hash=1, compact_revision=-1, hash_revision=9000),
        "http://c1": OSError("refused"),
        "http://c2": make_hash_response(hash=2, compact_revision=5),
    }
    results, http = fetch_peer_hashes(responses, *members)
    assert [(peer.member, peer.hash, peer.revision) for peer in results] == [
        (PEER_B, KeyValueHash(1, -1, 9000), 9006),
        (PEER_C, KeyValueHash(2, 5, 0), 9006),
    ]
    assert sorted(entry[1] for entry in http.requests) == ["http://b", "http://c1", "http://c2"]


@pytest.mark.parametrize(
    ("response", "error_type"),
    [
        (FakeHttpResponse(400, b"mvcc: required revision has been compacted\n"), errors.Compacted),
        (
            FakeHttpResponse(400, b"mvcc: required revision is a future revision\n"),
            errors.FutureRev,
        ),
        (FakeHttpResponse(412, b"cluster ID mismatch\n"), ClusterIDMismatchError),
        (FakeHttpResponse(412, b"something else\n"), ValueError),
        (FakeHttpResponse(500, b"mvcc: required revision has been compacted\n"), ValueError),
        (FakeHttpResponse(404, b"404 page not found\n"), ValueError),
        (FakeHttpResponse(200, b"no json"), ValueError),
        (FakeHttpResponse(200, b"[]"), ValueError),
        (FakeHttpResponse(200, b"{}"), ValueError),
        (FakeHttpResponse(200, b"[" * 60_000), ValueError),
        (FakeHttpResponse(200, b'{"header":{},"hash":"1"}'), ValueError),
        (FakeHttpResponse(200, b'{"header":{"revision":1.5}}'), ValueError),
        (OSError("refused"), OSError),
        (TimeoutError(), TimeoutError),
    ],
)
def test_failed_or_malformed_response_is_reported_as_error(
    response: FakeHttpResponse | Exception,
    error_type: type[Exception],
    capfd: pytest.CaptureFixture[str],
) -> None:
    (peer_hash,), _ = fetch_peer_hashes(
        {"http://b": response}, ClusterMember(PEER_B, ("http://b",))
    )
    assert (peer_hash.hash, peer_hash.urls) == (None, ("http://b",))
    assert isinstance(peer_hash.error, error_type)
    assert read_log_messages(capfd) == ["failed hash kv request"]


def test_client_and_handler_are_compatible() -> None:
    """The client decodes the hashes and errors that the handler returns."""

    class LoopbackHttpClient(FakeHttpClient):
        def __init__(self, handler: HashKVHandler) -> None:
            super().__init__({})
            self._handler = handler

        async def request(
            self, method: str, url: str, path: str, **kwargs: Any
        ) -> FakeHttpResponse:
            headers = {name.lower(): value for name, value in kwargs["headers"].items()}
            request = HttpRequest(method, path, "", list(headers.items()), kwargs["body"], "1.1")
            response: HttpResponse = await self._handler.handle(request)
            assert isinstance(response.body, bytes)
            return FakeHttpResponse(response.status, response.body)

    async def round_trip_hash(result: KeyValueHash | Exception) -> PeerHashResult:
        cluster = make_cluster(ClusterMember(PEER_B, ("http://b",)))
        http = LoopbackHttpClient(HashKVHandler(cluster, FakeHashKVStore(result)))
        (peer_hash,) = await PeerHashClient(cluster, http, 7.0).fetch_all(9000)
        return peer_hash

    run: Callable[[Awaitable[PeerHashResult]], PeerHashResult] = asyncio.run
    assert run(round_trip_hash(SAMPLE_HASH)).hash == SAMPLE_HASH
    for error in (errors.Compacted, errors.FutureRev):
        assert isinstance(run(round_trip_hash(error())).error, error)
