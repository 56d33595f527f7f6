"""Opens a data directory that already has a log, written by Kvorum or by etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from kvorum.common.config import ServerConfig
from kvorum.common.log import get_logger
from kvorum.common.net.urls import strings
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.backend import FILE_NAME, Backend, CorruptError
from kvorum.member.backend.check import check_file
from kvorum.member.backend.image import is_image
from kvorum.member.bootstrap.begin import begin_log
from kvorum.member.bootstrap.force_new import force_new_cluster, without_leftovers
from kvorum.member.membership import ClusterMember, FutureVersion, RaftCluster
from kvorum.member.membership.changes import removed_by
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import (
    EMPTY_HARD_STATE,
    NO_LIMIT,
    ConfState,
    Entry,
    HardState,
    Snapshot,
    SnapshotMetadata,
)
from kvorum.member.server.apply.confchange import follow_raft
from kvorum.member.server.apply.meta import read_applied, read_conf_state
from kvorum.member.server.booted import (
    Booted,
    BootstrappedCluster,
    Directories,
    open_backend,
)
from kvorum.member.server.errors import (
    TOO_MANY_LEARNERS,
    AlreadyStarted,
    BadDataDirectory,
    DamagedDatabase,
    LostLog,
    UnrelatedLog,
)
from kvorum.member.server.repair.applied_file import AppliedFile, check_log_end
from kvorum.member.server.repair.force_flag import forces_new_cluster, record_force_flag
from kvorum.member.server.repair.history import check_last_entry, check_origin
from kvorum.member.server.repair.manifest import Fault, Manifest
from kvorum.member.server.repair.startup_check import (
    as_damage,
    check_identity,
    check_log_is_not_lost,
)
from kvorum.member.server.snapshots.goimport import GO_FILE_NAME, import_go_database, made_usable
from kvorum.member.snap.newest import open_newest
from kvorum.member.snap.snapshotter import TEMPORARY_PREFIX, SnapshotFiles
from kvorum.member.wal.errors import SegmentLocked, WALError
from kvorum.member.wal.log import WAL, open_log
from kvorum.member.wal.reading import START, ReadResult, check_history
from kvorum.member.wal.snapshot import SnapshotRecord

Identify = Callable[[], Awaitable[BootstrappedCluster]]

lg = get_logger()


@dataclass(slots=True, eq=False, repr=False)
class _Found:
    """The open files. ``log`` contains what follows the snapshot ``start`` in the log."""

    backend: Backend
    wal: WAL
    log: ReadResult
    start: SnapshotRecord
    snapshots: SnapshotFiles
    manifest: Manifest
    was_converted: bool


async def restart(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    places: Directories,
    identify: Identify,
    *,
    manifest: Manifest,
) -> Booted:
    """Continue where the member in this directory stopped.

    Its ids are in the log, and the members of its cluster in the database. ``--initial-cluster``
    and the flags for discovery are ignored. ``identify`` is called only if the first start was
    interrupted before it had written an entry. It must return the same ids as then.

    Raises:
        BadDataDirectory: the files do not belong together, or belong to another member.
        WALError, BackendError: a file cannot be opened, is damaged, or is in use.
    """
    with ExitStack() as opened:
        # All open files are closed again if one of the checks below fails.
        found = await _open(config, loop, places, opened, manifest=manifest)
        # Remains of interrupted downloads and conversions.
        found.snapshots.remove_temporary()
        await _install_received(found)
        cluster = _restore_cluster(config, found)
        applied, term = _read_applied(found)
        _check_agreement(config, found, applied)
        check_identity(config, cluster)
        remotes: Sequence[ClusterMember] = ()
        # The first entries count only together with the hard state, which is written after them.
        is_empty = (applied, found.start, found.log.hard_state) == (0, START, EMPTY_HARD_STATE)
        is_forced = forces_new_cluster(config) and not is_empty
        if not is_forced:
            check_log_is_not_lost(manifest)
        if is_empty:
            storage, remotes = await _begin_again(config, found, cluster, identify)
        else:
            storage = _fill_storage(config, found, cluster, applied, is_forced=is_forced)
        manifest.update(
            member_id=cluster.local,
            cluster_id=cluster.id,
            converted=(places.snap / GO_FILE_NAME).exists(),
            # --force-new-cluster accepts what the log has lost.
            fault=Fault.NONE,
            was_forced=is_forced or manifest.facts.was_forced,
            max_learners=sorted({*(manifest.facts.max_learners or ()), config.max_learners}),
        )
        # This comes last, so that a start that fails can be repeated with the flag.
        record_force_flag(config)
        opened.pop_all()
    lg.info(
        "restarting local member",
        local_member_id=f"{cluster.local:x}",
        cluster_id=f"{cluster.id:x}",
        commit_index=storage.initial_state()[0].commit,
        applied_index=applied,
        snapshot_index=found.start.index,
    )
    return Booted(
        cluster=cluster,
        backend=found.backend,
        wal=found.wal,
        snapshots=found.snapshots,
        storage=storage,
        manifest=manifest,
        applied=applied,
        term=term,
        snapshot_index=found.start.index,
        remotes=remotes,
        was_converted=found.was_converted,
        removed_by_log=removed_by(_entries_to_apply(storage, applied)),
    )


async def _open(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    places: Directories,
    opened: ExitStack,
    *,
    manifest: Manifest,
) -> _Found:
    """Open the log and the database. If there is only an etcd database, convert it."""
    snapshots, no_fsync = SnapshotFiles(places.snap), config.unsafe_no_fsync
    database, go_database = places.snap / FILE_NAME, places.snap / GO_FILE_NAME
    is_etcds = not database.exists() and go_database.exists() and not manifest.facts.converted
    if is_etcds:
        # The log comes first, because etcd locks it.
        wal, log, start = open_newest(places.wal, snapshots, no_fsync=no_fsync)
        opened.callback(wal.close)
        # In a thread, because this takes a few seconds per gigabyte.
        await _in_thread(loop, lambda: import_go_database(go_database, database))
    elif not database.exists():
        raise DamagedDatabase(f"the database {database} is missing")
    # Otherwise, the database comes first, because its lock also keeps other processes away from
    # the other files.
    backend = open_backend(config, loop, places.snap, manifest)
    opened.callback(backend.close)
    if not is_etcds:
        with as_damage(backend):
            is_empty = not read_applied(backend)[0]
        if is_empty and manifest.facts.can_replay(config.max_learners):
            wal, log, start = _open_history(places.wal, database, no_fsync=no_fsync)
        else:
            wal, log, start = open_newest(places.wal, snapshots, no_fsync=no_fsync)
        opened.callback(wal.close)
    return _Found(backend, wal, log, start, snapshots, manifest, is_etcds)


def _open_history(
    wal_path: Path, database: Path, *, no_fsync: bool
) -> tuple[WAL, ReadResult, SnapshotRecord]:
    """Open the log at its first entry, to fill an empty database. Raises DamagedDatabase."""
    try:
        check_history(wal_path)
        return *open_log(wal_path, START, unsafe_no_fsync=no_fsync), START
    except SegmentLocked:
        raise
    except WALError as error:
        why = f"the database {database} is empty, and cannot be rebuilt from the log: {error}"
        raise DamagedDatabase(why) from error


async def _in_thread(loop: asyncio.AbstractEventLoop, work: Callable[[], None]) -> None:
    """Run ``work`` in a thread. If the start is cancelled, still wait for the thread. Otherwise,
    the next start could follow immediately and find the thread working on the same files."""
    future = loop.run_in_executor(None, work)
    try:
        await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait([future])
        raise


def _entries_to_apply(storage: MemoryStorage, applied: Index) -> list[Entry]:
    first, commit = Index(applied + 1), storage.initial_state()[0].commit
    return storage.entries(first, Index(commit + 1), NO_LIMIT) if first <= commit else []


def _read_applied(found: _Found) -> tuple[Index, Term]:
    """Return the index and term of the last applied entry. Raises DamagedDatabase."""
    with as_damage(found.backend):
        return read_applied(found.backend)


async def _install_received(found: _Found) -> None:
    """Finish installing a leader's snapshot if that was interrupted (step 3 in
    `snapshots.install`). In that case, the snapshot is in the log, but its database,
    ``<index>.snap.db``, has not replaced the old one."""
    index = found.start.index
    if _read_applied(found)[0] >= index:
        return
    path = found.snapshots.db_path(index)
    if not path.exists():
        return  # `_check_agreement` rejects a database that is older than the snapshot
    lg.info("Recovering from snapshot backend", snapshot_index=index, path=str(path))
    # The received file is kept until the converted one is in place, so this may also be
    # interrupted.
    converted = path.with_name(f"{TEMPORARY_PREFIX}-{FILE_NAME}")
    try:
        if is_image(path):
            await found.backend.in_thread(lambda: check_file(path, records=True))
        usable = await found.backend.in_thread(lambda: made_usable(path, converted))
        await found.backend.replace(usable)
    except (CorruptError, BadDataDirectory) as error:
        raise DamagedDatabase(f"the database {path} from the leader is damaged: {error}") from error
    # Otherwise, the file is not what its name says, and `_check_agreement` will refuse to start.
    if _read_applied(found)[0] >= index:
        found.snapshots.release_dbs(index + 1)


def _restore_cluster(config: ServerConfig, found: _Found) -> RaftCluster:
    """Create the cluster from its ids, which are in the metadata of the log, and its members, which
    are in the database. Raises BadDataDirectory."""
    metadata = pb.Metadata.FromString(found.log.metadata)
    local = MemberID(metadata.NodeID)
    cluster = RaftCluster(
        metadata.ClusterID, local, found.backend, max_learners=config.max_learners
    )
    place = found.backend.path
    try:
        with as_damage(found.backend, but=(FutureVersion, ValueError)):
            cluster.restore()
            # etcd 3.5.1 to 3.5.19 do not store the promotion of a learner in their member list.
            follow_raft(cluster, read_conf_state(found.backend))
    except FutureVersion as error:
        raise BadDataDirectory(f"{place}: {error}") from error
    except ValueError as error:
        # The record is not included, because it does not belong in a log.
        raise DamagedDatabase(f"the member list in {place} is damaged") from error
    if not cluster.members and _read_applied(found)[0]:
        raise DamagedDatabase(f"the member list in {place} is empty")
    if len(cluster.learners()) > config.max_learners:
        raise BadDataDirectory(
            f"{TOO_MANY_LEARNERS}: {len(cluster.learners())}, and --max-learners is"
            f" {config.max_learners}"
        )
    if cluster.members and local not in (*cluster.members, *cluster.removed):
        # A member that is still joining may not have applied its own addition yet.
        lg.warn(
            "this member is missing from the member list in its database. Unless it has just joined"
            " the cluster, the log and the database belong to different members, and it will wait"
            " forever: restore the original files",
            local_member_id=f"{local:x}",
            members=[f"{member:x}" for member in cluster.members],
            path=str(place),
        )
    return cluster


def _check_agreement(config: ServerConfig, found: _Found, applied: Index) -> None:
    """Raise BadDataDirectory unless the last applied entry is between the snapshot and the end of
    the log.

    With a snapshot at entry 100 and a log that ends at 150, ``applied`` must be between 100 and
    150. An entry is synced before it is applied, and a snapshot covers only what the backend has
    committed.
    """
    start = found.start.index
    last = start + len(found.log.entries)
    # Otherwise, the member would assign the indexes of acknowledged entries to new ones.
    if applied > last:
        if found.start.term <= 1:  # the log still has its first request
            commit = found.log.hard_state.commit
            with as_damage(found.backend):
                check_origin(found.backend, found.log.entries[: max(0, commit - start)])
        raise LostLog(
            f"the log ends at entry {last}, but the database contains the result of entry"
            f" {applied}: the log was truncated, or belongs to another database"
        )
    check_log_end(last, found.manifest, AppliedFile(config.member_dir))
    if applied > start:
        with as_damage(found.backend):
            check_last_entry(found.backend, found.log.entries[applied - start - 1])
            # Keys in term 1 come from a backup, and the log of a restore starts with a snapshot.
            is_restored = read_applied(found.backend)[1] == 1 and found.backend.count_revisions()
        if is_restored and last > applied:
            raise UnrelatedLog(
                "the database was just restored, but the log is from before that. If the member"
                " has a --wal-dir, pass it to the restore, too"
            )
    # As in etcd, the checksum of a record does not cover its type. An entry that is taken for a
    # hard state has its index as the commit index, and its type as the term.
    entries, state = found.log.entries, found.log.hard_state
    term, _, commit = state
    if state != EMPTY_HARD_STATE and (commit > last or (entries and term < entries[-1].term)):
        raise LostLog(
            f"the log ends at entry {last} in term {entries[-1].term if entries else 0}, but its"
            f" last state is from term {term} and has the commit index {commit}"
        )
    path = found.backend.path
    if applied < start:
        raise DamagedDatabase(
            f"the database {path} ends at entry {applied}, before the snapshot at entry {start}"
        )
    # The log starts at entry 1 also if the member began with the data of a backup.
    can_replay = found.manifest.facts.can_replay(config.max_learners)
    if commit and not (applied or found.was_converted or can_replay):
        raise DamagedDatabase(f"the database {path} is empty")


async def _begin_again(
    config: ServerConfig, found: _Found, cluster: RaftCluster, identify: Identify
) -> tuple[MemoryStorage, Sequence[ClusterMember]]:
    """Write the first entries, because the first start was interrupted before it did so. A member
    that joins a cluster writes none: its log stays empty until the leader sends entries."""
    found.manifest.update(log_is_complete=True)
    # The flags of a member that joins again are those of its first start.
    if not config.is_new_cluster or found.manifest.facts.joined:
        return MemoryStorage(), []
    try:
        who = await identify()
    except AlreadyStarted as error:
        raise LostLog(f"the log is empty, but {error}") from error
    # The ids are computed from the flags, and the log already contains those of the first start.
    if (who.member, who.cluster) != (cluster.local, cluster.id):
        raise BadDataDirectory(
            "the first start of this member was interrupted, and its configuration has changed"
            " since: start it with the original configuration, or delete the data directory"
        )
    return begin_log(found.wal, who.first), who.remotes


def _fill_storage(
    config: ServerConfig, found: _Found, cluster: RaftCluster, applied: Index, *, is_forced: bool
) -> MemoryStorage:
    """Create the log that Raft reads. Raft's configuration is created from the member list as of
    the entry ``applied``. Later membership changes are applied again to both."""
    start = found.start
    # An applied entry was committed, even if the log contains an older commit index.
    term, vote, commit = found.log.hard_state
    state = HardState(term, vote, max(commit, applied))
    # The leader has sent the snapshot because the leftovers were not in its own log. Any entries
    # written after the snapshot would have replaced them.
    entries = without_leftovers(found.log.entries, start)
    if is_forced:
        urls = tuple(strings(config.initial_advertise_peer_urls))
        state, kept, added = force_new_cluster(found.log, start, applied, cluster, urls)
        # Written before the member starts, so that if it stops now, the next start finds the forced
        # cluster.
        found.wal.write(found.wal.encode(state, added))
        entries = kept + added
    assert not entries or entries[0].index == start.index + 1, (entries[0].index, start.index)
    storage = MemoryStorage()
    conf_state = ConfState(tuple(cluster.voters()), tuple(cluster.learners()))
    storage.apply_snapshot(Snapshot(metadata=SnapshotMetadata(conf_state, start.index, start.term)))
    storage.append(entries)
    storage.set_hard_state(state)
    # Replaying this log might not yield the database, so a new member must get a snapshot instead.
    is_complete = found.manifest.facts.log_is_complete or found.was_converted
    if start == START and applied and not is_complete:
        storage.create_snapshot(applied, conf_state)
        storage.compact(applied)
    return storage
