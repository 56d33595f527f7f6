"""A view that knows how far a scan of the records has come."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING

from kvorum._common.progress import report_phase
from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import Bucket

if TYPE_CHECKING:
    from kvorum._member.backend.read_view import DatabaseView


class TrackedView:
    """A `DatabaseView` that reports each scan of the records as a phase.

    ``total`` is the number of records, or with ``in_bytes``, their estimated size. A bolt file does
    not store their number.
    """

    def __init__(self, inner: DatabaseView, total: int, *, in_bytes: bool = False) -> None:
        self.inner = inner
        self._total = max(total, 1)
        self._in_bytes = in_bytes
        self._done = 0
        self._passes = 0

    def measure(self) -> float:
        """Return the fraction of the records that the current scan has read."""
        return min(self._done / self._total, 1.0)

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self.inner.get(bucket, key)

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[KeyValuePair]]:
        chunks = self.inner.chunks(bucket, size, lo, hi)
        # All other buckets are small. A scan with a lower bound continues the previous one.
        return self._count(chunks, is_new_pass=not lo) if bucket == Bucket.KEY else chunks

    def _count(
        self, chunks: Iterator[list[KeyValuePair]], *, is_new_pass: bool
    ) -> Iterator[list[KeyValuePair]]:
        if is_new_pass:
            self._done = 0
            self._passes += 1
            suffix = f" (pass {self._passes})" if self._passes > 1 else ""
            report_phase(f"Reading the database{suffix}", self.measure)
        for chunk in chunks:
            self._done += (
                sum(map(len, chain.from_iterable(chunk))) if self._in_bytes else len(chunk)
            )
            yield chunk
