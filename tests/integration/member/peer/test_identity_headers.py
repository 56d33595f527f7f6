"""Tests for the peer handshake: the headers that identify a member, and the errors for rejected
requests, which must match etcd's."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime
from pathlib import Path
from typing import Any, cast

import pytest

from harness.async_runner import async_test, poll_until, run_async
from kvorum._member.peer.handshake import (
    ClusterLineageID,
    LocalIdentity,
    check_compatibility,
    parse_member_id,
)
from kvorum._member.peer.http_client import HttpClientResponse
from kvorum._member.peer.rafthttp import MAX_REMOTES
from kvorum._member.raft import codec
from kvorum._member.raft.types import Message, MsgType
from kvorum._wire.http2.server import HttpRequest, HttpResponse
from kvorum.version import ETCD_VERSION
from tests.integration.member.peer.fake_servers import run_scripted_server
from tests.integration.member.peer.transport_harness import (
    CLUSTER_ID,
    PeerTransportHarness,
    SenderRemovedError,
    WrongRecipientError,
)

LOCAL_IDENTITY = LocalIdentity(0xA1, CLUSTER_ID, ("http://h:1", "http://h:2"), version="3.7.1")
PEER_HEADERS = {
    "X-Server-From": "b2",
    "X-Server-Version": "3.7.1",
    "X-Min-Cluster-Version": "3.0.0",
    "X-Etcd-Cluster-ID": "c1c1",
}


def lowercase_header_names(headers: dict[str, str]) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items()}


# --- headers


def test_request_headers_identify_member() -> None:
    assert LOCAL_IDENTITY.build_request_headers() == {
        "X-Server-From": "a1",
        "X-Server-Version": "3.7.1",
        "X-Min-Cluster-Version": "3.0.0",
        "X-Etcd-Cluster-ID": "c1c1",
        "X-PeerURLs": "http://h:1,http://h:2",
    }
    assert LOCAL_IDENTITY.build_stream_headers(0xB2)["X-Raft-To"] == "b2"


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({}, None),
        ({"X-Server-Version": "3.7.0-rc.0"}, None),
        ({"X-Server-Version": "3.0.0"}, None),
        ({"X-Server-Version": "4.2.0"}, None),
        ({"X-Min-Cluster-Version": "3.7.9"}, None),
        ({"X-Server-Version": "2.3.8"}, "incompatible version"),
        ({"X-Server-Version": ""}, "incompatible version"),
        ({"X-Server-Version": "junk"}, "incompatible version"),
        ({"X-Min-Cluster-Version": "3.8.0"}, "incompatible version"),
        ({"X-Min-Cluster-Version": "x"}, "incompatible version"),
        ({"X-Min-Cluster-Version": ""}, None),
        ({"X-Etcd-Cluster-ID": "c1c2"}, "cluster ID mismatch"),
        ({"X-Etcd-Cluster-ID": "0c1c1"}, "cluster ID mismatch"),
        ({"X-Etcd-Cluster-ID": "C1C1"}, "cluster ID mismatch"),
        ({"X-Etcd-Cluster-ID": ""}, "cluster ID mismatch"),
        ({"X-Etcd-Cluster-ID": "1", "X-Server-Version": "2.3.0"}, "incompatible version"),
    ],
)
def test_compatibility_check_compares_version_and_cluster_id(
    overrides: dict[str, str], expected: str | None
) -> None:
    rejection = check_compatibility(
        LOCAL_IDENTITY, lowercase_header_names(PEER_HEADERS | overrides)
    )
    assert (rejection and rejection.text) == expected


@pytest.mark.parametrize(
    ("text", "member"),
    [
        ("a1", 0xA1),
        ("A1", 0xA1),
        ("00a1", 0xA1),
        ("ffffffffffffffff", (1 << 64) - 1),
        ("10000000000000000", None),
        ("", None),
        ("0x1", None),
        ("-1", None),
        ("1_0", None),
        ("g", None),
        ("1" * 100, None),
    ],
)
def test_member_id_is_parsed_as_64_bit_hex(text: str, member: int | None) -> None:
    assert parse_member_id(text) == member


# --- request validation on the peer port, in the order the checks run


async def send_request(
    node: PeerTransportHarness,
    method: str,
    path: str,
    headers: dict[str, str] | None = None,
    body: bytes = b"",
) -> HttpResponse:
    header_pairs = [(name.lower(), value) for name, value in (headers or {}).items()]
    request = HttpRequest(method, path, "", header_pairs, body, "1.1", peer="127.0.0.1:5")
    response = node.service.handle(request)
    return response if isinstance(response, HttpResponse) else await cast(Awaitable[Any], response)


def run_with_node(
    directory: Path, scenario: Callable[[PeerTransportHarness], Coroutine[Any, Any, None]]
) -> None:
    async def run_and_close() -> None:
        node = PeerTransportHarness(0xA1, directory)
        node.transport.add_peer(0xB2, ["http://127.0.0.1:1"])
        await scenario(node)
        await node.close()

    run_async(run_and_close())


STREAM_PATH = "/raft/stream/message/b2"
ENCODED_HEARTBEAT = codec.encode_message(Message(MsgType.HEARTBEAT, 0xA1, 0xB2, 1))
RECIPIENT_HEADER = {"X-Raft-To": "a1"}
OLD_VERSION_HEADER = {"X-Server-Version": "2.3.0"}
OTHER_CLUSTER_HEADER = {"X-Etcd-Cluster-ID": "9"}


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("method", "path", "headers", "body", "status", "text"),
    [
        ("GET", "/raft", PEER_HEADERS, b"", 405, "Method Not Allowed"),
        ("POST", "/raft", {}, ENCODED_HEARTBEAT, 412, "incompatible version"),
        (
            "POST",
            "/raft",
            PEER_HEADERS | OLD_VERSION_HEADER,
            ENCODED_HEARTBEAT,
            412,
            "incompatible version",
        ),
        (
            "POST",
            "/raft",
            PEER_HEADERS | OTHER_CLUSTER_HEADER,
            ENCODED_HEARTBEAT,
            412,
            "cluster ID mismatch",
        ),
        ("POST", "/raft", PEER_HEADERS, b"\xff", 400, "error unmarshalling raft message"),
        ("POST", "/raft", PEER_HEADERS, b"\x08\x07", 400, "wrong raft message type"),
        ("POST", "/raft", PEER_HEADERS, ENCODED_HEARTBEAT, 204, None),
        ("POST", STREAM_PATH, PEER_HEADERS | RECIPIENT_HEADER, b"", 405, "Method Not Allowed"),
        (
            "GET",
            STREAM_PATH,
            PEER_HEADERS | RECIPIENT_HEADER | OLD_VERSION_HEADER,
            b"",
            412,
            "incompatible version",
        ),
        (
            "GET",
            STREAM_PATH,
            PEER_HEADERS | RECIPIENT_HEADER | OTHER_CLUSTER_HEADER,
            b"",
            412,
            "cluster ID mismatch",
        ),
        ("GET", "/raft/stream/b2", PEER_HEADERS | RECIPIENT_HEADER, b"", 404, "invalid path"),
        (
            "GET",
            "/raft/stream/msgappv2/b2",
            PEER_HEADERS | RECIPIENT_HEADER,
            b"",
            404,
            "invalid path",
        ),
        (
            "GET",
            "/raft/stream/message/b2/",
            PEER_HEADERS | RECIPIENT_HEADER,
            b"",
            404,
            "invalid path",
        ),
        (
            "GET",
            "/raft/stream/message/xyz",
            PEER_HEADERS | RECIPIENT_HEADER,
            b"",
            404,
            "invalid from",
        ),
        ("GET", "/raft/stream/message/", PEER_HEADERS | RECIPIENT_HEADER, b"", 404, "invalid from"),
        (
            "GET",
            "/raft/stream/message/dead",
            PEER_HEADERS | RECIPIENT_HEADER,
            b"",
            410,
            "removed member",
        ),
        ("GET", "/raft/stream/msgapp/dead", PEER_HEADERS, b"", 410, "removed member"),
        (
            "GET",
            "/raft/stream/message/c3",
            PEER_HEADERS | RECIPIENT_HEADER,
            b"",
            404,
            "error sender not found",
        ),
        ("GET", STREAM_PATH, PEER_HEADERS, b"", 412, "to field mismatch"),
        ("GET", STREAM_PATH, PEER_HEADERS | {"X-Raft-To": "0a1"}, b"", 412, "to field mismatch"),
        ("GET", STREAM_PATH, PEER_HEADERS | RECIPIENT_HEADER, b"", 200, None),
        ("GET", "/raft/stream/msgapp/b2", PEER_HEADERS | RECIPIENT_HEADER, b"", 200, None),
        ("PUT", "/raft/snapshot", PEER_HEADERS, b"", 405, "Method Not Allowed"),
        (
            "POST",
            "/raft/snapshot",
            PEER_HEADERS | OLD_VERSION_HEADER,
            b"",
            412,
            "incompatible version",
        ),
        (
            "POST",
            "/raft/snapshot",
            PEER_HEADERS | OTHER_CLUSTER_HEADER,
            b"",
            412,
            "cluster ID mismatch",
        ),
        (
            "POST",
            "/raft/snapshot",
            PEER_HEADERS,
            b"\0\0",
            400,
            "failed to decode raft message (unexpected EOF)",
        ),
        (
            "POST",
            "/raft/snapshot",
            PEER_HEADERS,
            bytes(7) + b"\2\x08\x08",
            400,
            "wrong raft message type",
        ),
        ("GET", "/raft/", {}, b"", 404, "404 page not found"),
        ("GET", "/", {}, b"", 404, "404 page not found"),
    ],
)
def test_peer_port_responses_match_etcd(
    tmp_path: Path,
    method: str,
    path: str,
    headers: dict[str, str],
    body: bytes,
    status: int,
    text: str | None,
) -> None:
    async def run_scenario(node: PeerTransportHarness) -> None:
        node.host.removed = {0xDEAD}
        response = await send_request(node, method, path, headers, body)
        assert response.status == status
        if text is not None:
            assert response.body == text.encode() + b"\n"
        response_headers = dict(response.headers)
        if status == 405:
            allowed = "GET" if "stream" in path else "POST"
            assert response_headers["Allow"] == allowed
        elif path.startswith("/raft/stream/"):
            assert response_headers["X-Server-Version"] == ETCD_VERSION
        if status != 405 and text != "404 page not found":
            assert response_headers["X-Etcd-Cluster-ID"] == "c1c1"
        assert len(node.host.received) == (status == 204)

    run_with_node(tmp_path, run_scenario)


@pytest.mark.realtime
@pytest.mark.parametrize("error", [SenderRemovedError("gone"), WrongRecipientError()])
def test_message_rejected_by_host_returns_500_instead_of_403(
    tmp_path: Path, error: Exception
) -> None:
    """The status must not be 403, because an etcd member that receives a 403 shuts down
    permanently."""

    async def run_scenario(node: PeerTransportHarness) -> None:
        node.host.receive_error = type(error)
        response = await send_request(node, "POST", "/raft", PEER_HEADERS, ENCODED_HEARTBEAT)
        assert (response.status, response.body) == (500, b"error processing raft message\n")
        assert ("connection", "close") in response.headers

    run_with_node(tmp_path, run_scenario)


@pytest.mark.realtime
def test_local_message_types_from_peers_are_ignored(tmp_path: Path) -> None:
    async def run_scenario(node: PeerTransportHarness) -> None:
        for kind in (0, 1, 10, 11, 12, 19, 20, 21, 22):
            response = await send_request(
                node, "POST", "/raft", PEER_HEADERS, b"\x08%c\x10\x01" % kind
            )
            assert response.status == 204
        assert node.host.received == []

    run_with_node(tmp_path, run_scenario)


@pytest.mark.realtime
def test_probing_endpoint_returns_current_time(tmp_path: Path) -> None:
    async def run_scenario(node: PeerTransportHarness) -> None:
        node.transport.ctx.time_ns = lambda: 1_700_000_000_000_000_042
        response = await send_request(node, "GET", "/raft/probing")
        assert response.body == b'{"OK":true,"Now":"2023-11-14T22:13:20.000000042Z"}\n'
        clock = datetime.fromisoformat(json.loads(cast(bytes, response.body))["Now"])
        assert int(clock.timestamp()) == 1_700_000_000

    run_with_node(tmp_path, run_scenario)


# --- remotes


@pytest.mark.realtime
def test_unknown_sender_with_peer_urls_is_added_as_remote(tmp_path: Path) -> None:
    async def run_scenario(node: PeerTransportHarness) -> None:
        urls = {"X-PeerURLs": "http://127.0.0.1:5,http://127.0.0.1:6"}
        unknown_sender = PEER_HEADERS | RECIPIENT_HEADER | urls | {"X-Server-From": "c3"}
        await send_request(node, "GET", "/raft/stream/message/c3", unknown_sender)
        assert [str(url) for url in node.transport.remotes[0xC3].state.picker.urls] == [
            "http://127.0.0.1:5",
            "http://127.0.0.1:6",
        ]
        # This sender is already a peer, so it is not added as a remote.
        await send_request(node, "POST", "/raft", PEER_HEADERS | urls, ENCODED_HEARTBEAT)
        own_id = {"X-Server-From": "a1"}
        await send_request(node, "POST", "/raft", PEER_HEADERS | urls | own_id, ENCODED_HEARTBEAT)
        await send_request(
            node, "POST", "/raft", PEER_HEADERS | urls | {"X-Server-From": "0"}, ENCODED_HEARTBEAT
        )
        await send_request(
            node, "POST", "/raft", PEER_HEADERS | {"X-Server-From": "c4"}, ENCODED_HEARTBEAT
        )
        malformed = {"X-Server-From": "c5", "X-PeerURLs": "nonsense"}
        await send_request(node, "POST", "/raft", PEER_HEADERS | malformed, ENCODED_HEARTBEAT)
        node.host.removed = {0xC6}
        await send_request(
            node, "POST", "/raft", PEER_HEADERS | urls | {"X-Server-From": "c6"}, ENCODED_HEARTBEAT
        )
        assert list(node.transport.remotes) == [0xC3]
        assert "ignored malformed peer URLs" in node.log.get_messages()
        node.transport.add_peer(0xC3, ["http://127.0.0.1:5"])
        assert not node.transport.remotes

    run_with_node(tmp_path, run_scenario)


@pytest.mark.realtime
def test_number_of_remotes_is_limited(tmp_path: Path) -> None:
    async def run_scenario(node: PeerTransportHarness) -> None:
        for member in range(0x1000, 0x1000 + 3 * MAX_REMOTES):
            unknown_sender = {"X-Server-From": f"{member:x}", "X-PeerURLs": "http://127.0.0.1:5"}
            await send_request(
                node, "POST", "/raft", PEER_HEADERS | unknown_sender, ENCODED_HEARTBEAT
            )
        assert len(node.transport.remotes) == MAX_REMOTES

    run_with_node(tmp_path, run_scenario)


# --- how the dialing side handles responses


def make_error_response(status: str, text: str = "", version: str = "3.7.1") -> bytes:
    body = text.encode() + b"\n"
    headers = f"HTTP/1.1 {status}\r\nX-Server-Version: {version}\r\nX-Etcd-Cluster-Id: 9\r\n"
    return headers.encode() + b"Content-Length: %d\r\n\r\n" % len(body) + body


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("response", "error"),
    [
        (make_error_response("404 Not Found"), "peer b2 failed to find local node a1"),
        (
            make_error_response("412 Precondition Failed", "incompatible version"),
            "incompatible version",
        ),
        (
            make_error_response("412 Precondition Failed", "cluster ID mismatch"),
            "cluster ID mismatch",
        ),
        (make_error_response("412 Precondition Failed", "to field mismatch"), "unhandled error"),
        (make_error_response("503 Service Unavailable"), "unhandled http status 503"),
        (b"nonsense\r\n\r\n", "malformed HTTP response"),
        (None, "connection closed by the other side"),
    ],
)
@async_test
async def test_dialer_logs_error_and_retries(tmp_path: Path, response: Any, error: str) -> None:
    async with run_scripted_server(*[response] * 100) as server:
        node = PeerTransportHarness(0xA1, tmp_path)
        node.transport.add_peer(0xB2, [server.url])
        await poll_until(lambda: len(server.request_headers) >= 6)
        logged_errors = [str(f.get("error")) for text, f in node.log.lines if "deactivated" in text]
        assert any(error in logged for logged in logged_errors), logged_errors
        assert node.host.removal_notices == 0
        assert node.transport.active_since(0xB2) is None
        await node.close()


@pytest.mark.realtime
@async_test
async def test_410_notifies_host_of_removal_once(tmp_path: Path) -> None:
    async with run_scripted_server(
        *[make_error_response("410 Gone", "removed member")] * 100
    ) as server:
        node = PeerTransportHarness(0xA1, tmp_path)
        node.transport.add_peer(0xB2, [server.url])
        await poll_until(lambda: len(server.request_headers) >= 6)
        assert node.host.removal_notices == 1
        await node.close()


@pytest.mark.realtime
@async_test
async def test_members_of_different_clusters_reject_each_other(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    async with (
        PeerTransportHarness(1, tmp_path / "a") as node1,
        PeerTransportHarness(2, tmp_path / "b", cluster=CLUSTER_ID + 1) as node2,
    ):
        node1.add_peers(node2)
        node2.add_peers(node1)
        node1.transport.send([node1.make_message(node2)])
        await poll_until(lambda: node1.host.unreachable)
        text = "request sent was ignored by remote peer due to cluster ID mismatch"
        await poll_until(
            lambda: text in node1.log.get_messages() and text in node2.log.get_messages()
        )
        assert "request cluster ID mismatch" in node2.log.get_messages()
        assert "request sent was ignored due to cluster ID mismatch" in node1.log.get_messages()
        assert node2.host.received == []


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("status", "text", "removal_notices"),
    [
        (403, '{"message":"cannot process message from removed member"}', 1),
        (403, '{"message":"cannot process message to mismatch member"}', 0),
        (500, "error processing raft message", 0),
    ],
)
@async_test
async def test_failed_post_reports_unreachable_peer_and_detects_removal(
    tmp_path: Path, status: int, text: str, removal_notices: int
) -> None:
    node = PeerTransportHarness(1, tmp_path)
    other = PeerTransportHarness(2, tmp_path)
    requests: list[tuple[str, str]] = []

    async def fake_request(method: str, url: str, path: str, **_: Any) -> HttpClientResponse:
        requests.append((method, path))
        return HttpClientResponse(status, {}, text.encode() + b"\n")

    node.http.request = fake_request
    node.transport.add_remote(other.id, [other.url])
    node.transport.send([node.make_message(other)])
    await poll_until(lambda: node.host.unreachable == [2])
    assert requests == [("POST", "/raft")]
    assert node.host.removal_notices == removal_notices
    failures = node.telemetry.peer.sent_failures.with_labels("2")
    assert failures.value == 1
    await other.close()
    await node.close()


@pytest.mark.parametrize(
    ("first", "second", "is_accepted"),
    [
        pytest.param(ClusterLineageID(7, 1), ClusterLineageID(), True, id="etcd, or joining"),
        pytest.param(
            ClusterLineageID(7, 50), ClusterLineageID(0, 50), True, id="restored, and late"
        ),
        pytest.param(ClusterLineageID(7, 50), ClusterLineageID(8, 50), False, id="restored twice"),
        pytest.param(
            ClusterLineageID(7, 1), ClusterLineageID(0, 50), False, id="before the first election"
        ),
        pytest.param(ClusterLineageID(7, 50), ClusterLineageID(0, 1), False, id="started empty"),
    ],
)
def test_peer_with_conflicting_history_id_is_rejected(
    first: ClusterLineageID, second: ClusterLineageID, is_accepted: bool
) -> None:
    pair = (
        LOCAL_IDENTITY._replace(history=lambda: first),
        LOCAL_IDENTITY._replace(history=lambda: second),
    )
    for receiver, sender in (pair, pair[::-1]):
        rejection = check_compatibility(
            receiver, lowercase_header_names(sender.build_request_headers())
        )
        assert (rejection is None) is is_accepted
