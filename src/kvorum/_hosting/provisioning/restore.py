"""Creates the data directory for a member of a new cluster from a database.

Everything is first written to a temporary directory inside the data directory. When it is complete,
it is renamed to ``member``, so that a data directory never appears complete before it is.

What only some restores need is imported on demand, because imports take much of a restore's time.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum._common.fsync import durable_rename
from kvorum._common.log import get_logger
from kvorum._common.private_files import write_gitignore
from kvorum._common.reserved_names import UNTIL_RESTORE_TTL
from kvorum._common.types import Index, Term
from kvorum._hosting.provisioning.database_io import MetaBucketBuffer, copy_database, update_buckets
from kvorum._hosting.provisioning.source_database import SourceDatabase
from kvorum._member.backend import DB_FILE_NAME, Bucket
from kvorum._member.backend.database import BucketWrites
from kvorum._member.bootstrap.initial_cluster import (
    InitialCluster,
)
from kvorum._member.bootstrap.initial_entries import write_initial_entries
from kvorum._member.file_names import BOLT_FILE_NAME, UNFINISHED_RESTORE_DIR
from kvorum._member.membership import ClusterMember
from kvorum._member.membership.v2store import encode_v2_store
from kvorum._member.mvcc.revision import SCHEDULED_COMPACT_KEY, encode_rev_key
from kvorum._member.raft.types import ConfState, Entry, Snapshot, SnapshotMetadata
from kvorum._member.server.apply.meta_bucket import write_consistent_index
from kvorum._member.snap.snapshotter import SnapshotFiles
from kvorum._member.wal.encoder import SEGMENT_SIZE
from kvorum._member.wal.log import WAL
from kvorum._member.wal.snapshot_record import SnapshotRecord
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import leasepb

if TYPE_CHECKING:
    from kvorum._operations.backup.origin import Origin

lg = get_logger()

NEWEST_AUTH_REVISION: Final = (1 << 63) - 1
"""A request is refused if users or roles have changed after its revision."""


class RestoreTarget(NamedTuple):
    """What to create. If ``wal_dir`` is None, the log is inside the data directory.
    ``revision_bump`` is added to the revision at which the new cluster continues. Without an
    ``origin``, it replaces no cluster in an archive. The new cluster starts by revoking the
    ``revoked_leases``."""

    data_dir: Path
    wal_dir: Path | None
    cluster: InitialCluster
    to_etcd: bool
    revision_bump: int
    origin: Origin | None = None
    wal_segment_bytes: int = SEGMENT_SIZE
    revoked_leases: Sequence[int] = ()


def restore_data_dir(
    source: SourceDatabase, target: RestoreTarget, verify: Callable[[], None] = lambda: None
) -> None:
    """Create the data directory. ``verify`` raises an error if the source was corrupt. If anything
    fails, delete everything that was created."""
    lg.info("restoring snapshot", path=str(source.path), data_dir=str(target.data_dir))
    temp_dir = target.data_dir / UNFINISHED_RESTORE_DIR
    # After an error, an empty directory that already existed stays: it may be a mount point.
    created_dirs = [
        path for path in (target.data_dir, target.wal_dir) if path and not path.exists()
    ]
    shutil.rmtree(temp_dir, ignore_errors=True)
    try:
        target.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        temp_dir.mkdir(mode=0o700)
        write_gitignore(temp_dir)  # not in the data directory, where etcd reports other files
        snap_dir = temp_dir / "snap"
        snap_dir.mkdir(mode=0o700)
        initial_members = target.cluster.initial_members()
        _write_restored_database(
            source,
            snap_dir / (BOLT_FILE_NAME if target.to_etcd else DB_FILE_NAME),
            target,
            initial_members,
        )
        # Check this now, because the checksum was computed while the database was copied.
        verify()
        wal_dir, segment_size = target.wal_dir or temp_dir / "wal", target.wal_segment_bytes
        write_initial_wal(
            wal_dir,
            snap_dir,
            target.cluster,
            initial_members,
            segment_size=segment_size,
            revoked_leases=target.revoked_leases,
        )
        if target.origin is not None:
            from kvorum._operations.backup.origin import save_origin

            save_origin(temp_dir, target.origin)
        durable_rename(temp_dir, target.data_dir / "member")
    except BaseException:
        shutil.rmtree(temp_dir, ignore_errors=True)
        for path in created_dirs:
            shutil.rmtree(path, ignore_errors=True)
        raise
    lg.info("restored snapshot", path=str(source.path), data_dir=str(target.data_dir))


def _write_restored_database(
    source: SourceDatabase, path: Path, target: RestoreTarget, initial_members: list[ClusterMember]
) -> None:
    """Copy the database, and replace its members with the new ones. Everything else is kept for the
    clients of the new cluster."""
    meta = MetaBucketBuffer({})
    # The database already contains the results of the log's first entries, see `write_initial_wal`.
    write_consistent_index(meta, Index(len(initial_members)), Term(1))
    extra = {}
    if target.revision_bump:
        from kvorum._member.mvcc.offline_reader import read_last_revision

        # This record increases the revision. Because of the mark, the first start compacts all
        # earlier revisions, so that watches from there fail instead of missing changes.
        latest = encode_rev_key(
            (source.newest_revision or read_last_revision(source.view)) + target.revision_bump
        )
        extra[Bucket.KEY] = [(bytes(latest), b"")]
        meta.changes[SCHEDULED_COMPACT_KEY] = latest
    copy_database(source, path, to_etcd=target.to_etcd, extra=extra)
    members: dict[bytes, bytes | None] = dict.fromkeys(source.read_bucket(Bucket.MEMBERS))
    members.update((b"%x" % member.id, member.to_json()) for member in initial_members)
    changes: dict[Bucket, BucketWrites] = {
        Bucket.META: meta.changes,
        Bucket.MEMBERS: members,
        Bucket.MEMBERS_REMOVED: dict.fromkeys(source.read_bucket(Bucket.MEMBERS_REMOVED)),
    }
    update_buckets(path, changes)
    for member in initial_members:
        lg.info(
            "added member",
            cluster_id=f"{target.cluster.cluster_id:x}",
            # As in etcdutl's log line, because no member is running.
            local_member_id="0",
            added_peer_id=f"{member.id:x}",
            added_peer_peer_urls=list(member.peer_urls),
            added_peer_is_learner=member.is_learner,
        )


def write_initial_wal(
    wal_dir: Path,
    snap_dir: Path,
    cluster: InitialCluster,
    initial_members: list[ClusterMember],
    *,
    segment_size: int = SEGMENT_SIZE,
    revoked_leases: Sequence[int] = (),
) -> None:
    """Write a log that starts with the same entries on all members of the new cluster. A Raft
    snapshot follows them, because the database already contains their results.

    The revocations come last. The first leader commits them before it serves any request.
    """
    metadata = pb.Metadata(NodeID=cluster.local_id, ClusterID=cluster.cluster_id)
    wal = WAL.create(wal_dir, metadata.SerializeToString(), segment_size=segment_size)
    try:
        write_initial_entries(wal, initial_members)
        voters = ConfState(tuple(member.id for member in initial_members))
        snapshot_metadata = SnapshotMetadata(voters, Index(len(initial_members)), Term(1))
        SnapshotFiles(snap_dir).save(Snapshot(encode_v2_store(initial_members), snapshot_metadata))
        wal.write(wal.encode_snapshot(SnapshotRecord.from_metadata(snapshot_metadata)))
        if revoked_leases:
            numbered = enumerate(revoked_leases, len(initial_members) + 1)
            wal.write(wal.encode(None, [_make_revocation(*one) for one in numbered]))
    finally:
        wal.close()


def _make_revocation(index: int, lease: int) -> Entry:
    from kvorum._member.auth.store import ROOT

    header = pb.RequestHeader(username=ROOT, auth_revision=NEWEST_AUTH_REVISION)
    revoke = pb.LeaseRevokeRequest(ID=lease)
    request = pb.InternalRaftRequest(header=header, lease_revoke=revoke)
    return Entry(Term(1), Index(index), data=request.SerializeToString())


def list_leases_until_restore(source: SourceDatabase) -> list[int]:
    """Return the IDs of the leases with `UNTIL_RESTORE_TTL`."""
    leases = map(leasepb.Lease.FromString, source.read_bucket(Bucket.LEASE).values())
    return [lease.ID for lease in leases if lease.TTL == UNTIL_RESTORE_TTL]
