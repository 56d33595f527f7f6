"""Programs read a store of ``embed.local`` from shared memory, and cannot tell."""

import gc
import os
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.gevent_support import GEVENT_PATCH_LINE
from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, Get, embed
from tests.e2e.local.memory.probes import from_memory, record_requests
from tests.e2e.local.stores import OPEN, can_create_containers, kill

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory")

IMPORTS = "from probes import from_memory, record_requests\nimport os, time\n"


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Its path is too long for a socket."""
    return tmp_path_factory.mktemp("long") / ("x" * 120) / "data"


@pytest.fixture(scope="module")
def db(directory):
    with embed.local(directory, timeout=HANG_SECONDS) as db:
        yield db.with_options(timeout=HANG_SECONDS)


@pytest.fixture
def run(machine, db, directory):
    """Runs a script beside the store of `db`."""
    machine.env["PYTHONPATH"] = str(Path(__file__).with_name("memory"))
    return lambda code, before="": machine.run(before + IMPORTS + code, cwd=directory.parent)


@pytest.fixture
def own_machine(machine):
    machine.env["PYTHONPATH"] = str(Path(__file__).with_name("memory"))
    return machine


@pytest.mark.parametrize("key", ["key", "ключ", b"\xff\0", "k" * 5000], ids=range(4))
@pytest.mark.parametrize("size", [0, 10, 1 << 20])
def test_entry_is_that_of_a_request(db, key, size):
    db = db.namespace("space/")
    db.put(key, "first")
    revision = db.put(key, os.urandom(size), ttl=600)
    assert from_memory(db.get, key) == db.get(key, revision=revision)


def test_missing_key_has_its_default_until_it_is_written(db):
    assert from_memory(db.get, "missing") is None
    entry = from_memory(lambda: db.get("missing", default="default"))
    assert (entry.key, entry.text, entry.version) == ("missing", "default", 0)
    db.put("missing", "")
    assert db.get("missing", default="default").version == 1


def test_typed_value_is_a_new_object_each_time(db):
    @dataclass
    class User:
        name: str

    users = db.typed(User)
    users.put("user", User("Ada"))
    from_memory(users.get, "user").value.name = "changed"
    assert from_memory(users.get, "user").value == User("Ada")


def test_result_of_several_keys_is_that_of_a_request(db):
    db = db.namespace("several/")
    db.put("a", "1")
    ops = Get("a"), Get("missing"), Get("a")
    db.put("unrelated", "")
    assert from_memory(db.commit, *ops) == db.commit(*ops, when=db.get("a"))


def test_invalid_reads_fail_although_their_keys_are_published(db):
    from_memory(db.get, "key")
    with pytest.raises(TypeError):
        db.get("key", default=1)
    with pytest.raises(TypeError):
        db.commit(Get("key", prefix="k"))


def test_closed_client_raises_and_keeps_no_descriptor(db, directory):
    def use_client(read):
        with Client(f"unix://{directory}/run/kvorum.sock", timeout=HANG_SECONDS) as client:
            read(client)
        with pytest.raises(RuntimeError, match="closed"):
            client.get("key")
        return client

    gc.collect()
    before = set(os.listdir("/proc/self/fd"))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        clients = [
            use_client(lambda client: client.get("key")),  # it has only asked for the memory
            use_client(lambda client: from_memory(client.get, "key")),
        ]
        assert len(os.listdir("/proc/self/fd")) <= len(before)
        clients.clear()
        gc.collect()
    assert not caught


def test_threads_see_their_own_writes(db):
    def work(key):
        for number in range(20):
            db.put(key, str(number))
            assert {db.get(key).text for _ in range(100)} == {str(number)}

    from_memory(db.get, "key")
    with record_requests() as requests, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, "wxyz"))
    assert len(requests) < 4 * 20 * 100 / 2


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_fork_reads_from_memory(run, fork):
    code = f"""{OPEN}
