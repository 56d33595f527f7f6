"""Members in programs: in a script without a loop, three at once, with a program's own logging."""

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

from kvorum import embed
from kvorum.common import log
from kvorum.member.server.errors import StartError
from tests.harness.embedded import Client, story
from tests.harness.ports import free_port
from tests.harness.rpc import MEMBER_LIST, RANGE

ANY = "http://127.0.0.1:0"
QUICK = {"heartbeat_interval": 20, "election_timeout": 200}


def healthy(url: str) -> bool:
    with urllib.request.urlopen(f"{url}/health", timeout=10) as answer:
        return b'"true"' in answer.read()


def test_a_script(tmp_path: Path) -> None:
    threads = set(threading.enumerate())
    for _ in range(2):
        with embed.run(data_dir=tmp_path, listen_client_urls=ANY) as member:
            assert healthy(member.client_url)
            assert [str(url) for url in member.config.advertise_client_urls] == [member.client_url]
        with pytest.raises(OSError, match="refused"):
            healthy(member.client_url)
    assert set(threading.enumerate()) <= threads


def test_a_script_whose_member_cannot_start(tmp_path: Path) -> None:
    with (
        embed.run(data_dir=tmp_path / "a", listen_client_urls=ANY) as first,
        pytest.raises(StartError, match="Address already in use"),
        embed.run(data_dir=tmp_path / "b", listen_client_urls=first.client_url),
    ):
        raise AssertionError("it has started")


def test_a_script_that_is_interrupted_while_it_waits(tmp_path: Path) -> None:
    """With two members wanted and one there, the start would take for ever."""
    own = f"http://127.0.0.1:{free_port()}"
    script = f"""
import os, signal, socket, threading
from kvorum import embed
signal.signal(signal.SIGINT, signal.default_int_handler)
other = socket.create_server(("127.0.0.1", 0))
cluster = "a={own},b=http://127.0.0.1:%d" % other.getsockname()[1]

def interrupt():
    # Not during the imports: Python may lose the signal there, and protobuf's C module may crash.
    other.accept()[0].close()
    other.close()
    os.kill(os.getpid(), signal.SIGINT)

threading.Thread(target=interrupt).start()
try:
    with embed.run(name="a", data_dir={str(tmp_path)!r}, listen_client_urls="{ANY}",
                   listen_peer_urls="{own}", initial_cluster=cluster):
        print("started")
except KeyboardInterrupt:
    print("interrupted")
"""
    done = subprocess.run(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, text=True, timeout=20, check=True
    )
    assert done.stdout == "interrupted\n"


@story
async def test_three_members(tmp_path: Path) -> None:
    async with embed.Cluster(3, **QUICK) as cluster:
        assert len(set(cluster.client_urls)) == 3
        first, *others = cluster.members
        client = Client(others[0].config)
        assert len((await client.call(MEMBER_LIST)).members) == 3
        await first.stop()
        await client.put(b"k", b"v")
        await first.start()
        again = Client(first.config)
        assert (await again.call(RANGE, key=b"k")).kvs[0].value == b"v"
        await client.close()
        await again.close()
        folder = Path(first.config.data_dir).parent
        assert folder.exists()
    assert not folder.exists()


@story
async def test_three_members_of_which_one_cannot_start() -> None:
    cluster = embed.Cluster(3, **QUICK)
    cluster.members[1].config = embed.config(listen_client_urls=ANY, listen_peer_urls="unix:///")
    with pytest.raises(StartError, match="listen unix:///"):
        await cluster.start()
    cluster = embed.Cluster(2, **QUICK, listen_client_urls=ANY)
    cluster.members[1].start = broken  # type: ignore[method-assign]
    with pytest.raises(StartError, match="broken"):
        await cluster.start()
    assert [
        listeners._sockets for m in cluster.members for listeners in (m._clients, m._peers)
    ] == [[]] * 4


async def broken() -> None:
    await asyncio.sleep(0)
    raise StartError("broken")


@pytest.fixture
def own_logger() -> Iterator[logging.Logger]:
    logger = logging.getLogger("test.kvorum")
    logger.setLevel(logging.DEBUG)
    embed.log_to(logger)
    yield logger
    embed.log_to(None)
    log.configure()


def test_the_program_s_own_logging(
    tmp_path: Path, own_logger: logging.Logger, caplog: pytest.LogCaptureFixture
) -> None:
    with embed.run(data_dir=tmp_path, listen_client_urls=ANY):
        pass
    (found,) = (r for r in caplog.records if r.message.startswith("serving client traffic"))
    assert (found.name, found.levelname, found.filename) == (
        "test.kvorum",
        "INFO",
        "member.py",
    )
    assert found.fields["traffic"] == "grpc+http"  # type: ignore[attr-defined]
    assert '"traffic": "grpc+http"' in found.message
