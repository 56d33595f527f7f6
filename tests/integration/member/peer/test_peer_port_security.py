"""Tests for what browsers and other untrusted clients can access on a peer port without TLS."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest

from harness.grpc_client import PUT, STATUS, GrpcClient
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum._member.server.repair.serve_db import MAX_RECEIVERS

pytestmark = pytest.mark.realtime

KVORUM_PATHS = ("database", "records", "checkpoints/1", "last-words", "insight/Members")


@pytest.fixture(scope="module")
def member(module_members: MemberFactory, kvorum: Path) -> MemberProcess:
    return module_members(kvorum).start()


def send_get(member: MemberProcess, stack: ExitStack, path: str, **headers: str) -> HTTPResponse:
    """Send a request with the cluster's ID, which anybody can read from ``/members``."""
    with GrpcClient(member.endpoint) as client:
        headers.setdefault("X-Etcd-Cluster-ID", f"{client.call(STATUS).header.cluster_id:x}")
    connection = HTTPConnection("127.0.0.1", member.peer_port, timeout=HANG_SECONDS)
    stack.enter_context(closing(connection)).request("GET", path, headers=headers)
    return stack.enter_context(connection.getresponse())


@pytest.mark.parametrize("path", KVORUM_PATHS)
def test_kvorum_paths_require_valid_host_and_cluster_id(member: MemberProcess, path: str) -> None:
    with ExitStack() as stack:
        for host in ("rebound.example:2380", "127.0.0.1.example", "[::1", ""):
            assert send_get(member, stack, f"/kvorum/{path}", Host=host).status == 421
        assert send_get(member, stack, f"/kvorum/{path}", **{"X-Etcd-Cluster-ID": ""}).status == 412


@pytest.mark.parametrize("header", ["Origin", "Referer", "Accept-Language"])
def test_browsers_cannot_access_etcd_peer_paths(member: MemberProcess, header: str) -> None:
    with ExitStack() as stack:
        for path in ("/members", "/raft", "/raft/stream/message/1"):
            assert send_get(member, stack, path, **{header: ""}).status == 403
        assert send_get(member, stack, "/members", Host="other.example").status == 200


@pytest.mark.slow
def test_concurrent_database_downloads_are_limited(member: MemberProcess) -> None:
    with GrpcClient(member.endpoint) as client:
        for number in range(30):  # write more data than fits in the socket buffers
            client.call(PUT, key=b"%d" % number, value=os.urandom(1 << 20))
    with ExitStack() as stack:
        statuses = [send_get(member, stack, "/kvorum/database").status for _ in range(5)]
        assert statuses == [200] * MAX_RECEIVERS + [503] * (5 - MAX_RECEIVERS)
    with ExitStack() as stack:
        wait_for(
            lambda: send_get(member, stack, "/kvorum/database").status == 200, "free download slot"
        )
