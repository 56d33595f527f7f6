"""The MVCC store and etcd compute the same HashKV for the same random history.

The hash covers every byte of every record, so equal hashes imply equal revisions, versions and
encodings. etcd 3.5.1 rejects HashKV at the compaction revision, so only later revisions are
compared.
"""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from harness.compaction_runner import run_compaction
from harness.grpc_client import COMPACT, HASH_KV, LEASE_GRANT, RANGE, TXN, GrpcClient
from harness.member_process import MemberFactory
from harness.server_binaries import EtcdBinaries
from harness.store_steps import (
    count_keys,
    delete_range,
    list_records,
)
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend
from kvorum._member.mvcc.store import Store
from kvorum._wire.pb import etcdserverpb as pb

KEYS = [b"k%d" % i for i in range(12)]
LEASE_IDS = [0, 0, 0, 7, 2**62 + 5, -3]
STEP_COUNT = 150


class MvccStoreEtcdComparator:
    """Apply the same requests to a `Store` and to etcd, and compare the results."""

    def __init__(self, path: Path, client: GrpcClient, rng: random.Random) -> None:
        self.client = client
        self.rng = rng
        backend = Backend(path / "kvorum.mdb", loop=asyncio.get_running_loop())
        self.store = Store(backend)
        self.store.restore()
        for lease in set(LEASE_IDS) - {0}:
            client.call(LEASE_GRANT, ID=lease, TTL=100_000)

    def run_random_txn(self) -> None:
        """Apply a transaction with up to four operations on distinct keys."""
        rng, txn = self.rng, self.store.begin_write()
        unused_keys = rng.sample(KEYS, k=len(KEYS))
        ops = []
        for _ in range(rng.randint(1, 4)):
            key = unused_keys.pop()
            if rng.random() < 0.65:
                value, lease = rng.choice([b"", b"v" * rng.randint(1, 400)]), rng.choice(LEASE_IDS)
                ops.append(
                    pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))
                )
                txn.put(key, value, LeaseID(lease))
            else:
                ops.append(pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key)))
                txn.delete_key(key)
        response = self.client.call(TXN, success=ops)
        assert response.header.revision == txn.end()

    def delete_range(self) -> None:
        key, end = sorted(self.rng.sample(KEYS, 2))
        end = self.rng.choice([end, end, b"\x00"])
        request = pb.DeleteRangeRequest(key=key, range_end=end)
        response = self.client.call(TXN, success=[pb.RequestOp(request_delete_range=request)])
        txn = self.store.begin_write()
        assert response.responses[0].response_delete_range.deleted == delete_range(txn, key, end)
        assert response.header.revision == txn.end()

    async def compact(self) -> None:
        min_rev = max(self.store.compact_rev + 1, 2)
        if min_rev > self.store.rev:
            return
        rev = self.rng.randint(min_rev, self.store.rev)
        physical = self.rng.random() < 0.5
        self.client.call(COMPACT, revision=rev, physical=physical)
        job = self.store.compact(rev)
        if physical:
            await run_compaction(job, sleep=0)

    async def compare_hashes(self) -> None:
        store = self.store
        store.hashes.clear()  # etcd 3.5.1 does not cache compaction hashes
        min_rev = max(store.compact_rev + 1, 2)
        for rev in {
            0,
            *(self.rng.randint(min_rev, store.rev) for _ in range(3) if min_rev <= store.rev),
        }:
            expected = self.client.call(HASH_KV, revision=rev)
            actual, current = await store.hash_kv(rev)
            assert (actual.hash, actual.compact_rev) == (
                expected.hash,
                expected.compact_revision,
            ), rev
            assert current == expected.header.revision

    def compare_range(self) -> None:
        rev = self.rng.randint(max(self.store.compact_rev, 1), self.store.rev)
        limit = self.rng.randint(0, 4)
        expected = self.client.call(RANGE, key=b"k", range_end=b"\x00", revision=rev, limit=limit)
        actual = list_records(self.store, b"k", b"\x00", rev=rev, limit=limit)
        assert [kv.SerializeToString() for kv in expected.kvs] == actual
        assert (expected.count, expected.header.revision) == (
            count_keys(self.store, b"k", b"\x00", rev),
            self.store.rev,
        )


@pytest.mark.parametrize("seed", [11])
def test_hash_kv_matches_etcd_for_random_history(
    tmp_path: Path, etcd35: EtcdBinaries, members: MemberFactory, seed: int
) -> None:
    async def scenario(client: GrpcClient) -> None:
        rng = random.Random(seed)
        comparator = MvccStoreEtcdComparator(tmp_path, client, rng)
        for _ in range(STEP_COUNT):
            roll = rng.random()
            if roll < 0.75:
                comparator.run_random_txn()
            elif roll < 0.85:
                comparator.delete_range()
            elif roll < 0.9:
                await comparator.compact()
            else:
                await comparator.compare_hashes()
            comparator.compare_range()
        await comparator.compare_hashes()
        comparator.store.backend.close()

    member = members(etcd35.etcd, flags=["--unsafe-no-fsync"]).start()
    with GrpcClient(member.endpoint) as client:
        asyncio.run(scenario(client.wait_connected()))
