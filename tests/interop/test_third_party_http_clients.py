"""Run third-party HTTP/2 and HTTP/1.1 clients against Kvorum and etcd."""

from __future__ import annotations

import json
import queue
import re
import shutil
import struct
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from harness.grpc_client import (
    DELETE_RANGE,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    PUT,
    RANGE,
    WATCH_PATH,
    GrpcClient,
    RpcResult,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.prerequisites import require_prerequisite
from harness.process_cluster import start_members
from harness.server_binaries import EtcdBinaries, get_etcd_major_minor
from kvorum._wire.pb import etcdserverpb as pb

_GRPC_HEADER_ARGS = ["-H", "content-type: application/grpc", "-H", "te: trailers"]


class ServerPair(NamedTuple):
    """The reference etcd and the server under test."""

    etcd: MemberProcess
    kvorum: MemberProcess
    newer: bool


@pytest.fixture(scope="module")
def servers(module_members: MemberFactory, etcd35: EtcdBinaries, kvorum: Path) -> ServerPair:
    members = [module_members(binary) for binary in (etcd35.etcd, kvorum)]
    start_members(members)
    return ServerPair(
        *members, newer=get_etcd_major_minor(kvorum) > get_etcd_major_minor(etcd35.etcd)
    )


def require_tool(name: str, package: str) -> str:
    path = shutil.which(name)
    require_prerequisite(path is not None, f"{name} is missing (Debian package {package})")
    assert path is not None
    return path


def run_command(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, f"{command}: {result.stderr}"
    return result.stdout


def frame_message(message: Any) -> bytes:
    body = message.SerializeToString()
    return struct.pack(">BI", 0, len(body)) + body


def write_request_file(directory: Path, message: Any) -> str:
    path = directory / "request.bin"
    path.write_bytes(frame_message(message))
    return str(path)


class CurlClient:
    """Send requests to a member with curl."""

    def __init__(self) -> None:
        self.path = require_tool("curl", "curl")

    def get(self, member: MemberProcess, path: str, *options: str) -> tuple[str, str]:
        """Return a (status, body) pair, where the status consists of the HTTP status code and the
        content type."""
        write_out = "%{http_code} %{content_type}"
        url = f"http://{member.endpoint}{path}"
        text = run_command(self.path, "-s", "-w", f"\n{write_out}", *options, url)
        body, _, status = text.rpartition("\n")
        return status, body


@pytest.fixture(scope="module")
def curl() -> CurlClient:
    return CurlClient()


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v3/kv/put", {"key": "Zm9v", "value": "YmFy", "prev_kv": True}),
        ("/v3/kv/range", {"key": "Zm9v"}),
        ("/v3/kv/range", {"key": "AA==", "range_end": "AA==", "limit": "1"}),
        ("/v3/kv/range", {"key": ""}),
        ("/v3/kv/range", {"key": "Zm9v", "revision": 1000000}),
        ("/v3/kv/deleterange", {"key": "Zm9v", "prev_kv": True}),
        ("/v3/kv/txn", {"success": [{"request_range": {"key": "Zm9v"}}]}),
        ("/v3/lease/timetolive", {"ID": "77"}),
    ],
)
def test_curl_uses_the_json_gateway(
    servers: ServerPair, curl: CurlClient, path: str, body: dict[str, Any]
) -> None:
    def send_request(member: MemberProcess) -> tuple[str, Any]:
        status, text = curl.get(member, path, "-d", json.dumps(body))
        response = json.loads(text)
        response.pop("error", None)  # this field duplicates "message" and was removed in etcd 3.6
        for name in ("cluster_id", "member_id", "raft_term"):
            response.get("header", {}).pop(name, None)
        return status, response

    expected, actual = send_request(servers.etcd), send_request(servers.kvorum)
    assert _drop_details(actual) == _drop_details(expected)


def _drop_details(reply: tuple[str, Any]) -> tuple[str, Any]:
    """Remove the empty list of details that newer gateways add to errors."""
    reply[1].pop("details", None)
    return reply


def test_curl_speaks_grpc_with_prior_knowledge(
    servers: ServerPair, curl: CurlClient, tmp_path: Path
) -> None:
    request = write_request_file(tmp_path, pb.RangeRequest(key=b"some key"))
    bad = tmp_path / "bad.bin"
    bad.write_bytes(frame_message(pb.RangeRequest()))
    for name in (request, str(bad)):
        expected, actual = (_fetch_grpc_headers(curl, member, name) for member in servers[:2])
        assert actual == expected


def _fetch_grpc_headers(curl: CurlClient, member: MemberProcess, request: str) -> dict[str, str]:
    """Make a Range call, and return the response headers and trailers that do not vary between
    runs."""
    url = f"http://{member.endpoint}/etcdserverpb.KV/Range"
    text = run_command(
        curl.path,
        "-s",
        "--http2-prior-knowledge",
        *_GRPC_HEADER_ARGS,
        "--data-binary",
        f"@{request}",
        "-o",
        "/dev/null",
        "-D",
        "-",
        url,
    )
    lines = [line.split(":", 1) for line in text.splitlines() if ":" in line]
    headers = {name.strip().lower(): value.strip() for name, value in lines}
    assert text.startswith("HTTP/2 200")
    return {name: headers.get(name, "") for name in ("content-type", "grpc-status", "grpc-message")}


