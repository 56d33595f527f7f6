"""Runs the store's stepwise reads and writes to their end, for tests that need no pauses."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, TypeVar

from kvorum._common.types import RevKey
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.index.key_index import live_revisions
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.revision import rev_lower_bound
from kvorum._member.mvcc.store import WriteTxn
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._member.server.kv.range_requests import read_range
from kvorum._wire.pb import etcdserverpb as pb

T = TypeVar("T")


def run_steps(steps: Generator[Any, None, T]) -> T:
    """Return the result of the steps. Raise an error for which they would wait for a repair."""
    while True:
        try:
            step = next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result
        if isinstance(step, CorruptRecordError):
            raise step


def delete_range(write: WriteTxn, key: bytes, end: bytes) -> int:
    return run_steps(write.delete_range(key, end)) if end else write.delete_key(key)


def execute_range(store: StoreReader, request: pb.RangeRequest) -> bytes:
    """Return a RangeResponse without its header."""
    return b"".join(run_steps(read_range(store.snapshot(request.revision), request)))


def list_records(
    store: StoreReader, key: bytes, end: bytes, *, limit: int = 0, rev: int = 0
) -> list[bytes]:
    request = pb.RangeRequest(key=key, range_end=end, limit=limit, revision=rev)
    response = pb.RangeResponse.FromString(execute_range(store, request))
    return [kv.SerializeToString() for kv in response.kvs]


def count_keys(store: StoreReader, key: bytes, end: bytes, rev: int = 0) -> int:
    request = pb.RangeRequest(key=key, range_end=end, revision=rev, count_only=True)
    return pb.RangeResponse.FromString(execute_range(store, request)).count


def list_revisions(
    index: LayeredIndex, key: bytes, end: bytes, rev: int = 1 << 62, **options: Any
) -> list[RevKey]:
    """Return the revisions that the live keys of a range had at ``rev``, or have now."""
    batches = index.iter_batches(key, end, rev_lower_bound(rev + 1), **options)
    return [key_rev for _, entries in batches for key_rev in live_revisions(entries)]
