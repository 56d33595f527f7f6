"""The tests of a program that uses Kvorum on a Mac. test_macos.py runs them."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

import pytest

from kvorum import embed
from kvorum.client import Client
from kvorum.testing import Cluster

ANYWHERE = "http://127.0.0.1:0"


def test_this_is_a_mac() -> None:
    assert sys.platform == "darwin"
    assert not hasattr(os, "pipe2")


def test_the_fixtures_survive_faults(kvorum_cluster: Cluster) -> None:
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


def test_a_forked_child_does_not_keep_an_embedded_members_files_and_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        url = f"http://127.0.0.1:{probe.getsockname()[1]}"
    settings = {"data_dir": tmp_path, "listen_client_urls": url, "listen_peer_urls": ANYWHERE}
    reading, writing = os.pipe()
    with embed.run(**settings), Client(url) as db:
        db.put("a", "1")
        child = os.fork()
        if not child:
            os.close(writing)
            os.read(reading, 1)
            os._exit(0)
    try:
        with embed.run(**settings), Client(url) as db:
            assert db.count(prefix="a") == 1
    finally:
        os.close(writing)
        os.waitpid(child, 0)
