"""``export``, which prints the keys of a backup, of a stopped member, or of an archive at any
time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvorum.commands.tools.errors import EXIT_BAD_ARGS, CommandError
from kvorum.commands.tools.keyfiles import check_export_format, export_key_values
from kvorum.commands.tools.options import Invocation
from kvorum.commands.tools.output import encode_lossless
from kvorum.commands.tools.utl.databases import open_database_readonly
from kvorum.commands.tools.utl.files import resolve_database_path, translate_file_errors
from kvorum.common.pb import mvccpb
from kvorum.member.backend.view import DatabaseView
from kvorum.member.mvcc.at_rest import read_live_records


def run_export(invocation: Invocation) -> int:
    if not 1 <= len(invocation.args) <= 2:
        raise CommandError(
            "export takes one file, directory or archive and, optionally, one key prefix",
            EXIT_BAD_ARGS,
        )
    check_export_format(invocation["as"])
    prefix = encode_lossless(invocation.args[1]) if len(invocation.args) > 1 else b""
    with translate_file_errors(), _open_export_source(invocation, prefix) as view:
        pairs = map(mvccpb.KeyValue.FromString, read_live_records(view, prefix).values())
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
    from kvorum.commands.tools.archives import open_archive_at_revision

    with open_archive_at_revision(invocation.args[0], invocation, prefix) as (_, view):
        yield view
