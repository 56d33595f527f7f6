"""Prepared deletes give the same history as etcd's, also if members are killed halfway."""

from __future__ import annotations

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from kvorum.member.api.rpc.large_deletes import PACED_KEYS
from tests.harness.cluster import start_cluster
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import DELETE_RANGE, HASH_KV, PUT, RANGE, TXN, Client, RpcFailed
from tests.harness.wait import wait_for

BATCH = 1000


def history_hash(member: Member) -> tuple[int, int]:
    with Client(member.endpoint).wait_connected() as client:
        response = client.call(HASH_KV)
        return response.header.revision, response.hash


def test_large_deletes_beside_etcd_and_killed_halfway(
    members: MemberFactory, kvorum: Path, new_etcd: Path, seed: int
) -> None:
    rng = random.Random(seed)
    cluster = [members(kvorum, name="a"), members(kvorum, name="b"), members(new_etcd, name="c")]
    start_cluster(cluster, f"--max-txn-ops={BATCH}", "--election-timeout=3000")
    a, b, etcd = cluster
    for receiver, victim in (a, None), (etcd, a), (a, b), (b, b):
        with Client(receiver.endpoint).wait_connected() as client, ThreadPoolExecutor() as pool:
            for start in range(0, PACED_KEYS, BATCH):
                puts = [{"request_put": {"key": b"k%d" % n}} for n in range(start, start + BATCH)]
                client.call(TXN, success=puts)
            delete = pool.submit(client.call, DELETE_RANGE, key=b"k", range_end=b"l")
            for _ in range(3):
                client.call(PUT, key=b"k%d" % rng.randrange(2 * PACED_KEYS))
            if victim is not None:
                time.sleep(rng.uniform(0, 0.05))
                victim.kill()
                victim.start()
            with suppress(*([RpcFailed] if victim else [])):
                assert delete.result().deleted >= PACED_KEYS
        wait_for(lambda: len(set(map(history_hash, cluster))) == 1, "equal histories")
        for member in a, b:
            with Client(member.endpoint).wait_connected() as client:
                left = client.call(RANGE, key=b"k", range_end=b"l", count_only=True).count
            assert left <= 3 or (delete.exception() and left >= PACED_KEYS)
