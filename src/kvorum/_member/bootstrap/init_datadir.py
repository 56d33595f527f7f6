"""Creates the files of a new member: an empty database, and a log with its first entries."""

from __future__ import annotations

import asyncio
import time
from contextlib import ExitStack
from pathlib import Path

from kvorum._common.fsync import durable_rename
from kvorum._common.log import get_logger
from kvorum._member.backend import DB_FILE_NAME, Bucket, CorruptDatabaseError
from kvorum._member.backend.database import LOCK_SUFFIX, Database
from kvorum._member.backend.integrity_check import check_file_integrity
from kvorum._member.backend.raw_file_copy import read_value_from_file
from kvorum._member.bootstrap.initial_entries import write_initial_entries
from kvorum._member.config import ServerConfig
from kvorum._member.membership import RaftCluster
from kvorum._member.server.apply.meta_bucket import CONSISTENT_INDEX_KEY
from kvorum._member.server.bootstrap_result import (
    BootState,
    BootstrapMembership,
    MemberDirectories,
    open_backend,
)
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.startup.file_checks import has_content, lock_database
from kvorum._member.server.repair.startup.force_new_cluster_guard import (
    record_force_new_cluster_flag,
)
from kvorum._member.snap.snapshotter import TEMPORARY_PREFIX, SnapshotFiles
from kvorum._member.wal.encoder import SEGMENT_SIZE
from kvorum._member.wal.log import WAL
from kvorum._wire.pb import etcdserverpb as pb

lg = get_logger()


def has_applied_entries(database: Path) -> bool:
    """Whether any entry has been applied to a database. An interrupted first start leaves an empty
    database. An unreadable one is assumed to have had content."""
    if not has_content(database):
        return False
    try:
        check_file_integrity(database, check_records=False)
        return bool(read_value_from_file(database, Bucket.META, CONSISTENT_INDEX_KEY))
    except CorruptDatabaseError:
        return True


def init_data_dir(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    directories: MemberDirectories,
    identity: BootstrapMembership,
    *,
    manifest: DataDirManifest,
) -> BootState:
    """Create the files of a new member.

    Raises WALError or BackendError if a file cannot be created, or is in use.
    """
    assert not (identity.initial_members and identity.remotes), (
        identity.initial_members,
        identity.remotes,
    )
    # The first record of the log, which identifies the member from now on.
    metadata = pb.Metadata(NodeID=identity.member, ClusterID=identity.cluster)
    with ExitStack() as stack:
        # The database comes first, because the next start considers a directory with a log
        # complete.
        _create_database(directories.snap / DB_FILE_NAME)
        backend = open_backend(config, loop, directories.snap, manifest)
        stack.callback(backend.close)
        # This comes before the log, or the next start would obey the flag.
        record_force_new_cluster_flag(config)
        wal = WAL.create(
            directories.wal,
            metadata.SerializeToString(),
            segment_size=config.wal_segment_bytes or SEGMENT_SIZE,
            unsafe_no_fsync=config.unsafe_no_fsync,
        )
        stack.callback(wal.close)
        manifest.update(
            member_id=identity.member,
            cluster_id=identity.cluster,
            peer_urls=[url for other in identity.remotes for url in other.peer_urls] or None,
            log_is_complete=True,
            last_scrub=time.time(),  # there is nothing to scrub yet
        )
        storage = write_initial_entries(wal, identity.initial_members)
        # From here on, the caller owns the files.
        stack.pop_all()
    lg.info(
        "starting local member",
        local_member_id=f"{identity.member:x}",
        cluster_id=f"{identity.cluster:x}",
        initial_members=[f"{m.id:x}={','.join(m.peer_urls)}" for m in identity.initial_members],
        running_members=[f"{m.id:x}={','.join(m.peer_urls)}" for m in identity.remotes],
    )
    return BootState(
        cluster=RaftCluster(
            identity.cluster, identity.member, backend, max_learners=config.max_learners
        ),
        backend=backend,
        wal=wal,
        snapshots=SnapshotFiles(directories.snap),
        storage=storage,
        manifest=manifest,
        remotes=identity.remotes,
    )


def _create_database(path: Path) -> None:
    """Create an empty database, unless there is one. It gets its name when it is complete, because
    a partial one could not be told from a damaged one that had data."""
    temporary = path.with_name(f"{TEMPORARY_PREFIX}-{path.name}")
    with lock_database(path):
        if not has_content(path):
            temporary.unlink(missing_ok=True)
            Database(temporary, synced=False).close()
            temporary.with_name(temporary.name + LOCK_SUFFIX).unlink()
            durable_rename(temporary, path)
