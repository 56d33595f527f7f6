"""What a `RecordPublisher` publishes for the requests of a member in this process."""

import asyncio
import errno
import math
import os
import sys
from contextlib import asynccontextmanager

import pytest

from harness.async_runner import async_test, poll_until
from harness.embedded_member import make_inprocess_member, make_member_config
from harness.polling import HANG_SECONDS
from kvorum import AsyncClient, Get, Put
from kvorum._hosting.local_store.record_publisher import RecordPublisher
from kvorum._member.server.repair.health import HealthEvent
from kvorum._wire.net.urls import URL
from kvorum.client.shared_records import SharedRecords
from kvorum.client.timeline import Timeline

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory"),
]

MISSING = "missing"


class Store:
    """``db`` always sends requests, and `peek` never does."""

    def __init__(self, server, db, path):
        self.server, self.db, self._reader = server, db, SharedRecords(path)

    def peek(self, key):
        """Return the published value, `MISSING`, or None."""
        if result := self._reader.read([key.encode()], Timeline()):
            _, _, (record,) = result
            return record.value if record.version else MISSING
        return None

    async def settle(self):
        """Return once the memory is shared, and earlier reads have published their keys."""
        await self.db.delete("marker")
        async with asyncio.timeout(HANG_SECONDS):
            while not self.peek("marker"):
                await self.db.get("marker")
        await self.db.put("marker", "")


@asynccontextmanager
async def run_store(directory, *, settle=True):
    path = str(directory / "kvorum.sock")
    config = make_member_config(
        directory,
        listen_client_urls=(URL("unix", "", path),),
        advertise_client_urls=(URL("unix", "", path),),
    )
    member = make_inprocess_member(config)
    await member.start()
    try:
        publisher = RecordPublisher(member.server)
        publisher.vouch_until(math.inf)
        publisher.start()
        await poll_until((directory / "kvorum.mem").exists)
        async with AsyncClient(f"unix://{path}", timeout=HANG_SECONDS) as db:
            store = Store(member.server, db, path)
            if settle:
                await store.settle()
            yield store
    finally:
        await member.stop()


@async_test
async def test_writes_are_published_before_their_response(tmp_path):
    async with run_store(tmp_path) as store:
        await store.db.put("key", "small")
        assert store.peek("key") == b"small"
        await store.db.put("key", large := bytes(100_000))
        for _ in range(2):  # a large record follows when it is read again
            assert store.peek("key") is None
            await store.db.get("key")
            await store.settle()
        assert store.peek("key") == large
        await store.db.delete("key")
        assert store.peek("key") == MISSING


@async_test
async def test_large_transaction_leaves_no_old_record(tmp_path):
    async with run_store(tmp_path) as store:
        keys = list(map(str, range(50)))
        for key in keys:
            await store.db.put(key, "old")
        await store.db.commit(*(Put(key, "new") for key in keys))
        assert set(map(store.peek, keys)) == {None, b"new"}


@async_test
async def test_only_reads_of_the_current_revision_publish(tmp_path):
    async with run_store(tmp_path) as store:
        revision = await store.db.put("key", "old")
        await store.db.put("key", new := b"new")
        store.server.events.feed.reload_subscribers()  # withdraws everything
        for key in ("key", "other"):
            await store.db.get(key, revision=revision)
        await store.settle()
        assert (store.peek("key"), store.peek("other")) == (None, None)
        await store.db.commit(Get("key"), Get("other"))
        await store.settle()
        assert (store.peek("key"), store.peek("other")) == (new, MISSING)
        await store.db.put("other", "")
        assert store.peek("other") == b""


@async_test
async def test_large_delete_is_never_seen_in_part(tmp_path):
    async with run_store(tmp_path) as store:
        keys = [f"key/{number:04}" for number in range(5000)]
        await store.db.put_many(dict.fromkeys(keys, "old"))
        ends = keys[0], keys[-1]
        delete = asyncio.ensure_future(store.db.delete(prefix="key/"))
        while not delete.done():
            for key in ends:  # as if it was read in each pause of the delete
                store.server.events.on_key_read(key.encode())
            await asyncio.sleep(0)
            assert set(map(store.peek, ends)) != {b"old", MISSING}
        assert await delete == len(keys)
        assert b"old" not in map(store.peek, ends)


@pytest.mark.parametrize("event", [HealthEvent.DISPUTE_BEGAN, HealthEvent.DAMAGE_CONFIRMED])
@async_test
async def test_damage_withdraws_everything(tmp_path, event):
    async with run_store(tmp_path) as store:
        await store.db.put("key", "value")
        store.server.events.on_key_read(b"key")
        store.server.health.handle(event)
        assert store.peek("key") is None
        await asyncio.sleep(0)
        assert store.peek("key") is None, "an earlier read has published it again"


@async_test
async def test_stop_ends_the_memory_and_deletes_its_socket(tmp_path):
    async with run_store(tmp_path) as store:
        await store.db.put("key", "value")
    assert store.peek("key") is None
    assert not (tmp_path / "kvorum.mem").exists()


@async_test
async def test_memory_is_shared_after_a_shortage(tmp_path, monkeypatch):
    def fail(*_):
        monkeypatch.undo()
        raise OSError(errno.EMFILE, "too many open files")

    async with run_store(tmp_path, settle=False) as store:
        monkeypatch.setattr(os, "posix_fallocate", fail)
        await store.settle()


@async_test
async def test_requests_work_where_memory_is_forbidden(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EPERM, "not permitted")

    async with run_store(tmp_path, settle=False) as store:
        monkeypatch.setattr(os, "memfd_create", fail)
        await poll_until(lambda: store.peek("key") or not (tmp_path / "kvorum.mem").exists())
        await store.db.put("key", "value")
        assert (await store.db.get("key")).text == "value"
        assert store.peek("key") is None
