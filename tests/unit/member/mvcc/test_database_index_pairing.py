"""Tests that an index file is used only with the database that it was built from, and never with a
similar one."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from harness.store_steps import (
    list_revisions,
)
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend, Bucket
from kvorum._member.backend.bucket import INDEX_OWNER_KEY
from kvorum._member.backend.hash import hash_view
from kvorum._member.mvcc.store import Store
from kvorum._member.snap.bolt_convert import export_view_to_bolt
from kvorum._member.snap.bolt_export import BoltExporter
from kvorum._wire.bolt.reader import BoltFile

NO_LEASE = LeaseID(0)


def open_store(data_dir: Path) -> Store:
    data_dir.mkdir(exist_ok=True)
    store = Store(Backend(data_dir / "kvorum.mdb"))
    store.restore()
    return store


def put_keys(store: Store, *keys: bytes) -> None:
    for key in keys:
        store.put(key, b"of " + key, NO_LEASE)
    store.backend.commit_now()


def flush_index(store: Store) -> None:
    """Commit the backend and flush the index to disk."""
    store.backend.commit_now()
    store.index_manager.flush_blocking()


def is_index_trusted(data_dir: Path) -> bool:
    """Return whether startup reuses the index file, and check that the index is correct either
    way."""
    store = open_store(data_dir)
    trusted = store.index.disk is not None
    assert sorted(list_revisions(store.index, b"\0", b"\0")) == [
        rev for rev, _ in store.backend.scan(Bucket.KEY)
    ]
    store.backend.close()
    return trusted


def copy_index(source: Path, target: Path) -> None:
    shutil.copy(source / "index.mdb", target / "index.mdb")


def test_index_of_database_with_same_last_record_is_rejected(tmp_path: Path) -> None:
    for name in ("x", "z"):
        store = open_store(tmp_path / name)
        put_keys(store, name.encode(), b"last")
        flush_index(store)
        store.backend.close()
    copy_index(tmp_path / "x", tmp_path / "z")
    assert not is_index_trusted(tmp_path / "z")
    assert is_index_trusted(tmp_path / "x")


@pytest.mark.parametrize("restarted", ["both", "the copy"])
def test_index_of_diverged_database_is_rejected(tmp_path: Path, restarted: str) -> None:
    """One data directory is a copy of the other, so both start with the same ID. The test covers
    copying from both a stopped and a running member."""
    first, copy = tmp_path / "first", tmp_path / "copy"
    store = open_store(first)
    put_keys(store, b"shared")
    flush_index(store)
    if restarted == "both":
        store.backend.close()
    shutil.copytree(first, copy)
    if restarted == "both":
        store = open_store(first)
    put_keys(store, b"x", b"last")
    flush_index(store)
    store.backend.close()
    other = open_store(copy)
    assert other.index.disk is not None
    put_keys(other, b"z", b"last")
    flush_index(other)
    other.backend.close()
    for source, target in ((first, copy), (copy, first)):
        mixed_dir = tmp_path / f"with the index of {source.name}"
        shutil.copytree(target, mixed_dir)
        copy_index(source, mixed_dir)
        assert not is_index_trusted(mixed_dir)
        assert is_index_trusted(target)


def copy_crash_state(data_dir: Path, name: str) -> Path:
    """Copy the data directory to capture what would be on disk if the member crashed at this
    point."""
    return Path(shutil.copytree(data_dir, data_dir.with_name(name)))


def test_index_stays_trusted_after_crash_during_startup(tmp_path: Path) -> None:
    data_dir = tmp_path / "member"
    store = open_store(data_dir)
    put_keys(store, b"k")
    flush_index(store)
    store.backend.close()
    asyncio.run(check_each_crash_point(data_dir))


async def check_each_crash_point(data_dir: Path) -> None:
    store = Store(Backend(data_dir / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    assert store.index.disk is not None
    states = [copy_crash_state(data_dir, "nothing is committed")]
    await store.backend.commit()
    states.append(copy_crash_state(data_dir, "the database has its new id"))
    await store.index_manager.commit_database_id()
    states.append(copy_crash_state(data_dir, "the index has the new id"))
    store.put(b"more", b"", NO_LEASE)
    await store.index_manager.flush()
    states.append(copy_crash_state(data_dir, "the index was written"))
    store.backend.close()
    # A leader sends its index first and its database second. It keeps accepting writes in between,
    # so the database can be newer than the index.
    sent = copy_crash_state(states[-1], "received from a leader")
    copy_index(states[-2], sent)
    states.append(sent)
    for state in states:
        assert is_index_trusted(state), state.name
        assert is_index_trusted(state), f"{state.name}, after a second restart"


def test_database_id_is_excluded_from_hashes_and_bolt_exports(tmp_path: Path) -> None:
    store = open_store(tmp_path / "x")
    put_keys(store, b"k")
    with store.backend.read_view() as view:
        assert view.get(Bucket.META, INDEX_OWNER_KEY)
        before = hash_view(view)
        export_view_to_bolt(view, tmp_path / "written")
        (tmp_path / "streamed").write_bytes(b"".join(BoltExporter(view).iter_chunks()))
    for name in ("written", "streamed"):
        with BoltFile(tmp_path / name) as file:
            assert INDEX_OWNER_KEY not in dict(file.items(Bucket.META.encode()))
    store.restore()
    store.backend.commit_now()
    with store.backend.read_view() as view:
        assert hash_view(view) == before
    store.backend.close()
