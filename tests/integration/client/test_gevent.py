"""Tests specific to gevent. ``make test-gevent`` also runs other client tests under gevent."""

from __future__ import annotations

import subprocess
import sys

import pytest

from harness.gevent_support import GEVENT_PATCH_LINE

pytestmark = pytest.mark.realtime


def run_script(script: str, url: str, *, preamble: str = GEVENT_PATCH_LINE) -> None:
    header = f"{preamble}import asyncio, os, sys, time\nfrom kvorum import Client\nURL = {url!r}\n"
    command = [sys.executable, "-W", "ignore", "-c", header + script]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stderr) == (0, "")


def test_clients_hide_their_event_loops(cluster_url: str) -> None:
    """The application must not see a client's event loop, because Django refuses to query its
    database while a loop is running."""
    script = """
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
    run_script(script, cluster_url)


def test_forked_child_does_not_continue_background_work(cluster_url: str) -> None:
    script = """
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
    run_script(script, cluster_url)


def test_signal_in_client_greenlet_exits_process(cluster_url: str) -> None:
    script = """
import signal
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with Client(URL) as db, db.lease():
    db._transport.background.call_soon(lambda: signal.raise_signal(signal.SIGTERM))
    time.sleep(60)
sys.exit("the signal was lost")
"""
    run_script(script, cluster_url)


def test_monkey_patching_works_after_client_is_created(cluster_url: str) -> None:
    """This order occurs under gunicorn, which can load the application first and monkey-patch each
    worker later."""
    script = f"""
db = Client(URL)
db.put("early", "")
if child := os.fork():
    sys.exit(os.waitpid(child, 0)[1])
{GEVENT_PATCH_LINE}
with db, db.lock("late"):
    db.put("late", "")
"""
    run_script(script, cluster_url, preamble="")
