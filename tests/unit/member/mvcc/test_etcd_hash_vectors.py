"""Replay a fixed history, and compare its hashes and records with those of etcd 3.5.1 and 3.7.1."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.async_runner import async_test
from harness.compaction_runner import run_compaction
from harness.store_steps import (
    delete_range,
    list_records,
)
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend
from kvorum._member.mvcc.store import Store

LEASE = LeaseID(0x5A4AA206751F080E)
NO_LEASE = LeaseID(0)
OTHER_LEASE = LeaseID(7)

HASHED_REVISIONS = (5, 9, 12, 13, 16, 17, 18)
HASHES_BY_COMPACT_REV = {
    -1: (1354615498, 862784615, 1002648115, 1064010738, 3450274260, 2805456232, 4034095105),
    8: (None, None, None, 2513170792, 108333567, 1355101737, 1869997517),
    12: (None, None, None, 3303712598, 2443537888, 2409683811, 242056946),
    14: (None, None, None, None, 290043756, 1859289455, 1737836500),
    17: (None, None, None, None, None, None, 65771693),
    18: (None, None, None, None, None, None, 65771693),
}
RECORD_COUNTS = {8: 18, 12: 15, 14: 13, 17: 11, 18: 10}
COMPACTION_HASHES = {
    8: (1462949628, -1),
    12: (4139372481, 8),
    14: (18060300, 12),
    17: (1859289455, 14),
    18: (65771693, 17),
}


def write_history(store: Store) -> None:
    for i in range(5):
        store.put(b"a%d" % i, b"v%d" % i, NO_LEASE)
    store.put(b"a0", b"v0b", NO_LEASE)
    delete_key(store, b"a1")
    delete_key(store, b"a1")
    store.put(b"a1", b"again", NO_LEASE)
    store.put(b"l1", b"x", LEASE)
    store.put(b"l0", b"y", LEASE)
    txn = store.begin_write()
    txn.put(b"t1", b"1", NO_LEASE)
    txn.put(b"t2", b"2", NO_LEASE)
    assert delete_range(txn, b"a2", b"a4") == 2
    assert txn.end() == 12
    store.put(b"t3", b"", NO_LEASE)
    store.put(b"z", b"1", OTHER_LEASE)
    store.put(b"y", b"1", OTHER_LEASE)
    store.put(b"z", b"2", NO_LEASE)
    delete_key(store, b"y")
    store.put(b"empty", b"", NO_LEASE)
    assert store.rev == 18


def delete_key(store: Store, key: bytes) -> None:
    txn = store.begin_write()
    txn.delete_key(key)
    txn.end()


async def open_store(path: Path) -> Store:
    store = Store(Backend(path / "kvorum.mdb", loop=asyncio.get_running_loop()))
    store.restore()
    return store


async def check_hashes(store: Store, compact_rev: int) -> None:
    for rev, expected in zip(HASHED_REVISIONS, HASHES_BY_COMPACT_REV[compact_rev], strict=True):
        if expected is not None:
            value, current = await store.hash_kv(rev)
            assert (value.hash, value.compact_rev, current) == (expected, compact_rev, 18), rev
    value, _ = await store.hash_kv(0)
    assert value.hash == HASHES_BY_COMPACT_REV[compact_rev][-1]


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("physical", [False, True])
@async_test
async def test_hash_kv_matches_etcd(tmp_path: Path, restart: bool, physical: bool) -> None:
    store = await open_store(tmp_path)
    write_history(store)
    await check_hashes(store, -1)
    for rev in (8, 12, 14, 17, 18):
        job = store.compact(rev)
        store.hashes.clear()
        if physical:
            await run_compaction(job, batch_limit=1, sleep=0)
            store.hashes.clear()
        if restart:
            store.backend.close()
            store = await open_store(tmp_path)
        await check_hashes(store, rev)
        record_count = sum(1 for _ in store.backend.scan("key"))
        assert record_count == (RECORD_COUNTS[rev] if physical else 20)
    store.backend.close()


@async_test
async def test_hash_kv_at_compact_revision_returns_compaction_hash(tmp_path: Path) -> None:
    store = await open_store(tmp_path)
    write_history(store)
    for rev in COMPACTION_HASHES:
        await run_compaction(store.compact(rev), sleep=0)
    for rev, (expected, previous) in COMPACTION_HASHES.items():
        value, current = await store.hash_kv(rev)
        assert (value, current) == ((expected, previous, rev), 18)
    store.backend.close()


@async_test
async def test_compaction_hash_matches_etcd_when_all_keys_were_deleted(tmp_path: Path) -> None:
    """Although every key has been deleted, the compaction still keeps some revisions, namely the
    tombstones. The expected hash comes from etcd 3.7.1."""
    store = await open_store(tmp_path)
    store.put(b"m", b"b", NO_LEASE)
    store.put(b"n", b"b", NO_LEASE)
    txn = store.begin_write()
    assert delete_range(txn, b"a", b"\0") == 2
    assert txn.end() == 4
    await run_compaction(store.compact(3), sleep=0)
    store.put(b"a", b"b", NO_LEASE)
    await run_compaction(store.compact(4), sleep=0)
    value, _ = await store.hash_kv(4)
    assert value == (3786511183, 3, 4)
    store.backend.close()


@pytest.fixture
def populated_store(tmp_path: Path) -> Iterator[Store]:
    store = Store(Backend(tmp_path / "kvorum.mdb"))
    write_history(store)
    yield store
    store.backend.close()


def test_record_bytes_match_etcd(populated_store: Store) -> None:
    tombstone = bytes.fromhex("00000000000000085f000000000000000074")
    assert populated_store.backend.get("key", tombstone) == bytes.fromhex("0a026131")
    with_lease = bytes.fromhex("0a026c31100a180a20012a0178308e90fca8e7c0a8a55a")
    assert list_records(populated_store, b"l1", b"") == [with_lease]
    overwritten = bytes.fromhex("0a02613010021807" + "20022a03763062")
    assert populated_store.get(b"a0") == overwritten


@async_test
async def test_finished_compaction_marker_matches_etcd(tmp_path: Path) -> None:
    store = await open_store(tmp_path)
    write_history(store)
    await run_compaction(store.compact(18), sleep=0)
    marker = store.backend.get("meta", b"finishedCompactRev")
    assert marker == bytes.fromhex("00000000000000125f0000000000000000")
    store.backend.close()


@async_test
async def test_key_recreated_in_one_txn_is_excluded_from_keep_set(
    tmp_path: Path,
) -> None:
    """A transaction can delete a key and put it again if the delete range is open-ended.

    The expected hash comes from sending the same requests to etcd 3.7.1.
    """
    store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
    for value in (b"1", b"2", b"3"):
        store.put(b"k", value, NO_LEASE)
    await run_compaction(store.compact(3), sleep=0)
    txn = store.begin_write()
    delete_range(txn, b"k", b"\0")
    txn.put(b"k", b"4", NO_LEASE)
    txn.end()
    value, _ = await store.hash_kv()
    assert (value.hash, value.compact_rev) == (871092359, 3)
    store.backend.close()
