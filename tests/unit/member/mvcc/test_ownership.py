"""An index is believed only beside its own database, however alike two databases are."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from kvorum.common.bolt.reader import BoltFile
from kvorum.common.types import LeaseID
from kvorum.member.backend import Backend, Bucket
from kvorum.member.backend.bucket import INDEX_OWNER
from kvorum.member.backend.hash import hash_view
from kvorum.member.mvcc import stored
from kvorum.member.mvcc.store import Store
from kvorum.member.snap.bolt_export import BoltExport
from kvorum.member.snap.convert import write_bolt

NO_LEASE = LeaseID(0)


def opened(folder: Path) -> Store:
    folder.mkdir(exist_ok=True)
    store = Store(Backend(folder / "kvorum.mdb"))
    store.restore()
    return store


def put(store: Store, *keys: bytes) -> None:
    for key in keys:
        store.put(key, b"of " + key, NO_LEASE)
    store.backend.commit_now()


def write(store: Store) -> None:
    """Have the index written."""
    store.backend.commit_now()
    store.indexer.write_now()


def is_believed(folder: Path) -> bool:
    """Whether a start takes the index as it is. In any case its keys must be right."""
    store = opened(folder)
    believed = store.index.stored is not None
    assert sorted(store.index.range(b"\0", b"\0")) == [
        rev for rev, _ in store.backend.scan(Bucket.KEY)
    ]
    store.backend.close()
    return believed


def move_index(source: Path, target: Path) -> None:
    shutil.copy(source / "index.mdb", target / "index.mdb")


def test_two_databases_that_end_alike(tmp_path: Path) -> None:
    for name in ("x", "z"):
        store = opened(tmp_path / name)
        put(store, name.encode(), b"last")
        write(store)
        store.backend.close()
    move_index(tmp_path / "x", tmp_path / "z")
    assert not is_believed(tmp_path / "z")
    assert is_believed(tmp_path / "x")


@pytest.mark.parametrize("restarted", ["both", "the copy"])
def test_copies_that_went_on_by_themselves(tmp_path: Path, restarted: str) -> None:
    """They had the same id when they were copied, perhaps while a member was running."""
    first, copy = tmp_path / "first", tmp_path / "copy"
    store = opened(first)
    put(store, b"shared")
    write(store)
    if restarted == "both":
        store.backend.close()
    shutil.copytree(first, copy)
    if restarted == "both":
        store = opened(first)
    put(store, b"x", b"last")
    write(store)
    store.backend.close()
    other = opened(copy)
    assert other.index.stored is not None
    put(other, b"z", b"last")
    write(other)
    other.backend.close()
    for source, target in ((first, copy), (copy, first)):
        here = tmp_path / f"with the index of {source.name}"
        shutil.copytree(target, here)
        move_index(source, here)
        assert not is_believed(here)
        assert is_believed(target)


def crashed(folder: Path, name: str) -> Path:
    """What a start would find if the member died now."""
    return Path(shutil.copytree(folder, folder.with_name(name)))


@pytest.mark.parametrize("former", ["this release", "one without ids"])
def test_a_start_that_dies_at_any_point(tmp_path: Path, former: str) -> None:
    folder = tmp_path / "member"
    store = opened(folder)
    put(store, b"k")
    write(store)
    store.backend.close()
    if former == "one without ids":
        forget_ids(folder)
    asyncio.run(die_at_each_point(folder))


async def die_at_each_point(folder: Path) -> None:
    store = Store(Backend(folder / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    assert store.index.stored is not None
    states = [crashed(folder, "nothing is committed")]
    await store.backend.commit()
    states.append(crashed(folder, "the database has its new id"))
    await store.indexer.own()
    states.append(crashed(folder, "the index has it, too"))
    store.put(b"more", b"", NO_LEASE)
    await store.indexer.write()
    states.append(crashed(folder, "the index was written"))
    store.backend.close()
    # A leader sends its index first, and goes on meanwhile.
    sent = crashed(states[-1], "received from a leader")
    move_index(states[-2], sent)
    states.append(sent)
    for state in states:
        assert is_believed(state), state.name
        assert is_believed(state), f"{state.name}, at the next start"


def forget_ids(folder: Path) -> None:
    """Make both files look as a release without ids has left them."""
    store = opened(folder)
    store.backend.delete(Bucket.META, INDEX_OWNER)
    file = store.backend.derived
    file.write(lambda tables: tables[stored.META].delete([b"owner"]))
    store.backend.close()


def test_an_index_without_an_id_is_believed_only_once(tmp_path: Path) -> None:
    """By the database that has none either, after an upgrade."""
    for name in ("x", "z"):
        store = opened(tmp_path / name)
        put(store, name.encode(), b"last")
        write(store)
        store.backend.close()
        forget_ids(tmp_path / name)
    foreign = crashed(tmp_path / "z", "foreign")
    asyncio.run(start_and_stop(tmp_path / "x"))
    move_index(foreign, tmp_path / "x")
    assert not is_believed(tmp_path / "x")


async def start_and_stop(folder: Path) -> None:
    store = Store(Backend(folder / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    assert store.index.stored is not None
    await store.indexer.own()
    store.backend.close()


def test_hashes_and_files_for_etcd_have_no_id(tmp_path: Path) -> None:
    store = opened(tmp_path / "x")
    put(store, b"k")
    with store.backend.read_view() as view:
        assert view.get(Bucket.META, INDEX_OWNER)
        before = hash_view(view)
        write_bolt(view, tmp_path / "written")
        (tmp_path / "streamed").write_bytes(b"".join(BoltExport(view).pieces()))
    for name in ("written", "streamed"):
        with BoltFile(tmp_path / name) as file:
            assert INDEX_OWNER not in dict(file.items(Bucket.META.encode()))
    store.restore()
    store.backend.commit_now()
    with store.backend.read_view() as view:
        assert hash_view(view) == before
    store.backend.close()
