"""``snapshot restore``, which creates the data directory for a member of a new cluster from a
backup.

Everything is first written to a temporary directory inside the data directory. When it is complete,
it is renamed to ``member``, so that a data directory never appears complete before it is.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from kvorum.commands.tools.errors import BAD_ARGUMENTS, Failure
from kvorum.commands.tools.options import Invocation
from kvorum.commands.tools.utl.databases import AnyDatabase, MetaRecords, change, copy, open_source
from kvorum.commands.tools.utl.digest import Digest
from kvorum.commands.tools.utl.files import ETCD_NAME, database_at, reported
from kvorum.common.directories import durable_rename
from kvorum.common.log import get_logger
from kvorum.common.net.urls import URL, parse_members, parse_urls
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Index, Term
from kvorum.member.backend import FILE_NAME, Bucket
from kvorum.member.backend.database import BucketWrites
from kvorum.member.bootstrap.begin import begin_log
from kvorum.member.bootstrap.initial import InitialCluster, require_advertised, require_sound
from kvorum.member.bootstrap.names import Names
from kvorum.member.bootstrap.same_urls import UrlMatcher
from kvorum.member.membership import ClusterMember
from kvorum.member.membership.v2store import build_store
from kvorum.member.mvcc.at_rest import last_revision
from kvorum.member.mvcc.revision import SCHEDULED, rev_key
from kvorum.member.raft.types import ConfState, Snapshot, SnapshotMetadata
from kvorum.member.server.apply.meta import write_applied
from kvorum.member.server.errors import StartError
from kvorum.member.server.repair.startup_check import (
    QUARANTINE_SUFFIX,
    REJOIN_REQUEST,
    UNFINISHED_RESTORE,
)
from kvorum.member.snap.snapshotter import SnapshotFiles
from kvorum.member.wal.log import WAL
from kvorum.member.wal.names import FORMER_LOG_PREFIX
from kvorum.member.wal.snapshot import SnapshotRecord

lg = get_logger()


class Target(NamedTuple):
    """What to create. If ``wal`` is None, the log is inside the data directory. ``bump`` is added
    to the revision at which the new cluster continues."""

    data_dir: Path
    wal: Path | None
    cluster: InitialCluster
    to_etcd: bool
    bump: int


def run(call: Invocation) -> int:
    if len(call.words) != 1:
        raise Failure("snapshot restore requires exactly one argument", BAD_ARGUMENTS)
    if bool(call["bump-revision"]) != call["mark-compacted"]:
        raise Failure("--mark-compacted required if --revision-bump > 0", BAD_ARGUMENTS)
    target = read_target(call)
    backup = Path(call.words[0])
    with reported():
        if not backup.exists():
            # Opening the file raises an error with the right message.
            backup.open("rb").close()
        source_path = database_at(backup)
        digest = Digest(source_path, needed=not call["skip-hash-check"])
        with digest, open_source(source_path, call["timeout"]) as source:
            restore(source, target, digest)
    return 0


def read_target(call: Invocation) -> Target:
    data_dir = Path(call["data-dir"] or f"{call['name']}.etcd")
    cluster = _cluster(call)
    if data_dir.exists() and not _is_free(data_dir):
        raise Failure(f'data-dir "{data_dir}" not empty or could not be read')
    wal = Path(call["wal-dir"]) if call["wal-dir"] else None
    # Unlike etcdutl, accept an unused directory, because a mount point cannot be removed.
    if wal is not None and wal.exists() and not _is_unused(wal):
        raise Failure(f'wal-dir "{wal}" exists')
    return Target(data_dir, wal, cluster, call["to-etcd"], call["bump-revision"])


def _is_unused(wal_dir: Path) -> bool:
    try:
        names = os.listdir(wal_dir)
    except OSError:
        return False
    # A former log leaves its preallocated files behind.
    return all(
        name == "lost+found" or name.startswith(FORMER_LOG_PREFIX) or name.endswith(".tmp")
        for name in names
    )


def _is_free(data_dir: Path) -> bool:
    try:
        names = set(os.listdir(data_dir)) - {"lost+found", UNFINISHED_RESTORE}
    except OSError:
        return False
    # If a member's files were set aside, the rest belongs to it, too, such as its certificates.
    was_members = any(name.startswith(f"member{QUARANTINE_SUFFIX}") for name in names)
    return not names or (was_members and "member" not in names)


def _cluster(call: Invocation) -> InitialCluster:
    """Return the members of the new cluster. Raises Failure if the flags are inconsistent."""
    try:
        advertised = parse_urls(call["initial-advertise-peer-urls"])
        members = parse_members(call["initial-cluster"])
        cluster = InitialCluster(call["name"], members, call["initial-cluster-token"])
        require_sound(cluster)
        asyncio.run(_check_advertised(advertised, cluster))
    except (ValueError, StartError) as error:
        raise Failure(str(error)) from None
    return cluster


async def _check_advertised(advertised: tuple[URL, ...], cluster: InitialCluster) -> None:
    await require_advertised(advertised, cluster, UrlMatcher(Names()))


def restore(source: AnyDatabase, target: Target, digest: Digest) -> None:
    """Create the data directory. If this fails, delete everything that was created."""
    lg.info("restoring snapshot", path=str(source.path), data_dir=str(target.data_dir))
    unfinished = target.data_dir / UNFINISHED_RESTORE
    # After an error, an empty directory that already existed stays: it may be a mount point.
    made = [path for path in (target.data_dir, target.wal) if path and not path.exists()]
    shutil.rmtree(unfinished, ignore_errors=True)
    try:
        target.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        unfinished.mkdir(mode=0o700)
        snap = unfinished / "snap"
        snap.mkdir(mode=0o700)
        first = target.cluster.first_members()
        _write_database(source, snap / (ETCD_NAME if target.to_etcd else FILE_NAME), target, first)
        # Check this now, because the checksum was computed while the database was copied.
        digest.check()
        write_log(target.wal or unfinished / "wal", snap, target.cluster, first)
        (target.data_dir / REJOIN_REQUEST).unlink(missing_ok=True)  # it was for the former member
        durable_rename(unfinished, target.data_dir / "member")
    except BaseException:
        shutil.rmtree(unfinished, ignore_errors=True)
        for path in made:
            shutil.rmtree(path, ignore_errors=True)
        raise
    lg.info("restored snapshot", path=str(source.path), data_dir=str(target.data_dir))


def _write_database(
    source: AnyDatabase, path: Path, target: Target, first: list[ClusterMember]
) -> None:
    """Copy the database, and replace its members with the new ones. Everything else is kept for the
    clients of the new cluster."""
    meta = MetaRecords({})
    # The database already contains the results of the log's first entries, see `write_log`.
    write_applied(meta, Index(len(first)), Term(1))
    more = {}
    if target.bump:
        # This record increases the revision. Because of the mark, the first start compacts all
        # earlier revisions, so that watches from there fail instead of missing changes.
        latest = rev_key((source.newest or last_revision(source.view)) + target.bump)
        more[Bucket.KEY] = [(bytes(latest), b"")]
        meta.changes[SCHEDULED] = latest
    copy(source, path, to_etcd=target.to_etcd, more=more)
    members: dict[bytes, bytes | None] = dict.fromkeys(source.content(Bucket.MEMBERS))
    members.update((b"%x" % member.id, member.to_json()) for member in first)
    changes: dict[Bucket, BucketWrites] = {
        Bucket.META: meta.changes,
        Bucket.MEMBERS: members,
        Bucket.MEMBERS_REMOVED: dict.fromkeys(source.content(Bucket.MEMBERS_REMOVED)),
    }
    change(path, changes)
    for member in first:
        lg.info(
            "added member",
            cluster_id=f"{target.cluster.cluster_id:x}",
            # As in etcdutl's log line, because no member is running.
            local_member_id="0",
            added_peer_id=f"{member.id:x}",
            added_peer_peer_urls=list(member.peer_urls),
            added_peer_is_learner=member.is_learner,
        )


def write_log(
    folder: Path, snap: Path, cluster: InitialCluster, first: list[ClusterMember]
) -> None:
    """Write a log that starts with the same entries on all members of the new cluster. It ends with
    a Raft snapshot, because the database already contains the results of these entries."""
    metadata = pb.Metadata(NodeID=cluster.own_id, ClusterID=cluster.cluster_id)
    wal = WAL.create(folder, metadata.SerializeToString())
    try:
        begin_log(wal, first)
        voters = ConfState(tuple(member.id for member in first))
        place = SnapshotMetadata(voters, Index(len(first)), Term(1))
        SnapshotFiles(snap).save(Snapshot(build_store(first), place))
        wal.write(wal.encode_snapshot(SnapshotRecord.of(place)))
    finally:
        wal.close()
