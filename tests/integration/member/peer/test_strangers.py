"""What web pages and other strangers get from a peer port without TLS."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest

from kvorum.member.server.repair.serve_db import MAX_RECEIVERS
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import PUT, STATUS, Client
from tests.harness.wait import wait_for

OWN_PATHS = ("database", "records", "rejoin", "checkpoints/1", "last-words", "insight/Members")


@pytest.fixture(scope="module")
def member(module_members: MemberFactory, kvorum: Path) -> Member:
    return module_members(kvorum).start()


def request(member: Member, opened: ExitStack, path: str, **headers: str) -> HTTPResponse:
    """Send a request with the cluster's ID, which anybody can read from ``/members``."""
    with Client(member.endpoint) as client:
        headers.setdefault("X-Etcd-Cluster-ID", f"{client.call(STATUS).header.cluster_id:x}")
    connection = HTTPConnection("127.0.0.1", member.peer_port, timeout=10)
    opened.enter_context(closing(connection)).request("GET", path, headers=headers)
    return opened.enter_context(connection.getresponse())


@pytest.mark.parametrize("path", OWN_PATHS)
def test_kvorums_paths_require_the_members_name_and_cluster(member: Member, path: str) -> None:
    with ExitStack() as opened:
        for host in ("rebound.example:2380", "127.0.0.1.example", "[::1", ""):
            assert request(member, opened, f"/kvorum/{path}", Host=host).status == 421
        assert request(member, opened, f"/kvorum/{path}", **{"X-Etcd-Cluster-ID": ""}).status == 412


@pytest.mark.parametrize("header", ["Origin", "Referer", "Accept-Language"])
def test_browsers_cannot_use_etcds_paths(member: Member, header: str) -> None:
    with ExitStack() as opened:
        for path in ("/members", "/raft", "/raft/stream/message/1"):
            assert request(member, opened, path, **{header: ""}).status == 403
        assert request(member, opened, "/members", Host="other.example").status == 200


@pytest.mark.slow
def test_few_receive_the_database_at_a_time(member: Member) -> None:
    with Client(member.endpoint) as client:
        for number in range(30):  # more than the sockets can buffer
            client.call(PUT, key=b"%d" % number, value=os.urandom(1 << 20))
    with ExitStack() as opened:
        statuses = [request(member, opened, "/kvorum/database").status for _ in range(5)]
        assert statuses == [200] * MAX_RECEIVERS + [503] * (5 - MAX_RECEIVERS)
    with ExitStack() as opened:
        wait_for(lambda: request(member, opened, "/kvorum/database").status == 200, "a free place")
