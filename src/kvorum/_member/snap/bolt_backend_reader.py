"""Reads a bolt file through the same interface as Kvorum's own database."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from operator import itemgetter
from typing import Final

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import CHUNK_BYTES
from kvorum._wire.bolt.reader import BoltFile

ITEMS_PER_BATCH: Final = 2000
"""The number of records to read at a time when searching for one."""

_get_value: Final = itemgetter(1)


class BoltView:
    """A bolt file as a `DatabaseView`. A missing bucket is treated as empty."""

    def __init__(self, file: BoltFile) -> None:
        self._file = file
        self._buckets = set(file.buckets())

    def get(self, bucket: str, key: bytes) -> bytes | None:
        # This reads the whole bucket, but it is used only for small ones, such as ``meta``.
        return dict(chain.from_iterable(self.chunks(bucket, ITEMS_PER_BATCH))).get(key)

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[KeyValuePair]]:
        name = bucket.encode()
        batch: list[KeyValuePair] = []
        batch_bytes = 0
        for leaf in self._file.iter_leaves(name) if name in self._buckets else ():
            if leaf and leaf[0][0] < lo:
                leaf = [item for item in leaf if item[0] >= lo]
            if hi is not None and leaf and leaf[-1][0] >= hi:
                batch += [item for item in leaf if item[0] < hi]
                break
            batch += leaf
            batch_bytes += sum(map(len, map(_get_value, leaf)))
            if len(batch) >= size or batch_bytes >= CHUNK_BYTES:
                yield batch
                batch, batch_bytes = [], 0
        if batch:
            yield batch
