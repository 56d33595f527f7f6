"""Leases, locks and leaderships in the blocking form."""

from __future__ import annotations

import gc
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvorum import Busy, Client, Key, Lost, Put, Refused
from tests.harness.binaries import Binaries
from tests.harness.member import Member
from tests.harness.portable import CLOCK_ERROR
from tests.harness.wait import wait_for


def test_one_holds_a_lock_at_a_time(db: Client) -> None:
    with db.lock("nightly") as lock:
        assert lock.held
        assert lock.key.startswith("nightly/")
        db.put("running", "here", lease=lock)
        with pytest.raises(Busy), db.lock("nightly", timeout=0):
            pass
        started = time.monotonic()
        with pytest.raises(TimeoutError), db.lock("nightly", timeout=0.2):
            pass
        # If a call is still running, the server ends it, by a clock that counts milliseconds.
        assert time.monotonic() - started >= 0.2 - 0.002 - CLOCK_ERROR
        assert db.commit(Put("last", "done"), when=lock)
    assert not lock.held
    assert db.get("running") is None
    with pytest.raises(Lost):
        db.commit(Put("last", "late"), when=lock)
    with db.lock("nightly", timeout=0) as following:
        assert following.token > lock.token


def test_many_threads_take_turns(db: Client) -> None:
    inside: list[int] = []
    tokens: list[int] = []

    def work(number: int) -> None:
        for _ in range(3):
            with db.lock("turns") as lock:
                inside.append(number)
                assert inside == [number]
                tokens.append(lock.token)
                inside.remove(number)

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(work, range(5)))
    assert len(tokens) == 15
    assert tokens == sorted(set(tokens))


def broken(db: Client, then: Exception | None = None) -> None:
    """Have somebody delete a lock's key while its body runs."""
    lost = threading.Event()
    with db.lock("breakable", on_lost=lost.set) as lock:
        db.delete(lock.key)
        assert lost.wait(5)
        assert not lock.held
        if then is not None:
            raise then


def test_a_lock_that_somebody_breaks_is_lost(db: Client) -> None:
    with pytest.raises(Lost):
        broken(db)


def test_an_error_of_the_body_comes_out_of_a_lost_lock(db: Client) -> None:
    with pytest.raises(KeyError):
        broken(db, KeyError("mine"))


def test_a_lease_outlives_its_time_while_it_is_held(db: Client) -> None:
    with db.lease(ttl=1) as lease:
        db.put("a", "", lease=lease)
        time.sleep(lease.ttl + 1)  # a lease that nobody renews is gone by then
        assert lease.held
        assert db.get("a") is not None
    assert db.get("a") is None


def test_an_announced_key_is_there_while_the_body_runs(db: Client) -> None:
    with db.announce("service/web/1", "10.0.0.7:80"):
        assert db.get("service/web/1", default="").text == "10.0.0.7:80"
    assert db.get("service/web/1") is None


def test_an_announced_key_is_written_again(db: Client, revoke: Callable[[int], None]) -> None:
    with db.announce("service", "here", ttl=2), db.watch("service") as changes:
        revoke(db.get("service", default="").lease)
        assert changes.wait(10).entry is None
        back = changes.wait(10).entry
        assert back is not None
        assert back.text == "here"


def test_an_announcement_can_change(db: Client, server: Member) -> None:
    with db.announce("service", "load 1") as me, db.watch("service") as changes:
        me.update("load 2")
        told = changes.wait(10).entry
        assert told is not None
        assert told.text == "load 2"
        with pytest.raises(Refused, match="update"):
            db.put("service", "load 3")
        with pytest.raises(Refused, match="update"):
            db.commit(Put("service", "load 3"))
        db.delete("service")
        assert changes.wait(10).entry is None
        assert changes.wait(10).entry == db.get("service")
        with Client(server.endpoint) as other:  # that does not know
            other.put(db._view.space.key("service"), "load 4")
        stray, back = changes.wait(10).entry, changes.wait(10).entry
        assert stray is not None
        assert back is not None
        assert (stray.text, back.text) == ("load 4", "load 2")
    assert db.get("service") is None
    db.put("service", "free again")


