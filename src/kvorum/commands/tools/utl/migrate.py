"""``migrate``, which prepares a data directory for another release, or for etcd."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from kvorum.commands.tools.errors import BAD_ARGUMENTS, Failure, UsageError
from kvorum.commands.tools.options import Invocation
from kvorum.commands.tools.utl.databases import MetaRecords, change, copy, open_source, replacing
from kvorum.commands.tools.utl.files import (
    ETCD_NAME,
    check_exists,
    database_in,
    reported,
    snap_folder,
    wal_folder,
)
from kvorum.common.directories import durable_rename, fsync_directory
from kvorum.common.log import get_logger
from kvorum.member.backend import FILE_NAME, Bucket
from kvorum.member.backend.image import is_image
from kvorum.member.membership.version import Version
from kvorum.member.server.apply.meta import (
    delete_storage_version,
    read_applied,
    write_storage_version,
)
from kvorum.member.server.cluster.storage_version import FIRST_NAMED, CannotMigrate, migrate
from kvorum.member.server.cluster.storage_version import storage_version as version_of
from kvorum.member.server.repair import manifest
from kvorum.member.server.repair.applied_file import AppliedFile
from kvorum.member.server.repair.replace_db import applied_index
from kvorum.member.snap.snapshotter import DB_SUFFIX
from kvorum.member.wal.reading import latest_snapshot, read_log

OLDEST = Version(3, 5)
KEPT_SUFFIX = ".old"
"""Added to the name of Kvorum's database after it was converted to etcd's."""

lg = get_logger()


def run(call: Invocation) -> int:
    data_dir, text = Path(call["data-dir"]), call["target-version"]
    if not text and not call["to-etcd"]:
        raise UsageError('required flag(s) "target-version" not set')
    target = _parse_target(text) if text else None
    path = database_in(data_dir)
    check_exists(path)
    with reported():
        if target is not None:
            _set_version(data_dir, target, force=call["force"], timeout=call["timeout"])
        if call["to-etcd"]:
            _to_etcd(data_dir, call["timeout"])
    return 0


def _parse_target(text: str) -> Version:
    if text.count(".") != 1:
        raise Failure(f'wrong target version format, expected "X.Y", got "{text}"', BAD_ARGUMENTS)
    match = re.fullmatch(r"(\d{1,9})\.(\d{1,9})", text, re.ASCII)
    if match is None:
        raise Failure(f'failed to parse target version: "{text}" is invalid', BAD_ARGUMENTS)
    version = Version(int(match[1]), int(match[2]))
    if version < OLDEST:
        raise Failure(f'target version "{text}" not supported. Minimal "3.5"', BAD_ARGUMENTS)
    return version


def _set_version(data_dir: Path, target: Version, *, force: bool, timeout: float) -> None:
    path = database_in(data_dir)
    with open_source(path, timeout) as source:
        meta = MetaRecords(source.content(Bucket.META))
    current = version_of(meta, read_applied(meta)[1])
    if current == target:
        lg.info("storage version up-to-date", storage_version=str(target))
        return
    if current is None:
        raise Failure("missing term information")
    log = read_log(wal_folder(data_dir), latest_snapshot(wal_folder(data_dir)))
    try:
        migrate(meta, current, target, log.entries)
    except CannotMigrate as error:
        if not force:
            raise Failure(str(error)) from None
        lg.info("normal migrate failed, trying with force", error=str(error))
        _force_version(meta, target)
    change(path, {Bucket.META: meta.changes})
    lg.info("updated storage version", new_storage_version=str(target))


def _force_version(meta: MetaRecords, target: Version) -> None:
    meta.changes.clear()
    if target < FIRST_NAMED:
        delete_storage_version(meta)
        lg.warn("forcefully cleared storage version")
    else:
        write_storage_version(meta, str(target))
        lg.warn("forcefully set storage version", storage_version=str(target))


def _to_etcd(data_dir: Path, timeout: float) -> None:
    """Convert Kvorum's database to etcd's. The log and the snapshots already have etcd's format."""
    snap = snap_folder(data_dir)
    ours = snap / FILE_NAME
    if not ours.exists():
        sys.stdout.write(f"{snap / ETCD_NAME} already has etcd's format.\n")
        return
    if fault := manifest.Manifest(snap.parent).facts.fault:
        raise Failure(
            f"the member has found damage ({fault}), which etcd would not know of. Start it with"
            " Kvorum first, which repairs it or says what to do"
        )
    applied_file = AppliedFile(str(snap.parent))
    with open_source(ours, timeout) as source:
        if 0 < applied_index(ours) < applied_file.read():
            raise Failure(
                f"the database is older than {applied_file.path}, which etcd would not know of."
                " Start the member with Kvorum first, which repairs it or says what to do"
            )
        for received in snap.glob(f"*{DB_SUFFIX}"):
            # The member has received this file from a leader, but has not installed it yet. etcd
            # will do that.
            if is_image(received):
                with open_source(received, timeout) as other, replacing(received) as unfinished:
                    copy(other, unfinished, to_etcd=True)
        with replacing(snap / ETCD_NAME) as unfinished:
            copy(source, unfinished, to_etcd=True)
        # Rename the file last: while it exists, the directory still belongs to a Kvorum member, and
        # this command can be repeated.
        kept = ours.with_name(FILE_NAME + KEPT_SUFFIX)
        # etcd does not maintain the manifest, and its database is the current one from now on.
        (snap.parent / manifest.FILE_NAME).unlink(missing_ok=True)
        applied_file.path.unlink(missing_ok=True)
        fsync_directory(snap.parent)
        durable_rename(ours, kept)
    sys.stdout.write(f"etcd can start on {data_dir} now. Kvorum's database is kept as {kept}\n")
