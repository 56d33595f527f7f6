"""Exports a backend as a bolt file in a separate process: ``python -m
kvorum.member.snap.export_subprocess``.

Exporting a gigabyte takes several seconds of CPU time. In a thread of the member, this would
compete with the event loop for the interpreter. A separate process can use another CPU core.

Arguments: the path of the database, and the size of its memory map in bytes. Standard output: an
empty line once the view is open (until then, the member must not replace the file); then a line of
JSON with the size of the bolt file in bytes and the content of the metadata buckets in hex; then
the bolt file.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Final

from kvorum.member.backend import Bucket, ReadView
from kvorum.member.backend.cross_process_reader import open_readonly_view
from kvorum.member.snap.bolt_export import BoltExporter

METADATA_BUCKETS: Final = (Bucket.META, Bucket.CLUSTER, Bucket.MEMBERS, Bucket.MEMBERS_REMOVED)
"""The buckets that the member needs to describe the file: applied index, term, cluster, members."""
NICENESS: Final = 5
"""Gives priority to the member's own process, but leaves some CPU time for this one."""

BucketContents = dict[str, dict[bytes, bytes]]
"""The keys and values of buckets, by bucket name."""


def read_metadata_buckets(view: ReadView) -> BucketContents:
    """Return all keys and values of the buckets in `METADATA_BUCKETS`."""
    return {bucket.value: dict(view.items(bucket)) for bucket in METADATA_BUCKETS}


def encode_export_header(size: int, contents: BucketContents) -> bytes:
    """Encode the second line of the output. ``size`` is the size of the bolt file in bytes."""
    buckets = {
        name: {key.hex(): value.hex() for key, value in items.items()}
        for name, items in contents.items()
    }
    return json.dumps({"size": size, "buckets": buckets}).encode() + b"\n"


def decode_export_header(line: bytes) -> tuple[int, BucketContents]:
    """Decode a line from `encode_export_header`: the size of the bolt file, and the metadata
    buckets.

    Raises ValueError for any other line, such as an empty one from a process that has exited.
    """
    fields = json.loads(line)
    try:
        size, buckets = fields["size"], fields["buckets"]
    except (KeyError, TypeError) as error:
        raise ValueError(f"not the header of a file: {line[:100]!r}") from error
    contents = {
        name: {bytes.fromhex(key): bytes.fromhex(value) for key, value in items.items()}
        for name, items in buckets.items()
    }
    return size, contents


def main(path: str, map_size: str) -> None:
    """Write the complete output.

    Raises BackendError if the database cannot be read, and BrokenPipeError if the member has
    stopped reading.
    """
    os.nice(NICENESS)
    with open_readonly_view(Path(path), int(map_size)) as view:
        # From here on, the view prevents LMDB from reusing any page that belongs to it.
        _write_stdout(b"\n")
        # There is no need for pauses, because this process has no event loop.
        export = BoltExporter(view, yield_gil=lambda: None)
        _write_stdout(encode_export_header(export.size, read_metadata_buckets(view)))
        for chunk in export.iter_chunks():
            _write_stdout(chunk)


def _write_stdout(data: bytes) -> None:
    remaining = memoryview(data)
    while remaining:
        # A pipe may accept only part of the data.
        remaining = remaining[os.write(1, remaining) :]


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except BrokenPipeError:
        sys.exit(1)
