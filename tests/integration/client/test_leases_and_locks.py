"""Tests for leases, locks and elections in the blocking client."""

from __future__ import annotations

import gc
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.hide_nonportable_apis import CLOCK_TOLERANCE_SECONDS
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, LONG_TTL, wait_for
from harness.server_binaries import EtcdBinaries
from kvorum import Client, InvalidRequest, Key, LeaseLost, Put, WaitTimeout

pytestmark = pytest.mark.realtime


def test_lock_has_one_holder_at_a_time(db: Client) -> None:
    with db.lock("nightly") as lock:
        assert lock.held
        assert lock.key.startswith("nightly/")
        db.put("running", "here", lease=lock)
        with pytest.raises(WaitTimeout), db.lock("nightly", timeout=0):
            pass
        started_at = time.monotonic()
        with pytest.raises(TimeoutError), db.lock("nightly", timeout=0.2):
            pass
        # Allow the wait to end slightly early. The server may time out the call before the client
        # does, and the server's clock has only millisecond precision.
        assert time.monotonic() - started_at >= 0.2 - 0.002 - CLOCK_TOLERANCE_SECONDS
        assert db.commit(Put("last", "done"), when=lock)
    assert not lock.held
    assert db.get("running") is None
    with pytest.raises(LeaseLost):
        db.commit(Put("last", "late"), when=lock)
    with db.lock("nightly", timeout=0) as next_lock:
        assert next_lock.token > lock.token


def test_threads_acquire_lock_one_at_a_time(db: Client) -> None:
    holders: list[int] = []
    tokens: list[int] = []

    def contend_for_lock(worker_id: int) -> None:
        for _ in range(3):
            with db.lock("turns") as lock:
                holders.append(worker_id)
                assert holders == [worker_id]
                tokens.append(lock.token)
                holders.remove(worker_id)

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(contend_for_lock, range(5)))
    assert len(tokens) == 15
    assert tokens == sorted(set(tokens))


def break_held_lock(db: Client, error: Exception | None = None) -> None:
    """Delete a lock's key while the lock is held, and then raise `error` if provided."""
    lost = threading.Event()
    with db.lock("breakable", ttl=LONG_TTL, on_lost=lost.set) as lock:
        db.delete(lock.key)
        assert lost.wait(HANG_SECONDS)
        assert not lock.held
        if error is not None:
            raise error


def test_lock_is_lost_when_its_key_is_deleted(db: Client) -> None:
    with pytest.raises(LeaseLost):
        break_held_lock(db)


def test_exception_in_with_block_takes_precedence_over_lock_loss(db: Client) -> None:
    with pytest.raises(KeyError):
        break_held_lock(db, KeyError("mine"))


def test_held_lease_is_renewed_past_its_ttl(db: Client) -> None:
    with db.lease(ttl=1) as lease:
        db.put("a", "", lease=lease)
        time.sleep(lease.ttl + 1)  # long enough for an unrenewed lease to expire
        assert lease.held
        assert db.get("a") is not None
    assert db.get("a") is None


def test_announced_key_exists_only_inside_with_block(db: Client) -> None:
    with db.announce("service/web/1", "10.0.0.7:80"):
        assert db.get("service/web/1", default="").text == "10.0.0.7:80"
    assert db.get("service/web/1") is None


def test_announced_key_is_restored_after_lease_revocation(
    db: Client, revoke_lease: Callable[[int], None]
) -> None:
    with db.announce("service", "here", ttl=2), db.watch("service") as changes:
        revoke_lease(db.get("service", default="").lease)
        assert changes.wait(HANG_SECONDS).entry is None
        restored = changes.wait(HANG_SECONDS).entry
        assert restored is not None
        assert restored.text == "here"


def test_announced_value_changes_only_through_update(db: Client, server: MemberProcess) -> None:
    with db.announce("service", "load 1") as registration, db.watch("service") as changes:
        registration.update("load 2")
        updated = changes.wait(HANG_SECONDS).entry
        assert updated is not None
        assert updated.text == "load 2"
        with pytest.raises(InvalidRequest, match="update"):
            db.put("service", "load 3")
        with pytest.raises(InvalidRequest, match="update"):
            db.commit(Put("service", "load 3"))
        db.delete("service")
        assert changes.wait(HANG_SECONDS).entry is None
        assert changes.wait(HANG_SECONDS).entry == db.get("service")
        # Overwrite the key from a second client, which does not know that the first client
        # announced it.
        with Client(server.endpoint) as other:
            other.put(db._view.namespace.to_server_key("service"), "load 4")
        overwritten, restored = changes.wait(HANG_SECONDS).entry, changes.wait(HANG_SECONDS).entry
        assert overwritten is not None
        assert restored is not None
        assert (overwritten.text, restored.text) == ("load 4", "load 2")
    assert db.get("service") is None
    db.put("service", "free again")


