"""``migrate``, which prepares a data directory for another release, or for etcd."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError, UsageError
from kvorum._cli.framework.progress_bar import erase_progress, show_progress
from kvorum._cli.utl.data_dir_files import (
    check_exists,
    find_database_in_data_dir,
    get_snap_dir,
    get_wal_dir,
    translate_file_errors,
)
from kvorum._common.fsync import durable_rename, fsync_directory
from kvorum._common.log import get_logger
from kvorum._common.shell_commands import format_command
from kvorum._common.stdio import escape_lines_for_terminal
from kvorum._hosting.provisioning.database_io import (
    MetaBucketBuffer,
    copy_database,
    replace_atomically,
    update_buckets,
)
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._member.backend import DB_FILE_NAME, Bucket
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.config.cluster_settings import QUOTA, get_values, parse_quota
from kvorum._member.file_names import BOLT_FILE_NAME
from kvorum._member.membership.cluster_version import Version
from kvorum._member.server.apply.meta_bucket import (
    delete_storage_version,
    read_consistent_index,
    write_storage_version,
)
from kvorum._member.server.kv.quota import DEFAULT_QUOTA_BYTES
from kvorum._member.server.repair import datadir_manifest
from kvorum._member.server.versions.storage_version import (
    FIRST_STORED_VERSION,
    StorageMigrationError,
    migrate_storage_schema,
)
from kvorum._member.server.versions.storage_version import detect_storage_version as version_of
from kvorum._member.snap.snapshotter import DB_SUFFIX
from kvorum._member.wal.reader import find_latest_snapshot, read_log
from kvorum._wire.bolt.errors import BoltError, BoltLockedError

MIN_TARGET_VERSION = Version(3, 5)
BACKUP_SUFFIX = ".old"
"""Added to the name of Kvorum's database after it was converted to etcd's."""
_MAX_QUOTA_USAGE = 0.8
"""The share of the quota above which etcd needs a larger one, to leave space for new writes."""

lg = get_logger()


def run_migrate(invocation: Invocation) -> int:
    data_dir, text = Path(invocation["data-dir"]), invocation["target-version"]
    if not text and not invocation["to-etcd"]:
        raise UsageError('required flag(s) "target-version" not set')
    target = _parse_target_version(text) if text else None
    path = find_database_in_data_dir(data_dir)
    check_exists(path)
    with translate_file_errors(), show_progress("Opening the database"):
        if target is not None:
            _migrate_storage_version(
                data_dir, target, force=invocation["force"], timeout=invocation["timeout"]
            )
        if invocation["to-etcd"]:
            _convert_to_etcd(data_dir, invocation["timeout"])
    return 0


def _parse_target_version(text: str) -> Version:
    if text.count(".") != 1:
        raise CommandError(
            f'wrong target version format, expected "X.Y", got "{text}"', EXIT_BAD_ARGS
        )
    match = re.fullmatch(r"(\d{1,9})\.(\d{1,9})", text, re.ASCII)
    if match is None:
        raise CommandError(f'failed to parse target version: "{text}" is invalid', EXIT_BAD_ARGS)
    version = Version(int(match[1]), int(match[2]))
    if version < MIN_TARGET_VERSION:
        raise CommandError(f'target version "{text}" not supported. Minimal "3.5"', EXIT_BAD_ARGS)
    return version


def _migrate_storage_version(
    data_dir: Path, target: Version, *, force: bool, timeout: float
) -> None:
    path = find_database_in_data_dir(data_dir)
    with open_database_readonly(path, timeout) as source:
        meta = MetaBucketBuffer(source.read_bucket(Bucket.META))
    current = version_of(meta, read_consistent_index(meta)[1])
    if current == target:
        lg.info("storage version up-to-date", storage_version=str(target))
        return
    if current is None:
        raise CommandError("missing term information")
    log = read_log(get_wal_dir(data_dir), find_latest_snapshot(get_wal_dir(data_dir)))
    try:
        migrate_storage_schema(meta, current, target, log.entries)
    except StorageMigrationError as error:
        if not force:
            raise CommandError(str(error)) from None
        lg.info("normal migrate failed, trying with force", error=str(error))
        _force_storage_version(meta, target)
    update_buckets(path, {Bucket.META: meta.changes})
    lg.info("updated storage version", new_storage_version=str(target))


def _force_storage_version(meta: MetaBucketBuffer, target: Version) -> None:
    meta.changes.clear()
    if target < FIRST_STORED_VERSION:
        delete_storage_version(meta)
        lg.warn("forcefully cleared storage version")
    else:
        write_storage_version(meta, str(target))
        lg.warn("forcefully set storage version", storage_version=str(target))


def _read_database_index(path: Path, timeout: float) -> int:
    with open_database_readonly(path, timeout) as source:
        return read_consistent_index(MetaBucketBuffer(source.read_bucket(Bucket.META)))[0]


def _check_etcd_database_is_not_newer(snap_dir: Path, timeout: float) -> None:
    """Raise `CommandError` if etcd has run since an unfinished start left a converted copy."""
    etcd_db, kvorum_db = snap_dir / BOLT_FILE_NAME, snap_dir / DB_FILE_NAME
    if datadir_manifest.DataDirManifest(snap_dir.parent).data.member_id or not etcd_db.exists():
        return
    try:
        etcd_index = _read_database_index(etcd_db, timeout)
    except BoltLockedError:
        raise
    except BoltError:
        return  # etcd could not use this file either
    if etcd_index > _read_database_index(kvorum_db, timeout):
        raise CommandError(
            f"{etcd_db} is newer than {kvorum_db}, and already has etcd's format. Move"
            f" {DB_FILE_NAME} out of the data directory"
        )


def _convert_to_etcd(data_dir: Path, timeout: float) -> None:
    """Convert Kvorum's database to etcd's. The log and the snapshots already have etcd's format."""
    snap_dir = get_snap_dir(data_dir)
    kvorum_db = snap_dir / DB_FILE_NAME
    if not kvorum_db.exists():
        _print(f"{snap_dir / BOLT_FILE_NAME} already has etcd's format.\n")
        return
    if fault := datadir_manifest.DataDirManifest(snap_dir.parent).data.fault:
        raise CommandError(
            f"the member has found damage ({fault}), which etcd would not know of. Start it with"
            " Kvorum first, which repairs it or says what to do"
        )
    _check_etcd_database_is_not_newer(snap_dir, timeout)
    with open_database_readonly(kvorum_db, timeout) as source:
        settings = get_values(
            role.decode(errors="replace") for role in source.read_bucket(Bucket.AUTH_ROLES)
        )
        for received in snap_dir.glob(f"*{DB_SUFFIX}"):
            # The member has received this file from a leader, but has not installed it yet. etcd
            # will do that.
            if is_lmdb_file(received):
                with (
                    open_database_readonly(received, timeout) as other,
                    replace_atomically(received) as temp_path,
                ):
                    copy_database(other, temp_path, to_etcd=True)
        with replace_atomically(snap_dir / BOLT_FILE_NAME) as temp_path:
            copy_database(source, temp_path, to_etcd=True)
        # Rename the file last: while it exists, the directory still belongs to a Kvorum member, and
        # this command can be repeated.
        backup_path = kvorum_db.with_name(DB_FILE_NAME + BACKUP_SUFFIX)
        # etcd does not maintain the manifest, and its database is the current one from now on.
        # The deletion must be durable before the rename, or Kvorum's database would look lost.
        (snap_dir.parent / datadir_manifest.FILE_NAME).unlink(missing_ok=True)
        fsync_directory(snap_dir.parent)
        durable_rename(kvorum_db, backup_path)
    _print(f"etcd can start on {data_dir} now. Kvorum's database is kept as {backup_path}\n")
    quota = parse_quota(settings[QUOTA]) if QUOTA in settings else DEFAULT_QUOTA_BYTES
    size = (snap_dir / BOLT_FILE_NAME).stat().st_size
    if size > _MAX_QUOTA_USAGE * quota:
        _print(
            f"etcd does not compress values, so its database has {size:,} bytes. If it exceeds"
            " etcd's quota, the whole cluster refuses writes.\n"
        )
        settings[QUOTA] = str(2 * size)
    elif QUOTA in settings:
        settings[QUOTA] = str(quota)
    if settings:
        flags = format_command(*(f"--{name}={value}" for name, value in sorted(settings.items())))
        _print(f"etcd ignores the cluster's settings, so start it with: {flags}\n")


def _print(text: str) -> None:
    erase_progress()
    sys.stdout.write(escape_lines_for_terminal(text))
