"""Tests for `Cluster`, for using `embed.run` in a synchronous script, and for forwarding a
member's log to Python's logging module."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.embedded_cluster import Cluster
from harness.embedded_member import MemberClient, async_test
from harness.free_ports import free_port
from harness.grpc_client import MEMBER_LIST, RANGE
from harness.polling import HANG_SECONDS
from kvorum import embed
from kvorum._common import log
from kvorum._member.server.errors import StartError

pytestmark = pytest.mark.realtime

ANY_PORT_URL = "http://127.0.0.1:0"
FAST_RAFT_SETTINGS = {"heartbeat_interval": 20, "election_timeout": 200}


def is_healthy(url: str) -> bool:
    with urllib.request.urlopen(f"{url}/health", timeout=HANG_SECONDS) as response:
        return b'"true"' in response.read()


def test_run_serves_and_then_releases_port_and_threads(tmp_path: Path) -> None:
    threads = set(threading.enumerate())
    for _ in range(2):
        with embed.run(data_dir=tmp_path, listen_client_urls=ANY_PORT_URL) as member:
            assert is_healthy(member.client_url)
            assert [str(url) for url in member.config.advertise_client_urls] == [member.client_url]
        with pytest.raises(OSError, match="refused"):
            is_healthy(member.client_url)
    assert set(threading.enumerate()) <= threads


def test_run_raises_if_member_cannot_start(tmp_path: Path) -> None:
    with (
        embed.run(data_dir=tmp_path / "a", listen_client_urls=ANY_PORT_URL) as first,
        pytest.raises(StartError, match="Address already in use"),
        embed.run(data_dir=tmp_path / "b", listen_client_urls=first.client_url),
    ):
        raise AssertionError("the second member should not have started")


def test_run_can_be_interrupted_while_waiting_for_quorum(tmp_path: Path) -> None:
    """Only one of the two members exists, so startup would wait forever."""
    peer_url = f"http://127.0.0.1:{free_port()}"
    script = f"""
import os, signal, socket, threading
from kvorum import embed
signal.signal(signal.SIGINT, signal.default_int_handler)
other = socket.create_server(("127.0.0.1", 0))
cluster = "a={peer_url},b=http://127.0.0.1:%d" % other.getsockname()[1]

def interrupt():
    # Wait for the imports: a signal during them may be lost, or crash protobuf's C module.
    other.accept()[0].close()
    other.close()
    os.kill(os.getpid(), signal.SIGINT)

threading.Thread(target=interrupt).start()
try:
    with embed.run(name="a", data_dir={str(tmp_path)!r}, listen_client_urls="{ANY_PORT_URL}",
                   listen_peer_urls="{peer_url}", initial_cluster=cluster):
        print("started")
except KeyboardInterrupt:
    print("interrupted")
"""
    result = subprocess.run(
        [sys.executable, "-c", script],
        stdout=subprocess.PIPE,
        text=True,
        timeout=HANG_SECONDS,
        check=True,
    )
    assert result.stdout == "interrupted\n"


@async_test
async def test_cluster_survives_member_restart_and_cleans_up(tmp_path: Path) -> None:
    async with Cluster(3, **FAST_RAFT_SETTINGS) as cluster:
        assert len(set(cluster.client_urls)) == 3
        first, *others = cluster.members
        client = MemberClient(others[0].config)
        assert len((await client.call(MEMBER_LIST)).members) == 3
        await first.stop()
        await client.put(b"k", b"v")
        await first.start()
        restarted_client = MemberClient(first.config)
        assert (await restarted_client.call(RANGE, key=b"k")).kvs[0].value == b"v"
        await client.close()
        await restarted_client.close()
        directory = Path(first.config.data_dir).parent
        assert directory.exists()
    assert not directory.exists()


@async_test
async def test_cluster_closes_all_sockets_if_one_member_fails_to_start() -> None:
    cluster = Cluster(3, **FAST_RAFT_SETTINGS)
    cluster.members[1].config = embed.config(
        listen_client_urls=ANY_PORT_URL, listen_peer_urls="unix:///"
    )
    with pytest.raises(StartError, match="listen unix:///"):
        await cluster.start()
    cluster = Cluster(2, **FAST_RAFT_SETTINGS, listen_client_urls=ANY_PORT_URL)
    cluster.members[1].start = failing_start
    with pytest.raises(StartError, match="broken"):
        await cluster.start()
    assert [
        listeners._sockets
        for m in cluster.members
        for listeners in (m._client_listeners, m._peer_listeners)
    ] == [[]] * 4


async def failing_start() -> None:
    await asyncio.sleep(0)
    raise StartError("broken")


@pytest.fixture
def app_logger() -> Iterator[logging.Logger]:
    logger = logging.getLogger("test.kvorum")
    logger.setLevel(logging.DEBUG)
    embed.log_to(logger)
    yield logger
    embed.log_to(None)
    log.configure_logging()


def test_log_to_forwards_records_to_application_logger(
    tmp_path: Path, app_logger: logging.Logger, caplog: pytest.LogCaptureFixture
) -> None:
    with embed.run(data_dir=tmp_path, listen_client_urls=ANY_PORT_URL):
        pass
    (record,) = (r for r in caplog.records if r.message.startswith("serving client traffic"))
    assert (record.name, record.levelname, record.filename) == (
        "test.kvorum",
        "INFO",
        "member.py",
    )
    assert record.fields["traffic"] == "grpc+http"
    assert '"traffic": "grpc+http"' in record.message