@pytest.mark.parametrize(("clients", "streams"), [(1, 1), (4, 25), (50, 2)])
def test_h2load_requests_are_applied_exactly_once(
    servers: ServerPair, tmp_path: Path, clients: int, streams: int
) -> None:
    """Every request succeeds and increments the key's version once."""
    h2load = require_tool("h2load", "nghttp2-client")
    requests = 200 if clients == 1 else 2000
    key = b"h2load/%d" % clients
    request = write_request_file(tmp_path, pb.PutRequest(key=key, value=b"x" * 256))
    url = f"http://{servers.kvorum.endpoint}/etcdserverpb.KV/Put"
    counts = ["-n", str(requests), "-c", str(clients), "-m", str(streams)]
    text = run_command(h2load, *counts, *_GRPC_HEADER_ARGS, "-d", request, url)
    summary = re.search(r"requests: .*", text)
    assert summary is not None
    assert f"{requests} succeeded, 0 failed, 0 errored, 0 timeout" in summary[0]
    with GrpcClient(servers.kvorum.endpoint) as client:
        assert client.call(RANGE, key=key).kvs[0].version == requests


def test_half_close_ends_keepalive_stream_but_not_watch(servers: ServerPair) -> None:
    """A client half-closes a stream when it has nothing more to send. For example, grpcio does so
    in ``stub.Watch(iter([create]))``."""
    for member in servers[:2]:
        with GrpcClient(member.endpoint) as client:
            received: queue.SimpleQueue[Any] = queue.SimpleQueue()
            watch = client.open_stream(WATCH_PATH).start(received.put, received.put)
            create = pb.WatchCreateRequest(key=b"half closed")
            watch.send(pb.WatchRequest(create_request=create).SerializeToString())
            watch.half_close()
            assert pb.WatchResponse.FromString(received.get(timeout=HANG_SECONDS)).created
            client.call(PUT, key=b"half closed")
            assert len(pb.WatchResponse.FromString(received.get(timeout=HANG_SECONDS)).events) == 1
            watch.close()
            assert received.get(timeout=HANG_SECONDS).code == "CANCELLED"

            renewals = client.open_stream(KEEP_ALIVE_PATH).start(received.put, received.put)
            lease = client.call(LEASE_GRANT, TTL=60).ID
            renewals.send(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
            renewals.half_close()
            assert (
                pb.LeaseKeepAliveResponse.FromString(received.get(timeout=HANG_SECONDS)).TTL == 60
            )
            assert received.get(timeout=HANG_SECONDS) == RpcResult(b"")


def test_make_mirror_copies_into_a_real_etcd(servers: ServerPair, etcd35: EtcdBinaries) -> None:
    with GrpcClient(servers.kvorum.endpoint) as source, GrpcClient(servers.etcd.endpoint) as target:
        source.call(PUT, key=b"mirror/before", value=b"1")
        command = [etcd35.etcdctl, f"--endpoints={servers.kvorum.endpoint}", "make-mirror"]
        mirror = subprocess.Popen(
            [*command, "--prefix=mirror/", servers.etcd.endpoint],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )
        try:
            _wait_for_keys(target, {b"mirror/before"})
            source.call(PUT, key=b"mirror/after", value=b"2")
            _wait_for_keys(target, {b"mirror/before", b"mirror/after"})
            source.call(DELETE_RANGE, key=b"mirror/before")
            _wait_for_keys(target, {b"mirror/after"})
        finally:
            mirror.terminate()
            mirror.communicate(timeout=30)


def _wait_for_keys(client: GrpcClient, keys: set[bytes]) -> None:
    def has_keys() -> bool:
        response = client.call(RANGE, key=b"mirror/", range_end=b"mirror0")
        return {kv.key for kv in response.kvs} == keys

    wait_for(has_keys, f"exactly {keys} in the mirror")


def test_check_perf_results_match_etcd(
    servers: ServerPair, etcd35: EtcdBinaries, pytestconfig: pytest.Config
) -> None:
    """Run etcdctl's small workload against each server for one minute."""
    if not pytestconfig.getoption("long"):
        pytest.skip("takes two minutes; run with --long")
    results = [_run_check_perf(etcd35.etcdctl, member) for member in servers[:2]]
    assert results[1] == results[0]


def _run_check_perf(etcdctl: Path, member: MemberProcess) -> list[str]:
    result = subprocess.run(
        [str(etcdctl), f"--endpoints={member.endpoint}", "check", "perf", "--load=s"],
        capture_output=True,
        text=True,
        timeout=150,
        check=False,
    )
    print(result.stdout.replace("\r", "\n")[-600:])
    return re.findall(r"^(PASS|FAIL)", result.stdout.replace("\r", "\n"), re.MULTILINE)
