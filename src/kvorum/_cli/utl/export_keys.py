"""``export``, which prints the keys of a backup, of a stopped member, or of an archive at any
time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.go_format import encode_lossless
from kvorum._cli.framework.key_export import check_export_format, export_key_values
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import resolve_database_path, translate_file_errors
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._member.backend.read_view import DatabaseView
from kvorum._member.mvcc.offline_reader import read_live_records
from kvorum._wire.pb import mvccpb


def run_export(invocation: Invocation) -> int:
    if not 1 <= len(invocation.args) <= 2:
        raise CommandError(
            "export takes one file, directory or archive and, optionally, one key prefix",
            EXIT_BAD_ARGS,
        )
    check_export_format(invocation["as"])
    prefix = encode_lossless(invocation.args[1]) if len(invocation.args) > 1 else b""
    with translate_file_errors():
        with show_progress("Opening the database"), _open_export_source(invocation, prefix) as view:
            records = read_live_records(view, prefix)
        pairs = map(mvccpb.KeyValue.FromString, records.values())
        return export_key_values(invocation, prefix, pairs)


@contextmanager
def _open_export_source(invocation: Invocation, prefix: bytes) -> Iterator[DatabaseView]:
    if "://" not in invocation.args[0]:
        if invocation["at"]:
            raise CommandError("--at requires an archive: files have only one state", EXIT_BAD_ARGS)
        with open_database_readonly(
            resolve_database_path(Path(invocation.args[0])), invocation["timeout"]
        ) as source:
            yield source.view
        return
    # Imported here because this takes long, and few commands read an archive.
    from kvorum._cli.framework.backup_archives import open_archive_at_revision

    with open_archive_at_revision(invocation.args[0], invocation, prefix) as (_, view):
        yield view
