"""Exports a backend as a bolt file in a separate process.

Exporting a gigabyte takes several seconds of CPU time. In a thread of the member, this would
compete with the event loop for the interpreter. A separate process can use another CPU core.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from kvorum._member.backend import Bucket, ReadView
from kvorum._member.backend.cross_process_reader import open_readonly_view
from kvorum._member.snap.bolt_export import BoltExporter

METADATA_BUCKETS: Final = (Bucket.META, Bucket.CLUSTER, Bucket.MEMBERS, Bucket.MEMBERS_REMOVED)
"""The buckets that the member needs to describe the file: applied index, term, cluster, members."""

BucketContents = dict[str, dict[bytes, bytes]]
"""The keys and values of buckets, by bucket name."""


def read_metadata_buckets(view: ReadView) -> BucketContents:
    """Return all keys and values of the buckets in `METADATA_BUCKETS`."""
    return {bucket.value: dict(view.items(bucket)) for bucket in METADATA_BUCKETS}


def export_database(path: Path, map_size: int) -> Iterator[Any]:
    """Yield None once the view is open. Until then, the member must not replace the file. Then
    yield the size of the bolt file in bytes together with its metadata buckets, and then its
    chunks. Raises BackendError."""
    with open_readonly_view(path, map_size) as view:
        # From here on, the view prevents LMDB from reusing any page that belongs to it.
        yield None
        # There is no need for pauses, because this process has no event loop.
        export = BoltExporter(view, yield_gil=lambda: None)
        yield export.size, read_metadata_buckets(view)
        yield from export.iter_chunks()