def test_etcdctl_stands_in_the_same_queue(
    db: Client, server: Member, reference: Binaries, tmp_path: Path
) -> None:
    plain = Client(f"127.0.0.1:{server.client_port}")
    name = f"shared-{time.monotonic_ns()}"
    ctl = [str(reference.etcdctl), f"--endpoints=127.0.0.1:{server.client_port}"]
    with plain, plain.lock(name) as lock, plain.watch(prefix=f"{name}/") as queue_changes:
        waiting = subprocess.Popen([*ctl, "lock", name, "echo", "mine"], stdout=subprocess.PIPE)
        assert queue_changes.wait(10).entry is not None
        assert waiting.poll() is None
        lock_key = Key(lock.key)
        assert plain.commit(when=lock_key.exists)
    assert waiting.communicate(timeout=10)[0] == b"mine\n"


def test_a_lock_is_an_object(db: Client) -> None:
    """That threads share, and that can be taken again."""
    shared = db.lock("shared")
    inside: list[int] = []
    tokens: list[int] = []

    def work(number: int) -> None:
        for _ in range(3):
            lock = shared.acquire()
            try:
                inside.append(number)
                assert inside == [number]
                assert db.commit(Put("last", str(number)), when=lock)
                tokens.append(lock.token)
                inside.remove(number)
            finally:
                shared.release()
            with shared:
                assert inside == []

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 12
    assert db.count(prefix="shared/") == 0
    with pytest.raises(RuntimeError, match="nothing is held"):
        shared.release()


def test_a_lock_that_waits_for_itself_says_so(db: Client, server: Member) -> None:
    """Whichever client it asks by."""
    own = db.lock("own")
    with own, Client(server.endpoint) as other:
        with pytest.raises(Busy):
            db.lock("own", timeout=0).acquire()
        same = other.namespace(db._view.space.prefix).lock("own")
        for again in (own, db.lock("own"), db.lead("own"), same):
            with pytest.raises(RuntimeError, match="itself"):
                again.acquire()
        with db.namespace("other/").lock("own"):
            pass
        with ThreadPoolExecutor(1) as pool, pytest.raises(Busy):  # another thread may wait
            pool.submit(db.lock("own", timeout=0.1).acquire).result()
    with own:
        pass


def test_a_lock_that_was_lost_can_be_waited_for(db: Client) -> None:
    gone = db.lock("gone")
    lock = gone.acquire()
    db.delete(lock.key)
    wait_for(lambda: not lock.held, "loss")
    with db.lock("gone"):
        pass
    with pytest.raises(Lost):
        gone.release()


def test_what_was_acquired_stays_without_a_name(db: Client, server: Member) -> None:
    with db.watch(prefix="kept/") as changes:
        with Client(server.endpoint) as other:
            lock = other.namespace(db._view.space.prefix).lock("kept").acquire()
            gc.collect()
            assert changes.wait(20).entry is not None
            with pytest.raises(TimeoutError):  # the client looks every second whom it is kept for
                changes.wait(2.5)
            assert lock.held
        assert changes.wait(20).entry is None


def test_release_tells_of_a_loss(db: Client) -> None:
    lost = threading.Event()
    breakable = db.lock("breakable", on_lost=lost.set)
    db.delete(breakable.acquire().key)
    assert lost.wait(20)
    with pytest.raises(Lost):
        breakable.release()
    breakable.acquire()
    breakable.release()


def test_a_holder_that_misses_its_heartbeat_is_replaced(db: Client) -> None:
    hung, successor = db.lead("leader", ttl=2), db.lead("leader", ttl=2)
    lead = hung.acquire()
    lead.heartbeat(0.1)
    assert successor.acquire(blocking_timeout=60)
    assert not lead.held
    with pytest.raises(Lost):
        hung.release()
    successor.release()
