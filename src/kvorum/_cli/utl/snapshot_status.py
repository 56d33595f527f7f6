"""``snapshot status``, which shows what a backup contains."""

from __future__ import annotations

from pathlib import Path

import google_crc32c

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import resolve_database_path, translate_file_errors
from kvorum._cli.utl.printer import OutputField, check_output_format, print_fields
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.types import KeyValuePair
from kvorum._hosting.provisioning.source_database import SourceDatabase, open_database_readonly
from kvorum._member.backend import Bucket
from kvorum._member.backend.hash import extend_crc
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.revision import REV_KEY_LEN, main_revision

_CHUNK_RECORDS = 500


def run_snapshot_status(invocation: Invocation) -> int:
    if len(invocation.args) != 1:
        raise CommandError("snapshot status requires exactly one argument", EXIT_BAD_ARGS)
    path = resolve_database_path(Path(invocation.args[0]))
    check_output_format(invocation["write-out"])
    with (
        translate_file_errors(),
        show_progress("Opening the database"),
        open_database_readonly(path, invocation["timeout"]) as source,
    ):
        fields = _compute_snapshot_status(source)
    print_fields(fields, invocation["write-out"])
    return 0


def _compute_snapshot_status(source: SourceDatabase) -> list[OutputField]:
    keys = _LiveKeyTracker()
    crc = 0
    # To match etcdutl's hash, sort the buckets by name.
    for bucket in sorted(Bucket):
        crc = int(google_crc32c.extend(crc, bucket.encode()))
        for chunk in source.view.chunks(bucket, _CHUNK_RECORDS):
            crc = extend_crc(crc, chunk)
            if bucket is Bucket.KEY:
                keys.add_records(chunk)
    keys.live.discard(b"")  # the record with which a restore raises the revision
    version = (source.view.get(Bucket.META, b"storageVersion") or b"").decode()
    return [
        OutputField("Hash", "hash", "hash", crc, f"{crc:x}"),
        OutputField("Revision", "revision", "revision", keys.revision),
        OutputField("Keys", "totalKey", "total keys", len(keys.live)),
        OutputField("Size", "totalSize", "total size", source.size, format_byte_size(source.size)),
        OutputField("Version", "version", "version", version),
    ]


class _LiveKeyTracker:
    """Finds the keys that exist at the newest revision. All records must be added in order."""

    def __init__(self) -> None:
        self.live: set[bytes] = set()
        self.revision = 0

    def add_records(self, chunk: list[KeyValuePair]) -> None:
        self.revision = main_revision(chunk[-1][0])
        revisions, records = zip(*chunk, strict=True)
        # Most parts of a database contain no deletions, so the records need not be checked one by
        # one.
        if set(map(len, revisions)) == {REV_KEY_LEN}:
            self.live.update(map(decode_key, records))
            return
        for revision, record in chunk:
            if len(revision) == REV_KEY_LEN:
                self.live.add(decode_key(record))
            else:
                self.live.discard(decode_key(record))