import ctypes, signal
db.put("forked", "parent")
from_memory(db.get, "forked")
time.sleep(0.3)  # Python itself only survives a fork in C while its other threads are idle
if not (child := {fork}()):
    signal.alarm(100)
    assert from_memory(db.get, "forked").text == "parent"
    db.put("forked", "child")
    os._exit(from_memory(db.get, "forked").text != "child")
print(os.waitpid(child, 0)[1], from_memory(db.get, "forked").text)
"""
    assert run(code) == "0 child"


def test_async_reads_let_other_tasks_run_and_renew_their_lock(run):
    """A request would also let them run, so only turns without one count."""
    code = """
import asyncio
from kvorum import Get, embed

async def has_turn(read):
    while True:
        with record_requests() as requests:
            turn = asyncio.create_task(asyncio.sleep(0))
            for _ in range(3):
                time.sleep(0.002)
                await read()
        if not requests:
            return turn.done()

async def main():
    async with embed.local_async("data", timeout=60) as db:
        print(await has_turn(lambda: db.get("a")))
        print(await has_turn(lambda: db.commit(Get("a"), Get("b"))))
        async with db.lock("async", ttl=9) as lock:
            expires_at = lock._expires_at
            while lock.held and lock._expires_at == expires_at:
                await db.get("a")
            print(lock.held)

asyncio.run(main())
"""
    assert run(code).split() == ["True"] * 3


def test_gevent_reads_let_other_greenlets_run_and_renew_their_lock(run):
    pytest.importorskip("gevent")
    code = f"""{OPEN}
import gevent
from kvorum import Get

def has_turn(read):
    while True:
        with record_requests() as requests:
            turn = gevent.spawn_later(0.001, lambda: None)
            for _ in range(5):
                until = time.monotonic() + 0.002
                while time.monotonic() < until:
                    pass
                read()
        if not requests:
            return turn.ready()

print(has_turn(lambda: db.get("a")), has_turn(lambda: db.commit(Get("a"), Get("b"))))
with db.lock("gevent", ttl=9) as lock:
    expires_at = lock._expires_at
    while lock.held and lock._expires_at == expires_at:
        db.get("a")
    print(lock.held)
"""
    assert run(code, before=GEVENT_PATCH_LINE).split() == ["True"] * 3


def test_container_that_shares_only_the_volume_reads_from_memory(own_machine):
    if not can_create_containers():
        pytest.skip("cannot create namespaces")
    own_machine.hold(f"{OPEN}db.put('key', 'value')")
    code = f"{IMPORTS}{OPEN}print(from_memory(db.get, 'key').text)"
    assert own_machine.run(code, in_container=True) == "value"


def test_member_without_memory_gets_requests(db, directory):
    """As with a member of an older release."""
    memory_socket = directory / "run" / "kvorum.mem"
    hidden = memory_socket.rename(directory / "run" / "hidden")
    try:
        with Client(f"unix://{directory}/run/kvorum.sock", timeout=HANG_SECONDS) as client:
            client.put("plain", "value")
            with record_requests() as requests:
                assert [client.get("plain").text for _ in range(5)] == ["value"] * 5
            assert len(requests) == 5
            hidden.rename(memory_socket)
            assert from_memory(client.get, "plain").text == "value"
    finally:
        if hidden.exists():
            hidden.rename(memory_socket)


def test_successor_shares_its_memory_and_leaves_no_socket(own_machine):
    holder = own_machine.hold(f"{OPEN}db.put('key', 'old')")
    with Client(f"unix://{own_machine.data_dir}/run/kvorum.sock", timeout=HANG_SECONDS) as client:
        assert from_memory(client.get, "key").text == "old"
        kill(own_machine.find_members())
        client.put("key", "new", retry=True)
        assert client.get("key").text == from_memory(client.get, "key").text == "new"
    holder.communicate(timeout=HANG_SECONDS)
    wait_for(lambda: not own_machine.find_members(), "the member to stop")
    assert not list(own_machine.data_dir.rglob("*.mem"))
