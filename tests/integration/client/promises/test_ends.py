"""Every way in which a program, a client or a process can end gives back what was held there."""

from __future__ import annotations

import gc
import os
import subprocess
import threading
import time
import warnings
from collections.abc import Callable, Iterator

import pytest

from kvorum import Change, Client, Refused, Stale, Unavailable
from kvorum.client.blocking.line import Line
from kvorum.client.methods import LEASES
from kvorum.client.session import Send
from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing import Cluster, Factory, Member
from tests.harness.portable import posix_only, python

PATIENCE = 60


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as made:
        yield made


@pytest.fixture
def db(member: Member) -> Iterator[Client]:
    with Client(member.endpoint) as client:
        yield client


def leases(db: Client) -> int:
    return len(db._transport.run(db._view.ask(LEASES, pb.LeaseLeasesRequest())).leases)


HELD = ("mirror()", "lock('L', ttl=600)", "lease(ttl=600)", "announce('A', 'x', ttl=600)")


@pytest.mark.parametrize("held", HELD)
def test_the_end_of_a_program_gives_back_what_it_holds(
    member: Member, db: Client, held: str
) -> None:
    program = f"""
from contextlib import ExitStack
from kvorum import Client
db = Client({member.endpoint!r})
stack = ExitStack()
kept = stack.enter_context(db.{held})
"""
    done = subprocess.run(python(program), capture_output=True, timeout=PATIENCE, check=True)
    assert (done.stdout, done.stderr) == (b"", b"")
    assert not leases(db)


def test_a_loop_that_ends_gives_back_what_is_held(member: Member, db: Client) -> None:
    program = f"""
import asyncio
from kvorum import AsyncClient
async def main():
    global db, kept
    db = AsyncClient({member.endpoint!r})
    kept = db.lock("L", ttl=600)
    await kept.__aenter__()
asyncio.run(main())
"""
    subprocess.run(python(program), timeout=PATIENCE, check=True)
    assert not leases(db)


def test_a_client_that_is_forgotten_says_so_and_ends(member: Member, db: Client) -> None:
    before = set(threading.enumerate())

    def forget() -> list[threading.Thread]:
        forgotten = Client(member.endpoint)
        with forgotten.lease():
            return list(set(threading.enumerate()) - before)

    with pytest.warns(ResourceWarning, match=f"client of http://{member.endpoint} was not closed"):
        (thread,) = forget()
    thread.join(PATIENCE)
    assert not thread.is_alive()


def test_a_call_that_ends_after_its_client_leaves_no_connection(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = Client(member.endpoint)
    carry_out = Line.call

    def call(line: Line, send: Send) -> bytes:
        db.close()
        return carry_out(line, send)

    monkeypatch.setattr(Line, "call", call)
    with pytest.raises(Refused):
        db.get("a", revision=1 << 40)
    assert not db._transport._close_idle()


@pytest.mark.parametrize("endpoint", ["unix:/missing", "127.0.0.1:1"])
def test_a_socket_that_cannot_connect_is_closed(endpoint: str) -> None:
    gc.collect()  # or the garbage of earlier tests would warn, too
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always", ResourceWarning)
        with Client(endpoint, timeout=0.1) as db, pytest.raises(Unavailable):
            db.get("a")
        gc.collect()
    assert not told


def test_what_nobody_has_any_more_is_given_back(db: Client) -> None:
    held = db.announce("forgotten", "", ttl=600)
    with db.watch("forgotten") as changes:
        held.__enter__()
        assert changes.wait(PATIENCE).entry
        del held
        assert changes.wait(PATIENCE).entry is None


@posix_only("fork")
def test_a_mirror_says_that_it_does_not_work_in_a_fork(db: Client) -> None:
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


CALLS: dict[str, Callable[[Client], object]] = {
    "get": lambda db: db.get("a"),
    "lock": lambda db: db.lock("a").__enter__(),
    "mirror": lambda db: db.mirror().__enter__(),
    "watch": lambda db: db.watch("a").__enter__(),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_call_that_would_wait_for_its_own_thread_is_refused(db: Client, call: str) -> None:
    told = threading.Event()

    def on_change(_: Change) -> None:
        with pytest.raises(RuntimeError, match="another thread"):
            CALLS[call](db)
        told.set()

    with db.mirror(on_change=on_change):
        db.put("a", "")
        assert told.wait(PATIENCE)


@pytest.mark.slow
def test_a_mirror_that_gets_too_old_says_so(cluster: Cluster) -> None:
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
        assert stale.wait(PATIENCE)
        with pytest.raises(Stale):
            mirror["a"]
        for member in others:
            member.resume()
        assert fresh.wait(PATIENCE)
        while mirror.age > 4:  # a busy machine may be late once more
            time.sleep(0.01)
        assert mirror["a"].text == ""
