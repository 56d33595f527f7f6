"""``hashkv``, which computes the hash that members compare, for a database on disk."""

from __future__ import annotations

from pathlib import Path

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError, UsageError
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import resolve_database_path, translate_file_errors
from kvorum._cli.utl.printer import OutputField, check_output_format, print_fields
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._member.backend.read_view import DatabaseView
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.offline_reader import (
    hash_at_revision,
    read_compact_revision,
    read_last_revision,
)


def run_hashkv(invocation: Invocation) -> int:
    if len(invocation.args) != 1:
        raise UsageError(f"accepts 1 arg(s), received {len(invocation.args)}")
    check_output_format(invocation["write-out"])
    path = resolve_database_path(Path(invocation.args[0]))
    with (
        translate_file_errors(),
        show_progress("Opening the database"),
        open_database_readonly(path, invocation["timeout"]) as source,
    ):
        result = _compute_kv_hash(source.view, invocation["rev"])
    print_fields(
        [
            OutputField("Hash", "hash", "hash", result.hash),
            OutputField("Hash revision", "hashRevision", "hash revision", result.rev),
            OutputField(
                "Compact revision", "compactRevision", "compact revision", result.compact_rev
            ),
        ],
        invocation["write-out"],
    )
    return 0


def _compute_kv_hash(view: DatabaseView, revision: int) -> KeyValueHash:
    """Return the hash at ``revision``; 0 means the newest one."""
    compact_rev = read_compact_revision(view)
    # An empty store is at revision 1.
    newest = max(1, compact_rev, read_last_revision(view))
    if 0 < revision < compact_rev:
        raise CommandError("mvcc: required revision has been compacted")
    if revision > newest:
        raise CommandError("mvcc: required revision is a future revision")
    return hash_at_revision(view, revision or newest, compact_rev)
