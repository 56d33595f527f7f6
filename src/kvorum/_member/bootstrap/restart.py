"""Opens a data directory that already has a log, written by Kvorum or by etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from kvorum._common.fsync import fsync_directory
from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.backend import DB_FILE_NAME, Backend, CorruptDatabaseError
from kvorum._member.backend.integrity_check import check_file_integrity
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.bootstrap.force_new_cluster import build_forced_cluster_log, drop_stale_entries
from kvorum._member.bootstrap.initial_entries import write_initial_entries
from kvorum._member.config import ServerConfig
from kvorum._member.file_names import BOLT_FILE_NAME
from kvorum._member.membership import ClusterMember, RaftCluster, UnsupportedClusterVersionError
from kvorum._member.membership.conf_change_codec import find_removed_members, replay_member_ids
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
    EMPTY_HARD_STATE,
    NO_LIMIT,
    NONE,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Snapshot,
    SnapshotMetadata,
)
from kvorum._member.server.apply.confchange import drop_stale_members, sync_learners_with_raft
from kvorum._member.server.apply.meta_bucket import read_conf_state, read_consistent_index
from kvorum._member.server.bootstrap_result import (
    BootState,
    BootstrapMembership,
    MemberDirectories,
    open_backend,
)
from kvorum._member.server.errors import (
    TOO_MANY_LEARNERS_TEXT,
    BadDataDirectoryError,
    LogDatabaseMismatchError,
    LogLossError,
    UnusableDatabaseError,
)
from kvorum._member.server.repair.cluster_lineage import (
    check_applied_entry_matches_log,
    check_origin_matches_log,
)
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.health import DataHealth, HealthEvent
from kvorum._member.server.repair.startup.file_checks import (
    check_member_identity,
    has_content,
    wrap_corruption_errors,
)
from kvorum._member.server.repair.startup.force_new_cluster_guard import (
    record_force_new_cluster_flag,
    should_force_new_cluster,
)
from kvorum._member.server.snapshots.bolt_import import (
    convert_if_bolt,
    import_bolt_database,
    retire_bolt_database,
)
from kvorum._member.snap.snapshotter import TEMPORARY_PREFIX, SnapshotFiles
from kvorum._member.snap.wal_loader import open_wal_at_latest_snapshot
from kvorum._member.wal.log import WAL
from kvorum._member.wal.reader import INITIAL_SNAPSHOT, ReadResult
from kvorum._member.wal.snapshot_record import SnapshotRecord
from kvorum._wire.net.urls import urls_to_strings
from kvorum._wire.pb import etcdserverpb as pb

IdentityResolver = Callable[[], Awaitable[BootstrapMembership]]

lg = get_logger()


@dataclass(slots=True, eq=False, repr=False)
class _OpenedStorageFiles:
    """The open files. ``log`` contains what follows the snapshot ``snapshot`` in the log."""

    backend: Backend
    wal: WAL
    log: ReadResult
    snapshot: SnapshotRecord
    snapshots: SnapshotFiles
    manifest: DataDirManifest
    was_converted: bool


async def restart_from_data_dir(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    directories: MemberDirectories,
    resolve_identity: IdentityResolver,
    *,
    manifest: DataDirManifest,
) -> BootState:
    """Continue where the member in this directory stopped.

    Its ids are in the log, and the members of its cluster in the database. ``--initial-cluster``
    and the flags for discovery are ignored. ``resolve_identity`` is called only if the first start
    was interrupted before it had written an entry. It must return the same ids as in that start.

    Raises:
        BadDataDirectoryError: the files do not belong together, or belong to another member.
        WALError, BackendError: a file cannot be opened, is corrupt, or is in use.
    """
    with ExitStack() as stack:
        # All open files are closed again if one of the checks below fails.
        files = await _open_data_dir(config, loop, directories, stack, manifest=manifest)
        # Left behind by interrupted downloads and conversions.
        files.snapshots.remove_temp_files()
        was_installed = await _finish_snapshot_install(files)
        cluster = _load_membership(config, files)
        applied, term = _read_applied_index_and_term(files)
        _finish_term_change(files, applied)
        _check_log_matches_database(files, applied)
        _reconcile_members_with_log(files, cluster, applied)
        _check_learner_limit(config, cluster)
        check_member_identity(config, cluster)
        remotes: Sequence[ClusterMember] = ()
        # The first entries count only together with the hard state, which is written after them.
        is_empty = (applied, files.snapshot, files.log.hard_state) == (
            0,
            INITIAL_SNAPSHOT,
            EMPTY_HARD_STATE,
        )
        is_forced = should_force_new_cluster(config) and not is_empty
        if is_empty:
            storage, remotes = await _resume_first_start(config, files, cluster, resolve_identity)
        else:
            storage = _build_raft_storage(config, files, cluster, applied, is_forced=is_forced)
        if is_forced:
            DataHealth(manifest).handle(HealthEvent.LOG_LOSS_ACCEPTED)
            manifest.update(is_forced=True, former_peer="")
        if files.was_converted:
            manifest.update(log_is_complete=files.snapshot == INITIAL_SNAPSHOT)
        manifest.update(member_id=cluster.local, cluster_id=cluster.id)
        retire_bolt_database(directories.snap)
        if was_installed:
            # Until the manifest was updated, a failure would have discarded the converted copy.
            files.snapshots.delete_dbs_before(files.snapshot.index + 1)
        # This comes last, so that a start that fails can be repeated with the flag.
        record_force_new_cluster_flag(config)
        stack.pop_all()
    lg.info(
        "restarting local member",
        local_member_id=f"{cluster.local:x}",
        cluster_id=f"{cluster.id:x}",
        commit_index=storage.initial_state()[0].commit,
        applied_index=applied,
        snapshot_index=files.snapshot.index,
    )
    return BootState(
        cluster=cluster,
        backend=files.backend,
        wal=files.wal,
        snapshots=files.snapshots,
        storage=storage,
        manifest=manifest,
        applied=applied,
        term=term,
        snapshot_index=files.snapshot.index,
        remotes=remotes,
        removed_by_log=find_removed_members(_unapplied_committed_entries(storage, applied)),
    )


async def _open_data_dir(
    config: ServerConfig,
    loop: asyncio.AbstractEventLoop,
    directories: MemberDirectories,
    stack: ExitStack,
    *,
    manifest: DataDirManifest,
) -> _OpenedStorageFiles:
    """Open the log and the database. If there is only an etcd database, convert it."""
    snapshots, no_fsync = SnapshotFiles(directories.snap), config.unsafe_no_fsync
    database, bolt_database = directories.snap / DB_FILE_NAME, directories.snap / BOLT_FILE_NAME
    # Once Kvorum has run here, a bbolt file is either out of date, or an empty one from etcdutl.
    needs_conversion = (
        not database.exists() and bolt_database.exists() and not manifest.data.member_id
    )
    if needs_conversion:
        # The log comes first, because etcd locks it.
        wal, log, snapshot = open_wal_at_latest_snapshot(
            directories.wal, snapshots, no_fsync=no_fsync, segment_size=config.wal_segment_bytes
        )
        stack.callback(wal.close)
        received = snapshots.db_path(snapshot.index)
        sources = [path for path in (bolt_database, received) if path.exists()]
        # After a failure, this runs when the database is closed, but the log is still locked.
        stack.push(lambda _type, error, _trace: _discard_converted_copy(database, sources, error))
        # In a thread, because this takes a few seconds per gigabyte.
        await run_in_thread_to_completion(import_bolt_database, bolt_database, database)
    elif not has_content(database):
        raise UnusableDatabaseError(f"the database {database} is missing or empty")
    # Otherwise, the database comes first, because its lock also keeps other processes away from
    # the other files.
    backend = open_backend(config, loop, directories.snap, manifest)
    stack.callback(backend.close)
    if not needs_conversion:
        wal, log, snapshot = open_wal_at_latest_snapshot(
            directories.wal, snapshots, no_fsync=no_fsync, segment_size=config.wal_segment_bytes
        )
        stack.callback(wal.close)
    return _OpenedStorageFiles(backend, wal, log, snapshot, snapshots, manifest, needs_conversion)


def _unapplied_committed_entries(storage: MemoryStorage, applied: Index) -> list[Entry]:
    first, commit = Index(applied + 1), storage.initial_state()[0].commit
    return storage.entries(first, Index(commit + 1), NO_LIMIT) if first <= commit else []


def _read_applied_index_and_term(files: _OpenedStorageFiles) -> tuple[Index, Term]:
    """Return the index and term of the last applied entry. Raises UnusableDatabaseError."""
    with wrap_corruption_errors(files.backend):
        return read_consistent_index(files.backend)


async def _finish_snapshot_install(files: _OpenedStorageFiles) -> bool:
    """Finish installing a leader's snapshot if that was interrupted (step 3 in
    `snapshots.install`). In that case, the snapshot is in the log, but its database,
    ``<index>.snap.db``, has not replaced the old one. Return whether it was installed."""
    index = files.snapshot.index
    if _read_applied_index_and_term(files)[0] >= index:
        return False
    path = files.snapshots.db_path(index)
    if not path.exists():
        return False  # `_check_log_matches_database` rejects the outdated database
    lg.info("Recovering from snapshot backend", snapshot_index=index, path=str(path))
    # The received file is kept until the converted one is in place, so this may also be
    # interrupted.
    converted = path.with_name(f"{TEMPORARY_PREFIX}-{DB_FILE_NAME}")
    try:
        if is_lmdb_file(path):
            await files.backend.run_in_thread(
                lambda: check_file_integrity(path, check_records=True)
            )
        usable = await files.backend.run_in_thread(lambda: convert_if_bolt(path, converted))
        await files.backend.replace(usable, on_replaced=None)  # nothing is cached yet
    except (CorruptDatabaseError, BadDataDirectoryError) as error:
        raise UnusableDatabaseError(
            f"the database {path} from the leader is damaged: {error}"
        ) from error
    # If the file is not what its name says, `_check_log_matches_database` will refuse to start.
    return True


def _load_membership(config: ServerConfig, files: _OpenedStorageFiles) -> RaftCluster:
    """Create the cluster from its ids, which are in the metadata of the log, and its members, which
    are in the database. Raises BadDataDirectoryError."""
    metadata = pb.Metadata.FromString(files.log.metadata)
    local = MemberID(metadata.NodeID)
    cluster = RaftCluster(
        metadata.ClusterID, local, files.backend, max_learners=config.max_learners
    )
    path = files.backend.path
    try:
        with wrap_corruption_errors(
            files.backend, exclude=(UnsupportedClusterVersionError, ValueError)
        ):
            cluster.restore()
            # etcd 3.5.1 to 3.5.19 do not store the promotion of a learner in their member list.
            sync_learners_with_raft(cluster, read_conf_state(files.backend))
    except UnsupportedClusterVersionError as error:
        raise BadDataDirectoryError(f"{path}: {error}") from error
    except ValueError as error:
        # The record is not included, because it does not belong in a log.
        raise UnusableDatabaseError(f"the member list in {path} is damaged") from error
    if not cluster.members and _read_applied_index_and_term(files)[0]:
        raise UnusableDatabaseError(f"the member list in {path} is empty")
    if cluster.members and local not in (*cluster.members, *cluster.removed):
        # A member that is still joining may not have applied its own addition yet.
        lg.warn(
            "this member is missing from the member list in its database. Unless it has just joined"
            " the cluster, the log and the database belong to different members, and it will wait"
            " forever: restore the original files",
            local_member_id=f"{local:x}",
            members=[f"{member:x}" for member in cluster.members],
            path=str(path),
        )
    return cluster


def _reconcile_members_with_log(
    files: _OpenedStorageFiles, cluster: RaftCluster, applied: Index
) -> None:
    """This changes the database, so first check that the log belongs to it."""
    start = files.snapshot.conf_state if files.snapshot.index else ConfState()
    if start is not None:  # etcd before 3.5 does not record it
        logged = replay_member_ids(start, files.log.entries[: applied - files.snapshot.index])
        drop_stale_members(cluster, logged, read_conf_state(files.backend))


def _check_learner_limit(config: ServerConfig, cluster: RaftCluster) -> None:
    if len(cluster.learners()) > config.max_learners:
        raise BadDataDirectoryError(
            f"{TOO_MANY_LEARNERS_TEXT}: {len(cluster.learners())}, and --max-learners is"
            f" {config.max_learners}"
        )


def _discard_converted_copy(
    database: Path, sources: list[Path], error: BaseException | None
) -> None:
    """Delete the copy that a failed start has made of etcd's ``sources``, if the next start can
    make it again. etcd may run in between, and the outdated copy would be preferred to its file."""
    from kvorum._member.snap.bolt_convert import remove_partial_database

    # A repair follows. It needs the copy to tell whether the log has lost entries, and may advise
    # the operator to restore from it.
    if isinstance(error, LogLossError | UnusableDatabaseError):
        return
    # Read the manifest again, because even an update that failed may have reached the disk.
    if DataDirManifest(database.parent.parent).data.member_id:
        return
    # A received database that already has Kvorum's format is moved into place, not copied.
    if all(path.exists() for path in sources):
        remove_partial_database(database)
        fsync_directory(database.parent)


def _finish_term_change(files: _OpenedStorageFiles, applied: Index) -> None:
    """Write the term of the last entries, if a torn batch has kept them without their hard state.

    Nothing in that batch was acknowledged, not even a vote, so the leader that sent the entries has
    won its term without this member.
    """
    state = files.log.hard_state
    newer = [entry for entry in files.log.entries if entry.term > state.term]
    if state == EMPTY_HARD_STATE or not newer or newer[0].index <= max(state.commit, applied):
        return
    # A hard state that is misread as an entry has its term as the type, and no data.
    if all(entry.data or entry.type is EntryType.NORMAL for entry in newer):
        state = HardState(newer[-1].term, NONE, state.commit)
        files.wal.write(files.wal.encode(state, []))
        files.log = files.log._replace(hard_state=state)


def _check_log_matches_database(files: _OpenedStorageFiles, applied: Index) -> None:
    """Raise BadDataDirectoryError unless the last applied entry is between the snapshot and the end
    of the log.

    With a snapshot at entry 100 and a log that ends at 150, ``applied`` must be between 100 and
    150. An entry is synced before it is applied, and a snapshot covers only what the backend has
    committed.
    """
    snapshot_index = files.snapshot.index
    last_index = snapshot_index + len(files.log.entries)
    # Otherwise, the member would assign the indexes of acknowledged entries to new ones.
    if applied > last_index:
        if files.snapshot.term <= 1:  # the log still has its first request
            commit = files.log.hard_state.commit
            with wrap_corruption_errors(files.backend):
                check_origin_matches_log(
                    files.backend, files.log.entries[: max(0, commit - snapshot_index)]
                )
        raise LogLossError(
            f"the log ends at entry {last_index}, but the database contains the result of entry"
            f" {applied}: the log was truncated, or belongs to another database"
        )
    if applied > snapshot_index:
        with wrap_corruption_errors(files.backend):
            check_applied_entry_matches_log(
                files.backend, files.log.entries[applied - snapshot_index - 1]
            )
            # Keys in term 1 come from a backup, and the log of a restore starts with a snapshot.
            is_restored = (
                read_consistent_index(files.backend)[1] == 1 and files.backend.count_revisions()
            )
        if is_restored and last_index > applied:
            raise LogDatabaseMismatchError(
                "the database was just restored, but the log is from before that. If the member"
                " has a --wal-dir, pass it to the restore, too"
            )
    # As in etcd, the checksum of a record does not cover its type. An entry that is misread as a
    # hard state has its index as the commit index, and its type as the term.
    entries, state = files.log.entries, files.log.hard_state
    term, _, commit = state
    if state != EMPTY_HARD_STATE and (commit > last_index or (entries and term < entries[-1].term)):
        raise LogLossError(
            f"the log ends at entry {last_index} in term {entries[-1].term if entries else 0}, but"
            f" its last state is from term {term} and has the commit index {commit}"
        )
    path = files.backend.path
    if applied < snapshot_index:
        raise UnusableDatabaseError(
            f"the database {path} ends at entry {applied}, before the snapshot at entry"
            f" {snapshot_index}"
        )
    # A new member may have been killed before its first commit. But the log also starts at entry 1
    # if the member's initial data came from a backup.
    if commit and not (applied or files.was_converted or files.manifest.data.log_is_complete):
        raise UnusableDatabaseError(f"the database {path} is empty")


async def _resume_first_start(
    config: ServerConfig,
    files: _OpenedStorageFiles,
    cluster: RaftCluster,
    resolve_identity: IdentityResolver,
) -> tuple[MemoryStorage, Sequence[ClusterMember]]:
    """Write the first entries, because the first start was interrupted before it did so. A member
    that joins a cluster writes none: its log stays empty until the leader sends entries."""
    files.manifest.update(log_is_complete=True)
    # Only a member that has joined knows of peers by now. Its flags may have changed since.
    if not config.is_new_cluster or files.manifest.data.peer_urls:
        return MemoryStorage(), []
    identity = await resolve_identity()
    # The ids are computed from the flags, and the log already contains those of the first start.
    if (identity.member, identity.cluster) != (cluster.local, cluster.id):
        raise BadDataDirectoryError(
            "the first start of this member was interrupted, and its configuration has changed"
            " since: start it with the original configuration, or delete the data directory"
        )
    return write_initial_entries(files.wal, identity.initial_members), identity.remotes


def _build_raft_storage(
    config: ServerConfig,
    files: _OpenedStorageFiles,
    cluster: RaftCluster,
    applied: Index,
    *,
    is_forced: bool,
) -> MemoryStorage:
    """Create the log that Raft reads. Raft's configuration is created from the member list as of
    the entry ``applied``. Later membership changes are applied again to both."""
    snapshot = files.snapshot
    # An applied entry was committed, even if the log contains an older commit index.
    term, vote, commit = files.log.hard_state
    state = HardState(term, vote, max(commit, applied))
    # The leader sent the snapshot because the stale entries were not in its own log. Any entries
    # written after the snapshot would have replaced them.
    entries = drop_stale_entries(files.log.entries, snapshot)
    if is_forced:
        urls = tuple(urls_to_strings(config.initial_advertise_peer_urls))
        state, retained, added = build_forced_cluster_log(
            files.log, snapshot, applied, cluster, urls
        )
        # Written before the member starts, so that if it stops now, the next start finds the forced
        # cluster.
        files.wal.write(files.wal.encode(state, added))
        entries = retained + added
    assert not entries or entries[0].index == snapshot.index + 1, (entries[0].index, snapshot.index)
    storage = MemoryStorage()
    conf_state = ConfState(tuple(cluster.voters()), tuple(cluster.learners()))
    storage.apply_snapshot(
        Snapshot(metadata=SnapshotMetadata(conf_state, snapshot.index, snapshot.term))
    )
    storage.append(entries)
    storage.set_hard_state(state)
    # Replaying this log might not yield the database, so a new member must get a snapshot instead.
    is_complete = files.manifest.data.log_is_complete or files.was_converted
    if snapshot == INITIAL_SNAPSHOT and applied and not is_complete:
        storage.create_snapshot(applied, conf_state)
        storage.compact(applied)
    return storage
