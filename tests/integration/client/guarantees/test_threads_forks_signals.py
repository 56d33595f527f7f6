"""Tests for how the client handles threads, forks and signals."""

from __future__ import annotations

import asyncio
import os
import pickle
import select
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.hide_nonportable_apis import make_python_command, posix_only
from harness.polling import HANG_SECONDS
from kvorum import AsyncClient, Client, LeaseLost, Put
from kvorum.testing import Cluster, Factory, Member

pytestmark = pytest.mark.realtime


@pytest.fixture
def member(kvorum_factory: Factory):
    with kvorum_factory.member() as started:
        yield started


def test_background_thread_starts_only_when_needed(member: Member) -> None:
    before = set(threading.enumerate())
    with Client(member.endpoint) as db:
        assert set(threading.enumerate()) <= before
        db.put("a", "")
        assert list(db.range())
        assert set(threading.enumerate()) <= before
        with db.lock("l"), db.mirror(), db.watch():
            assert len(set(threading.enumerate()) - before) == 1
    assert set(threading.enumerate()) <= before
    with pytest.raises(RuntimeError, match="closed"):
        db.put("a", "")


@posix_only("fork")
def test_forked_child_opens_its_own_connections(member: Member) -> None:
    with Client(member.endpoint) as db, db.lock("l") as lock:
        db.put("a", "parent")
        child = os.fork()
        if not child:
            exit_code = 1
            try:
                assert not lock.held
                with pytest.raises(LeaseLost):
                    db.commit(Put("a", "child"), when=lock)
                for number in range(50):
                    db.put("child", str(number))
                with db.watch("b") as changes:
                    db.put("b", "")
                    changes.wait(5)
                exit_code = 0
            finally:
                os._exit(exit_code)
        for number in range(50):
            db.put("parent", str(number))
        assert os.waitpid(child, 0)[1] == 0
        assert lock.held
        assert db.commit(Put("a", "still"), when=lock)
        assert db.get("child", default="").text == "49"


@posix_only("fork")
def test_async_client_created_before_fork_releases_in_the_child(member: Member) -> None:
    db = AsyncClient(member.endpoint)

    async def count_keys_after_release() -> int:
        async with db:
            async with db.lock("l"), db.announce("a", ""):
                pass
            return len([entry async for entry in db.range()])

    child = os.fork()
    if not child:
        exit_code = 1
        try:
            exit_code = asyncio.run(count_keys_after_release())
        finally:
            os._exit(exit_code)
    assert os.waitpid(child, 0)[1] == 0


def test_events_can_be_pickled_but_clients_cannot(member: Member) -> None:
    with Client(member.endpoint) as db:
        with db.watch() as changes:
            db.put("a", "")
            change = next(changes)
        assert pickle.loads(pickle.dumps(change)) == change
        with pytest.raises(TypeError):
            pickle.dumps(db)


BLOCKING_CALLS = {
    "watch": "next(db.watch())",
    "lock": "db.lock('taken').__enter__()",
    "leaders": "[leader for leader in db.leaders('x')]",
    "get": "db.with_options(timeout=60).get('a')",
}


@pytest.mark.parametrize("call", BLOCKING_CALLS)
def test_sigint_interrupts_every_blocking_call(member: Member, call: str) -> None:
    script = f"""
from kvorum import Client
with Client({member.endpoint!r}) as db:
    db.get('a')
    print('waits', flush=True)
    input()
    {BLOCKING_CALLS[call]}
"""
    with Client(member.endpoint) as db, db.lock("taken"):
        process = subprocess.Popen(
            make_python_command(script),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline() == b"waits\n"
        if call == "get":
            member.pause()
        process.stdin.write(b"\n")
        process.stdin.flush()
        assert not select.select([process.stdout], [], [], 0.3)[0]
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=HANG_SECONDS)
        if call == "get":
            member.resume()
    assert process.returncode == -signal.SIGINT
    assert b"KeyboardInterrupt" in stderr


def test_threads_share_a_client(cluster: Cluster) -> None:
    with Client(*cluster.endpoints) as db:

        def write_and_read(name: str) -> None:
            for number in range(40):
                db.put(name, str(number))
                assert db.get(name, default="").text == str(number)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(write_and_read, (f"t{n}" for n in range(8))))
        assert {entry.text for entry in db.range()} == {"39"}
