"""Tests that resources are released no matter how a process, event loop or client shuts down."""

from __future__ import annotations

import gc
import os
import subprocess
import threading
import time
import warnings
from collections.abc import Callable, Iterator

import pytest

from harness.hide_nonportable_apis import make_python_command, posix_only
from kvorum import Client, InvalidRequest, StaleMirror, Unavailable, WatchEvent
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.blocking.connection import Connection
from kvorum.client.plan import RpcAttemptStep
from kvorum.client.rpc_methods import LEASES
from kvorum.testing import Cluster, Factory, Member

pytestmark = pytest.mark.realtime

TIMEOUT_SECONDS = 60


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as started:
        yield started


@pytest.fixture
def db(member: Member) -> Iterator[Client]:
    with Client(member.endpoint) as client:
        yield client


def count_leases(db: Client) -> int:
    return len(db._transport.run(db._view.call(LEASES, pb.LeaseLeasesRequest())).leases)


RESOURCE_CALLS = ("mirror()", "lock('L', ttl=600)", "lease(ttl=600)", "announce('A', 'x', ttl=600)")


@pytest.mark.parametrize("resource", RESOURCE_CALLS)
def test_process_exit_releases_resources(member: Member, db: Client, resource: str) -> None:
    script = f"""
from contextlib import ExitStack
from kvorum import Client
db = Client({member.endpoint!r})
stack = ExitStack()
resource = stack.enter_context(db.{resource})
"""
    result = subprocess.run(
        make_python_command(script), capture_output=True, timeout=TIMEOUT_SECONDS, check=True
    )
    assert (result.stdout, result.stderr) == (b"", b"")
    assert not count_leases(db)


def test_event_loop_shutdown_releases_resources(member: Member, db: Client) -> None:
    script = f"""
import asyncio
from kvorum import AsyncClient
async def main():
    global db, lock
    db = AsyncClient({member.endpoint!r})
    lock = db.lock("L", ttl=600)
    await lock.__aenter__()
asyncio.run(main())
"""
    subprocess.run(make_python_command(script), timeout=TIMEOUT_SECONDS, check=True)
    assert not count_leases(db)


def test_unclosed_client_warns_and_stops_its_thread(member: Member, db: Client) -> None:
    before = set(threading.enumerate())

    def leak_client() -> list[threading.Thread]:
        leaked = Client(member.endpoint)
        with leaked.lease():
            return list(set(threading.enumerate()) - before)

    with pytest.warns(ResourceWarning, match=f"client of http://{member.endpoint} was not closed"):
        (thread,) = leak_client()
    thread.join(TIMEOUT_SECONDS)
    assert not thread.is_alive()


def test_call_finishing_after_close_leaks_no_connection(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = Client(member.endpoint)
    original_call = Connection.call

    def close_then_call(connection: Connection, send: RpcAttemptStep) -> bytes:
        db.close()
        return original_call(connection, send)

    monkeypatch.setattr(Connection, "call", close_then_call)
    with pytest.raises(InvalidRequest):
        db.get("a", revision=1 << 40)
    assert not db._transport._close_idle()


@pytest.mark.parametrize("endpoint", ["unix:/missing", "127.0.0.1:1"])
def test_socket_is_closed_after_failed_connect(endpoint: str) -> None:
    gc.collect()  # avoid warnings about garbage from earlier tests
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        with Client(endpoint, timeout=0.1) as db, pytest.raises(Unavailable):
            db.get("a")
        gc.collect()
    assert not caught


def test_unreferenced_resource_is_released(db: Client) -> None:
    resource = db.announce("forgotten", "", ttl=600)
    with db.watch("forgotten") as changes:
        resource.__enter__()
        assert changes.wait(TIMEOUT_SECONDS).entry
        del resource
        assert changes.wait(TIMEOUT_SECONDS).entry is None


@posix_only("fork")
def test_mirror_raises_in_forked_child(db: Client) -> None:
    with db.mirror() as mirror:
        child = os.fork()
        if not child:
            try:
                len(mirror)
            except RuntimeError:
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


BLOCKING_CALLS: dict[str, Callable[[Client], object]] = {
    "get": lambda db: db.get("a"),
    "lock": lambda db: db.lock("a").__enter__(),
    "mirror": lambda db: db.mirror().__enter__(),
    "watch": lambda db: db.watch("a").__enter__(),
}


@pytest.mark.parametrize("call", BLOCKING_CALLS)
def test_blocking_call_from_callback_is_rejected(db: Client, call: str) -> None:
    callback_done = threading.Event()

    def on_change(_: WatchEvent) -> None:
        with pytest.raises(RuntimeError, match="another thread"):
            BLOCKING_CALLS[call](db)
        callback_done.set()

    with db.mirror(on_change=on_change):
        db.put("a", "")
        assert callback_done.wait(TIMEOUT_SECONDS)


@pytest.mark.slow
def test_mirror_reports_becoming_stale_and_fresh(cluster: Cluster) -> None:
    stale, fresh = threading.Event(), threading.Event()
    with (
        Client(*cluster.endpoints) as db,
        db.mirror(max_age=4, on_stale=stale.set, on_fresh=fresh.set) as mirror,
    ):
        db.put("a", "")
        mirror.wait()
        others = cluster.members[1:]
        for member in others:
            member.pause()
        assert stale.wait(TIMEOUT_SECONDS)
        with pytest.raises(StaleMirror):
            mirror["a"]
        for member in others:
            member.resume()
        assert fresh.wait(TIMEOUT_SECONDS)
        while mirror.age > 4:  # on a busy machine, the mirror may go stale again
            time.sleep(0.01)
        assert mirror["a"].text == ""


def test_client_that_outlives_the_modules_exits_quietly() -> None:
    script = """
import os, sys
from kvorum import Client
from kvorum.client.blocking import transport

os.client, sys.modules_to_keep = Client("127.0.0.1:1"), (os, transport)
"""
    result = subprocess.run(make_python_command(script), capture_output=True, text=True, check=True)
    assert result.stderr == ""
