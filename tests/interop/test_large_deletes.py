"""Tests that deleting a large range produces the same history as in etcd, even if members are
killed partway through."""

from __future__ import annotations

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from harness.grpc_client import (
    DELETE_RANGE,
    HASH_KV,
    PUT,
    RANGE,
    TXN,
    GrpcClient,
    RpcFailedError,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster

BATCH_SIZE = 1000
KEY_COUNT = 20_000  # more than one run of tombstones


def fetch_history_hash(member: MemberProcess) -> tuple[int, int]:
    with GrpcClient(member.endpoint).wait_connected() as client:
        response = client.call(HASH_KV)
        return response.header.revision, response.hash


def test_large_deletes_match_etcd_despite_crashes(
    members: MemberFactory, kvorum: Path, etcd37_binary: Path, seed: int
) -> None:
    rng = random.Random(seed)
    cluster = [
        members(kvorum, name="a"),
        members(kvorum, name="b"),
        members(etcd37_binary, name="c"),
    ]
    start_cluster(cluster, f"--max-txn-ops={BATCH_SIZE}", "--election-timeout=3000")
    a, b, etcd = cluster
    for receiver, victim in (a, None), (etcd, a), (a, b), (b, b):
        with GrpcClient(receiver.endpoint).wait_connected() as client, ThreadPoolExecutor() as pool:
            for start in range(0, KEY_COUNT, BATCH_SIZE):
                puts = [
                    {"request_put": {"key": b"k%d" % n}} for n in range(start, start + BATCH_SIZE)
                ]
                client.call(TXN, success=puts)
            delete = pool.submit(client.call, DELETE_RANGE, key=b"k", range_end=b"l")
            for _ in range(3):
                client.call(PUT, key=b"k%d" % rng.randrange(2 * KEY_COUNT))
            if victim is not None:
                time.sleep(rng.uniform(0, 0.05))
                victim.kill()
                victim.start()
            with suppress(*([RpcFailedError] if victim else [])):
                assert delete.result().deleted >= KEY_COUNT
        wait_for(lambda: len(set(map(fetch_history_hash, cluster))) == 1, "equal histories")
        for member in a, b:
            with GrpcClient(member.endpoint).wait_connected() as client:
                remaining = client.call(RANGE, key=b"k", range_end=b"l", count_only=True).count
            assert remaining <= 3 or (delete.exception() and remaining >= KEY_COUNT)
