"""Cross-platform client smoke tests. They need only the ``kvorum`` package, pytest and a server::

    ETCDCTL_ENDPOINTS=127.0.0.1:2379 python -m pytest tests/e2e/portable

For TLS, also set ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. The tests only write keys under
``portable/``. In the normal test run, ``tests/integration/client/test_portability.py`` runs this
file.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import pytest

from kvorum import AsyncClient, Client, Key, Put, Unavailable, WaitTimeout
from kvorum.recipes import AsyncCounter, Counter, Queue

TIMEOUT_SECONDS = 60
LARGE_VALUE = bytes(range(256)) * 4096
"""A value that is large enough to need many socket reads. It includes the bytes that Windows
translates in text mode."""


@pytest.fixture
def db() -> Iterator[Client]:
    with Client(timeout=TIMEOUT_SECONDS) as client:
        namespace = client.namespace(f"portable/{uuid4()}/")
        yield namespace
        namespace.delete(start="", end=None)


@pytest.fixture(autouse=True)
def _fail_on_logged_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


def test_keys_and_transactions(db: Client) -> None:
    db.put("large", LARGE_VALUE)
    assert db.get("large").value == LARGE_VALUE
    assert db.commit(Put("ключ", "é"), when=Key("ключ").missing)
    assert not db.commit(Put("ключ", "other"), when=Key("ключ").missing)
    assert db.get("ключ").text == "é"


def test_watch_delivers_events_until_closed(db: Client) -> None:
    with ThreadPoolExecutor(1) as pool, db.watch("a") as watch:
        with pytest.raises(TimeoutError):
            watch.wait(0.05)
        db.put("a", "1")
        assert watch.wait(TIMEOUT_SECONDS).entry.value == b"1"
        remaining = pool.submit(list, watch)
        with pytest.raises(TimeoutError):
            remaining.result(0.1)
        watch.close()
        assert remaining.result(TIMEOUT_SECONDS) == []


def test_lock_is_exclusive_and_deletes_attached_keys(db: Client) -> None:
    with db.lock("lock") as lock, ThreadPoolExecutor(1) as pool:
        db.put("a", "", lease=lock)
        with pytest.raises(WaitTimeout):
            pool.submit(db.lock("lock", timeout=0).acquire).result()
        assert lock.held
    assert db.get("a") is None


def test_mirror_follows_writes(db: Client) -> None:
    db.put("a", "1")
    with db.mirror() as mirror:
        db.put("b", LARGE_VALUE)
        mirror.wait(timeout=TIMEOUT_SECONDS)
        assert {key: entry.value for key, entry in mirror.items()} == {"a": b"1", "b": LARGE_VALUE}


def test_snapshot_replaces_existing_file(db: Client, tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    for value in (b"", LARGE_VALUE):
        db.put("a", value)
        # A snapshot from etcd may be missing writes that are still buffered, so retry until it
        # includes the latest revision.
        revision, deadline = db.revision(), time.monotonic() + TIMEOUT_SECONDS
        while db.cluster.snapshot(backup) < revision:
            assert time.monotonic() < deadline
    assert LARGE_VALUE in backup.read_bytes()
    assert list(tmp_path.iterdir()) == [backup]


def test_queue_delivers_job(db: Client) -> None:
    queue = Queue(db, "queue")
    queue.put("mail")
    with queue.take() as job:
        assert job.text == "mail"


def test_threads_share_a_client(db: Client) -> None:
    """Many threads can use one client at once. This test is most likely to find races on a
    free-threaded build of Python."""
    threads, rounds = 16, 5

    def run_worker(name: str) -> None:
        with db.watch(name) as watch:
            for number in map(str, range(rounds)):
                db.put(name, number, ttl=600)
                assert db.get(name).text == watch.wait(TIMEOUT_SECONDS).entry.text == number
                mirror.wait(timeout=TIMEOUT_SECONDS)
                assert mirror[name].text == number
        with db.lock("lock"):
            db.put("locked", db.get("locked", default="").text + "x")
        Counter(db, "counter").add(1)

    with db.mirror(prefix="t") as mirror, ThreadPoolExecutor(threads) as pool:
        list(pool.map(run_worker, (f"t{number}" for number in range(threads))))
    assert db.get("locked").text == "x" * threads
    assert Counter(db, "counter").add(1) == threads + 1


@pytest.mark.parametrize("loop", [None, asyncio.SelectorEventLoop], ids=["default", "selector"])
def test_async_client_works_on_each_event_loop(
    loop: type[asyncio.AbstractEventLoop] | None, tmp_path: Path
) -> None:
    async def exercise_client(db: AsyncClient) -> None:
        async with db.watch("a") as watch, db.mirror(prefix="a") as mirror:
            async with db.lock("lock") as lock:
                await db.put("a", LARGE_VALUE, lease=lock)
                await mirror.wait()
                assert mirror["a"].value == (await db.get("a")).value == LARGE_VALUE
            assert (await anext(watch)).entry.value == LARGE_VALUE
            assert (await anext(watch)).entry is None
        assert await AsyncCounter(db, "counter").add(2) == 2
        assert 0 < await db.cluster.snapshot(tmp_path / "backup.db") <= await db.revision()
        await db.delete(start="", end=None)

    async def main() -> None:
        async with AsyncClient(timeout=TIMEOUT_SECONDS) as client, asyncio.timeout(TIMEOUT_SECONDS):
            await exercise_client(client.namespace(f"portable/{uuid4()}/"))

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(main())


def test_closed_port_raises_unavailable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        endpoint = f"127.0.0.1:{closed.getsockname()[1]}"

    async def get_async() -> None:
        async with AsyncClient(endpoint, timeout=0.3) as db:
            await db.get("a")

    # Accept a timeout too, because Windows keeps retrying for two seconds before it reports that a
    # connection was refused.
    error_pattern = "(?i)refused|timed out|no response in time"
    with pytest.raises(Unavailable, match=error_pattern):
        asyncio.run(get_async())
    with Client(endpoint, timeout=0.3) as db:
        for call in (db.revision, db.lock("a").acquire):
            with pytest.raises(Unavailable, match=error_pattern):
                call()


def test_client_leaves_signal_wakeup_fd_unset(db: Client) -> None:
    """The client must avoid creating a default event loop on Windows, because such a loop takes
    over the signal wakeup file descriptor."""
    with db.lease():
        assert signal.set_wakeup_fd(-1) == -1
