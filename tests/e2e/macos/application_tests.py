"""Tests written from the point of view of an application that uses Kvorum on macOS. They are run by
test_macos.py."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

import pytest

from kvorum import embed
from kvorum.client import Client
from kvorum.testing import Cluster

ANY_PORT_URL = "http://127.0.0.1:0"


def test_platform_is_macos() -> None:
    assert sys.platform == "darwin"
    assert not hasattr(os, "pipe2")


def test_cluster_fixture_survives_faults(kvorum_cluster: Cluster) -> None:
    member = kvorum_cluster.members[0]
    with Client(kvorum_cluster.endpoints) as db:
        db.put("a", "1")
    member.pause()
    member.resume()
    member.isolate()
    member.heal()
    member.kill()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((member.host, member.port), timeout=10)
    member.restart()
    with Client(member.endpoint) as db:
        assert db.count(prefix="a") == 1


def test_forked_child_releases_embedded_member_files_and_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        url = f"http://127.0.0.1:{probe.getsockname()[1]}"
    settings = {"data_dir": tmp_path, "listen_client_urls": url, "listen_peer_urls": ANY_PORT_URL}
    read_fd, write_fd = os.pipe()
    with embed.run(**settings), Client(url) as db:
        db.put("a", "1")
        child = os.fork()
        if not child:
            os.close(write_fd)
            os.read(read_fd, 1)
            os._exit(0)
    try:
        with embed.run(**settings), Client(url) as db:
            assert db.count(prefix="a") == 1
    finally:
        os.close(write_fd)
        os.waitpid(child, 0)
