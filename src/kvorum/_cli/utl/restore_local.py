"""``restore-local``, which creates a store for ``embed.local`` from a snapshot or an archive.

It never overwrites a store, and if it fails, ``embed.local`` refuses the directory. Users and roles
stay, but logins are disabled.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.backup_archives import (
    find_point,
    is_archive_url,
    parse_request,
    resumable_download_dir,
)
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.framework.runner import ARCHIVE_FLAGS
from kvorum._cli.utl.data_dir_files import resolve_database_path, translate_file_errors
from kvorum._cli.utl.snapshot_digest import DigestVerifier
from kvorum._common import log
from kvorum._common.fsync import durable_rename
from kvorum._common.member_env_file import UNFINISHED_RESTORE_FILE
from kvorum._common.private_files import write_private_file
from kvorum._hosting.local_store.directory import WAL_SEGMENT_BYTES
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.restore import RestoreTarget
from kvorum._hosting.provisioning.source_database import SourceDatabase, open_database_readonly
from kvorum._hosting.provisioning.successor import create_local_copy
from kvorum._member.bootstrap.initial_cluster import build_initial_cluster
from kvorum._member.mvcc.offline_reader import read_last_revision
from kvorum._operations.backup.first_revision import choose_first_revision
from kvorum._operations.backup.origin import Origin

_DOWNLOAD_DIR: Final = "data.loaded"
_MAX_BUMP: Final = 10**15
"""Leaves room for thousands of restores."""


def run_local_restore(invocation: Invocation) -> int:
    if len(invocation.args) != 1:
        raise CommandError("restore-local requires one snapshot or archive", EXIT_BAD_ARGS)
    if not 0 < invocation.explicit_flags.get("bump-revision", 1) <= _MAX_BUMP:
        raise CommandError(
            "--bump-revision must be between 1 and 10^15, so that the tokens of locks keep growing",
            EXIT_BAD_ARGS,
        )
    (source,), directory = invocation.args, MemberDir(os.path.expanduser(invocation["data-dir"]))
    with translate_file_errors():
        log.set_log_level("warn")
        _check_unused(directory)
        _mark_unfinished(directory)
        restore = _restore_archive if is_archive_url(source) else _restore_snapshot
        revision, first = restore(invocation, source, directory)
    sys.stdout.write(
        f"Restored revision {revision} to {directory.path}, which embed.local can now open."
        f" Revisions continue at {first}.\n"
    )
    return 0


def _check_unused(directory: MemberDir) -> None:
    """Allow a mount point, and what an interrupted run has left."""
    if not os.path.exists(directory.path):
        return
    staging = os.path.basename(directory.bootstrap_data_dir)
    ignored = "lost+found", _DOWNLOAD_DIR, staging, UNFINISHED_RESTORE_FILE
    if any(name[0] != "." and name not in ignored for name in os.listdir(directory.path)):
        raise CommandError(
            f"{directory.path} is not empty, and nothing is overwritten. Stop all processes that"
            " use it and move it away, or choose another --data-dir"
        )
    if os.geteuid() == 0 != (owner := os.stat(directory.path).st_uid):
        raise CommandError(
            f"{directory.path} belongs to the user with the ID {owner}, who could not open root's"
            " files: run this command as that user"
        )


def _mark_unfinished(directory: MemberDir) -> None:
    """If this command fails, an application that starts next must not create an empty store."""
    try:
        directory.create()
    except SetupError as error:
        raise CommandError(str(error)) from None
    note = "`kvorumutl restore-local` has not finished. Run it again.\n"
    write_private_file(os.path.join(directory.path, UNFINISHED_RESTORE_FILE), note)


def _restore_snapshot(invocation: Invocation, file: str, directory: MemberDir) -> tuple[int, int]:
    for name in ("at", *(flag.name for flag in ARCHIVE_FLAGS)):
        if invocation[name]:
            raise CommandError(f"--{name} is only for archives, such as s3://bucket", EXIT_BAD_ARGS)
    path = resolve_database_path(Path(file))
    with (
        show_progress("Restoring the snapshot"),
        DigestVerifier(path, required=not invocation["skip-hash-check"]) as digest,
        open_database_readonly(path, invocation["timeout"]) as source,
    ):
        revision = read_last_revision(source.view)
        # Unlike the time of its last modification, this is never older than the data.
        first = choose_first_revision(revision + invocation["bump-revision"], path.stat().st_ctime)
        _create_store(source, directory, first - revision, digest.check)
    return revision, first


def _restore_archive(invocation: Invocation, url: str, directory: MemberDir) -> tuple[int, int]:
    request = parse_request(invocation, invocation["at"])
    with resumable_download_dir(Path(directory.path, _DOWNLOAD_DIR)) as downloads:
        point = asyncio.run(find_point(url, invocation["identity"], request, downloads))
        first = point.choose_first_revision(invocation["bump-revision"])
        with show_progress("Restoring the backups"), point.open_view() as (view, path):
            source = SourceDatabase(path, True, path.stat().st_size, view, point.revision)
            # If the store grows into a cluster, its backups need the same protection.
            origin = point.make_copy_origin()
            _create_store(source, directory, first - point.revision, lambda: None, origin)
    return point.revision, first


def _create_store(
    source: SourceDatabase,
    directory: MemberDir,
    bump: int,
    verify: Callable[[], None],
    origin: Origin | None = None,
) -> None:
    store_id, staging = secrets.token_hex(16), Path(directory.bootstrap_data_dir)
    # The name lets `check_not_plain_restore` recognize the data. The member changes it.
    name = f"local-{store_id}"
    cluster = build_initial_cluster(f"{name}=http://localhost:2380", name, store_id)
    shutil.rmtree(staging, ignore_errors=True)
    target = RestoreTarget(
        staging, None, cluster, False, bump, origin, wal_segment_bytes=WAL_SEGMENT_BYTES
    )
    create_local_copy(source, target, verify)
    _check_unused(directory)  # an application may have been faster
    durable_rename(staging, directory.data_dir)
    write_private_file(directory.local_id_file, f"{store_id}\n")
    os.unlink(os.path.join(directory.path, UNFINISHED_RESTORE_FILE))
