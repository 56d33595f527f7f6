"""The objects in a large store, and how to write them quickly."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Iterable, Iterator
from functools import cache
from statistics import NormalDist, fmean
from typing import Final

from bench.loadgen.async_grpc_client import AsyncGrpcClient
from bench.loadgen.grpc_client import MAX_TXN_OPS, TXN, RpcError
from kvorum._wire.pb import etcdserverpb as pb

PREFIX: Final = b"objects/"
GROUPS: Final = 20
"""The keys are spread evenly over this many prefixes."""
DELETED_GROUP: Final = GROUPS - 1
DELETED_PREFIX: Final = b"%s%02d/" % (PREFIX, DELETED_GROUP)
"""The prefix for the large delete. Random puts and gets avoid it."""

MIN_VALUE_BYTES: Final = 300
MAX_VALUE_BYTES: Final = 1_000_000
LOG_SIZES: Final = NormalDist(math.log(2_600), 1.5)
"""The distribution of the logarithm of a value's size. The mean size is about 8 KB."""
SIZE_COUNT: Final = 65_521
"""The length of the table of sizes. It is prime, so that every prefix gets all sizes."""
POOL_BYTES: Final = 32 << 20

TXN_BYTES: Final = 128 << 10
"""A transaction ends when its values reach this size. Even with the largest value, it stays below
the request limit. Larger ones would inflate etcd's memory, which holds 5,000 log entries."""
WRITES_IN_FLIGHT: Final = 32
WRITE_ATTEMPTS: Final = 20
"""On a busy machine, writing at full speed can cause timeouts and elections."""
WRITE_TIMEOUT_SECONDS: Final = 600.0

Pair = tuple[bytes, bytes]


def make_key(number: int) -> bytes:
    """Return an object's key. Consecutive numbers are far apart in the order of the keys."""
    return b"%s%02d/%08x" % (PREFIX, number % GROUPS, number * 0x9E3779B1 & 0xFFFFFFFF)


def pick_key(objects: int) -> bytes:
    """Return a random key that exists even after the large delete."""
    number = random.randrange(objects)
    return make_key(number - 1 if number % GROUPS == DELETED_GROUP else number)


@cache
def _get_pool() -> bytes:
    return random.randbytes(POOL_BYTES + MAX_VALUE_BYTES)


def make_value(size: int) -> bytes:
    start = int(random.random() * POOL_BYTES)
    return _get_pool()[start : start + size]


def _list_sizes() -> list[int]:
    sizes = (math.exp(LOG_SIZES.inv_cdf((n + 0.5) / SIZE_COUNT)) for n in range(SIZE_COUNT))
    clamped = [min(max(int(size), MIN_VALUE_BYTES), MAX_VALUE_BYTES) for size in sizes]
    random.Random(0).shuffle(clamped)
    return clamped


class Dataset:
    """Objects that are written once, and a third of them again. That makes ``gigabytes`` in total,
    of which a compaction can delete a quarter."""

    def __init__(self, gigabytes: float, value_bytes: int | None) -> None:
        self._sizes = [value_bytes] if value_bytes else _list_sizes()
        self.objects = max(GROUPS, int(gigabytes * 1e9 * 3 / 4 / fmean(self._sizes)))
        self.overwritten = range(0, self.objects, 3)
        self.deleted = range(DELETED_GROUP, self.objects, GROUPS)

    def iter_pairs(self, numbers: Iterable[int]) -> Iterator[Pair]:
        for number in numbers:
            yield make_key(number), make_value(self._sizes[number % len(self._sizes)])


def write_pairs(port: int, pairs: Iterable[Pair], puts_per_txn: int = MAX_TXN_OPS) -> None:
    asyncio.run(_write_transactions(port, _iter_transactions(pairs, puts_per_txn)))


def _iter_transactions(pairs: Iterable[Pair], puts_per_txn: int) -> Iterator[pb.TxnRequest]:
    txn, size = pb.TxnRequest(), 0
    for key, value in pairs:
        put = txn.success.add().request_put
        put.key, put.value = key, value
        size += len(value)
        if size >= TXN_BYTES or len(txn.success) == puts_per_txn:
            yield txn
            txn, size = pb.TxnRequest(), 0
    if txn.success:
        yield txn


async def _write_transactions(port: int, transactions: Iterator[pb.TxnRequest]) -> None:
    client = await AsyncGrpcClient.connect(port)

    async def write_some() -> None:
        for txn in transactions:
            await _write_with_retries(client, txn)

    try:
        await asyncio.gather(*(write_some() for _ in range(WRITES_IN_FLIGHT)))
    finally:
        client.close()


async def _write_with_retries(client: AsyncGrpcClient, txn: pb.TxnRequest) -> None:
    for attempt in range(1, WRITE_ATTEMPTS + 1):
        try:
            await client.call(TXN, txn, pb.TxnResponse, limit_seconds=WRITE_TIMEOUT_SECONDS)
        except RpcError:
            if client.error or attempt == WRITE_ATTEMPTS:
                raise
            await asyncio.sleep(1)
        else:
            return