def test_etcdctl_waits_in_same_lock_queue(
    db: Client, server: MemberProcess, etcd35: EtcdBinaries, tmp_path: Path
) -> None:
    client = Client(f"127.0.0.1:{server.client_port}")
    name = f"shared-{time.monotonic_ns()}"
    ctl = [str(etcd35.etcdctl), f"--endpoints=127.0.0.1:{server.client_port}"]
    with client, client.lock(name) as lock, client.watch(prefix=f"{name}/") as queue_changes:
        waiter = subprocess.Popen([*ctl, "lock", name, "echo", "mine"], stdout=subprocess.PIPE)
        assert queue_changes.wait(HANG_SECONDS).entry is not None
        assert waiter.poll() is None
        lock_key = Key(lock.key)
        assert client.commit(when=lock_key.exists)
    assert waiter.communicate(timeout=HANG_SECONDS)[0] == b"mine\n"


def test_lock_object_is_shareable_and_reusable(db: Client) -> None:
    """Threads can share one lock object and acquire it repeatedly."""
    shared = db.lock("shared")
    holders: list[int] = []
    tokens: list[int] = []

    def contend_for_lock(worker_id: int) -> None:
        for _ in range(3):
            lock = shared.acquire()
            try:
                holders.append(worker_id)
                assert holders == [worker_id]
                assert db.commit(Put("last", str(worker_id)), when=lock)
                tokens.append(lock.token)
                holders.remove(worker_id)
            finally:
                shared.release()
            with shared:
                assert holders == []

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(contend_for_lock, range(4)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 12
    assert db.count(prefix="shared/") == 0
    with pytest.raises(RuntimeError, match="nothing is held"):
        shared.release()


def test_lost_lock_can_be_acquired_again(db: Client) -> None:
    mutex = db.lock("gone")
    lock = mutex.acquire()
    db.delete(lock.key)
    wait_for(lambda: not lock.held, "loss")
    with db.lock("gone"):
        pass
    with pytest.raises(LeaseLost):
        mutex.release()


def test_acquired_lock_survives_garbage_collection(db: Client, server: MemberProcess) -> None:
    with db.watch(prefix="kept/") as changes:
        with Client(server.endpoint) as other:
            lock = other.namespace(db._view.namespace.prefix).lock("kept").acquire()
            gc.collect()
            assert changes.wait(HANG_SECONDS).entry is not None
            # Wait long enough for the client to check for abandoned locks, which it does once a
            # second.
            with pytest.raises(TimeoutError):
                changes.wait(2.5)
            assert lock.held
        assert changes.wait(HANG_SECONDS).entry is None


def test_release_raises_if_lock_was_lost(db: Client) -> None:
    lost = threading.Event()
    breakable = db.lock("breakable", on_lost=lost.set)
    db.delete(breakable.acquire().key)
    assert lost.wait(HANG_SECONDS)
    with pytest.raises(LeaseLost):
        breakable.release()
    breakable.acquire()
    breakable.release()


def test_holder_that_misses_heartbeat_is_replaced(db: Client) -> None:
    hung, standby = db.lead("leader", ttl=2), db.lead("leader", ttl=2)
    lead = hung.acquire()
    lead.heartbeat(0.1)
    assert standby.acquire(blocking_timeout=60)
    assert not lead.held
    with pytest.raises(LeaseLost):
        hung.release()
    standby.release()


def test_announcement_corrects_its_own_late_write(db: Client, server: MemberProcess) -> None:
    with db.announce("service", "old") as announcement, Client(server.endpoint) as other:
        announcement.update("new")
        lease = db.get("service", default="").lease
        other.namespace(db._view.namespace.prefix).put("service", "old", lease=lease)
        wait_for(lambda: db.get("service", default="").text == "new", "the correction")
