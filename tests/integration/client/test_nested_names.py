"""A lock skips the keys of nested names, but never those of its own name."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, Put
from kvorum._toolkit.descriptions import Kind, describe_process
from kvorum.client.rpc_methods import RANGE

pytestmark = pytest.mark.realtime

READ_WRITE = describe_process(Kind.READ_WRITE_LOCK)
KEYS = [
    # The key, with {} for its lease; its value; whether it blocks the lock "a"
    ("a/{}", b"host 1", True),
    ("a/{}", b"", True),  # etcdctl
    ("a/read/{}", READ_WRITE, True),
    ("a/write/{}", READ_WRITE, True),
    ("a/write/{}", b"", True),  # an earlier release
    ("a/read/1700000000000000000", b"", True),  # Go
    ("a/other-protocol", b"", True),
    ("a/{}", READ_WRITE, False),  # as if "a" were the folder of its parent's readers
    ("a/b/{}", b"host 1", False),
    ("a/b/c/{}", b"", False),
    ("a/b/write/{}", READ_WRITE, False),
    ("a/read/{}", b"host 1", False),
    ("a/write/{}", describe_process(Kind.SEMAPHORE, 2), False),
    ("a/read/b/{}", b"", False),
    ("a/b/owners/0", b"", False),
]


def test_which_keys_block_a_lock(db: Client) -> None:
    db.put("a/b.schedule", "")
    for key, value, blocks in KEYS:
        with db.lease() as lease:
            db.put(key.format(f"{lease.id:x}"), value, lease=lease)
            mutex = db.lock("a")
            with db.leaders("a") as leaders:
                has_leader = next(leaders) is not None
            is_locked, lock = mutex.locked(), mutex.acquire(blocking=False)
            assert (has_leader, is_locked, not lock) == (blocks,) * 3, (key, value)
            if lock:
                mutex.release()


@pytest.mark.parametrize("nested", [14, 15, 16, 100])
def test_holder_is_found_behind_nested_names(db: Client, nested: int) -> None:
    session = db._view.session
    with db.lease() as lease, ThreadPoolExecutor(1) as pool:

        def add_nested(folder: str) -> None:
            db.commit(*(Put(f"a/{folder}{n}/{lease.id:x}", "", lease=lease) for n in range(nested)))

        add_nested("older")
        with db.lock("a", timeout=0):
            add_nested("newer")
            assert not db.lock("a").acquire(blocking=False)
            with patch.object(session, "call", wraps=session.call) as spy:
                waiter = pool.submit(db.lock("a", timeout=HANG_SECONDS).acquire)
                wait_for(lambda: db.count(prefix="a/") == 2 * nested + 2, "the waiter")
                assert not waiter.done()
        assert waiter.result(HANG_SECONDS).held
    assert sum(call.args[0] is RANGE and call.args[1].limit > 0 for call in spy.call_args_list) < 5
