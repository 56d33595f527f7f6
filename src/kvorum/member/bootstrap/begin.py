"""Creates the files of a new member: an empty database, and a log with its first entries."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from kvorum.common.config import ServerConfig
from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Index, Term
from kvorum.member.backend import Bucket, CorruptError
from kvorum.member.backend.check import check_file
from kvorum.member.backend.image import image_value
from kvorum.member.membership import ClusterMember, RaftCluster, changes
from kvorum.member.raft.codec import encode_conf_change
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import NONE, Entry, HardState
from kvorum.member.server.apply.meta import CONSISTENT_INDEX
from kvorum.member.server.booted import (
    Booted,
    BootstrappedCluster,
    Directories,
    open_backend,
)
from kvorum.member.server.repair.applied_file import AppliedFile
from kvorum.member.server.repair.force_flag import record_force_flag
from kvorum.member.server.repair.manifest import Manifest
from kvorum.member.snap.snapshotter import SnapshotFiles
from kvorum.member.wal.log import WAL

lg = get_logger()


def holds_entries(database: Path) -> bool:
    """Whether a database contains the result of any entry. An interrupted first start leaves an
    empty one. If it cannot be read, it must have had content."""
    if not database.exists() or not database.stat().st_size:
        return False
    try:
        check_file(database, records=False)
        return bool(image_value(database, Bucket.META, CONSISTENT_INDEX))
    except CorruptError:
        return True


def begin(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    places: Directories,
    who: BootstrappedCluster,
    *,
    manifest: Manifest,
) -> Booted:
    """Create the files of a new member.

    Raises WALError or BackendError if a file cannot be created, or is in use.
    """
    assert not (who.first and who.remotes), (who.first, who.remotes)
    # The first record of the log, which identifies the member from now on.
    metadata = pb.Metadata(NodeID=who.member, ClusterID=who.cluster)
    with ExitStack() as opened:
        # The database comes first, because the next start considers a directory with a log
        # complete.
        backend = open_backend(config, loop, places.snap, manifest)
        opened.callback(backend.close)
        AppliedFile(config.member_dir).path.unlink(missing_ok=True)  # it describes an earlier log
        record_force_flag(config)  # before the log, or the next start would obey the flag
        wal = WAL.create(
            places.wal, metadata.SerializeToString(), unsafe_no_fsync=config.unsafe_no_fsync
        )
        opened.callback(wal.close)
        manifest.update(
            member_id=who.member,
            cluster_id=who.cluster,
            joined=not who.first,
            log_is_complete=True,
            max_learners=[config.max_learners],
            last_scrub=time.time(),  # there is nothing to scrub yet
        )
        storage = begin_log(wal, who.first)
        # From here on, the caller owns the files.
        opened.pop_all()
    lg.info(
        "starting local member",
        local_member_id=f"{who.member:x}",
        cluster_id=f"{who.cluster:x}",
        initial_members=[f"{m.id:x}={','.join(m.peer_urls)}" for m in who.first],
        running_members=[f"{m.id:x}={','.join(m.peer_urls)}" for m in who.remotes],
    )
    return Booted(
        cluster=RaftCluster(who.cluster, who.member, backend, max_learners=config.max_learners),
        backend=backend,
        wal=wal,
        snapshots=SnapshotFiles(places.snap),
        storage=storage,
        manifest=manifest,
        remotes=who.remotes,
    )


def begin_log(wal: WAL, first: Sequence[ClusterMember]) -> MemoryStorage:
    """Write one entry for each member in ``first`` to the log, already committed.

    Every member of a new cluster writes the same entries in the same order, so they agree on them
    without a vote. If ``first`` is empty, the log is empty as well, and the leader of the running
    cluster will fill it.
    """
    storage = MemoryStorage()
    if not first:
        return storage
    ids = [member.id for member in first]
    assert ids == sorted(set(ids)), ids  # in any other order, the members' logs would differ
    entries = [
        Entry(Term(1), Index(index), *encode_conf_change(changes.adding(member)))
        for index, member in enumerate(first, 1)
    ]
    # Term 1 without a vote, as after etcd's bootstrap. The first election is for term 2.
    state = HardState(Term(1), NONE, Index(len(entries)))
    wal.write(wal.encode(state, entries))
    storage.set_hard_state(state)
    storage.append(entries)
    return storage
