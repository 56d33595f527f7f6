"""What only matters under gevent. ``make test-gevent`` runs other client tests under it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.certificates import Authority
from tests.harness.green import PATCH
from tests.harness.member import Member, MemberFactory
from tests.harness.ports import free_port


@pytest.fixture(scope="module")
def url(
    module_members: MemberFactory, kvorum: Path, tmp_path_factory: pytest.TempPathFactory
) -> str:
    """A server that refuses connections, followed by one with TLS."""
    authority, port = Authority(tmp_path_factory.mktemp("tls")), free_port()
    pair = authority.issue("server")
    member: Member = module_members(kvorum).also_at(f"https://127.0.0.1:{port}", pair, authority.ca)
    member.start()
    files = f"cacert={authority.ca}&cert={pair.cert}&key={pair.key}"
    return f"etcds://127.0.0.1:{free_port()},127.0.0.1:{port}/?{files}"


def run(program: str, url: str, *, first: str = PATCH) -> None:
    start = f"{first}import asyncio, os, sys, time\nfrom kvorum import Client\nURL = {url!r}\n"
    command = [sys.executable, "-W", "ignore", "-c", start + program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_clients_hide_their_event_loops(url: str) -> None:
    """Django refuses to query its database while a loop is running."""
    program = """
def on_change(_):
    time.sleep(0.01)
    seen.append(asyncio.get_running_loop())

seen = []
with Client(URL) as one, Client(URL) as other, one.lock("a") as lock:
    with one.mirror(on_change=on_change), other.mirror(on_change=on_change):
        other.put("key", "")
        while len(seen) < 2:
            assert asyncio._get_running_loop() is None
            time.sleep(0.001)
    assert lock.held and seen[0] is not seen[1]
"""
    run(program, url)


def test_a_forked_child_does_not_continue_the_background_work(url: str) -> None:
    program = """
seen = []
with Client(URL) as db, db.mirror(prefix="fork", on_change=seen.append) as mirror:
    if not (child := os.fork()):
        for _ in range(20):
            db.put("fork", "")
        os._exit(len(seen))
    while len(seen) < 20:
        time.sleep(0.01)
    assert os.waitpid(child, 0)[1] == 0
"""
    run(program, url)


def test_a_signal_that_hits_the_clients_greenlet_ends_the_program(url: str) -> None:
    program = """
import signal
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with Client(URL) as db, db.lease():
    db._transport.background.soon(lambda: signal.raise_signal(signal.SIGTERM))
    time.sleep(60)
sys.exit("the signal was lost")
"""
    run(program, url)


def test_patches_that_come_after_the_client(url: str) -> None:
    """gunicorn applies them in each worker, after the application may have been loaded."""
    program = f"""
db = Client(URL)
db.put("early", "")
if child := os.fork():
    sys.exit(os.waitpid(child, 0)[1])
{PATCH}
with db, db.lock("late"):
    db.put("late", "")
"""
    run(program, url, first="")
