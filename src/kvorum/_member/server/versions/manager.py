"""Keeps the cluster version current, and adapts the log and the database to it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvorum._common.log import get_logger
from kvorum._member.membership import RaftCluster, Version, parse_version
from kvorum._member.raft.types import Entry, EntryType
from kvorum._member.server.apply.applier import Applier
from kvorum._member.server.apply.meta_bucket import MetaBucketBackend
from kvorum._member.server.apply.v2request import is_v2_request
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.maintenance.attribute_publisher import AttributePublisher
from kvorum._member.server.snapshots.snapshotter import Snapshotter
from kvorum._member.server.task_manager import TaskCoroutine
from kvorum._member.server.versions.cluster_version import (
    ClusterVersionMonitor,
)
from kvorum._member.server.versions.downgrade import DowngradeManager
from kvorum._member.server.versions.storage_version import (
    StorageMigrationError,
    detect_storage_version,
    get_target_storage_version,
    migrate_storage_schema,
)
from kvorum.version import ETCD_VERSION

lg = get_logger()


@dataclass(eq=False, repr=False)
class VersionManager:
    """Subscribes to applied batches. The server calls `check_versions` and `check_downgrade`
    periodically."""

    cluster: RaftCluster
    raft: RaftNode
    applier: Applier
    backend: MetaBucketBackend
    cluster_version: ClusterVersionMonitor
    publisher: AttributePublisher
    downgrades: DowngradeManager
    spawn: Callable[[TaskCoroutine], asyncio.Future[None]]
    """Runs a coroutine until it finishes or the server stops."""
    snapshots: Snapshotter

    def __post_init__(self) -> None:
        self._version = parse_version(self.cluster.version)
        if self.snapshots.get_entries_since_snapshot():
            # The member may have stopped just after the upgrade.
            self._snapshot_if_log_has_v2_requests()

    def on_applied(self, batch: AppliedBatch) -> None:
        if batch.version_changed:
            self._on_cluster_version_changed()

    def reload_state(self) -> None:
        self._on_cluster_version_changed()

    def _on_cluster_version_changed(self) -> None:
        """Adapt the storage version to the new cluster version.

        If the version was lowered, an older release will have to read the log, but may not know
        every kind of entry. After a snapshot, it only has to read the entries that follow.
        """
        old, new = self._version, parse_version(self.cluster.version)
        self._version = new
        if old is not None and new is not None and new < old:
            lg.info(
                "Cluster version downgrade detected, forcing snapshot",
                prev_cluster_version=str(old),
                new_cluster_version=str(new),
            )
            self.snapshots.force_snapshot(self.applier.index)
        elif old and new and Version(3, 4) <= old < Version(3, 6) <= new:
            # etcd 3.7.1 cannot read the entries for the v2 store, so it could not take over again.
            self.snapshots.force_snapshot(self.applier.index)
            # Some releases of etcd 3.5 do not keep the members' attributes in their database.
            self.publisher.republish()
        else:
            # etcd 3.5 may have stopped before it set a version.
            self._snapshot_if_log_has_v2_requests()
        self.migrate_storage_version()

    def _snapshot_if_log_has_v2_requests(self) -> None:
        """Force a snapshot if the log may still have v2 requests, which etcd 3.7.1 cannot read,
        and no member writes them any more."""
        if self._version is None or self._version < Version(3, 6):
            return
        entries = self.snapshots.get_entries_since_snapshot()
        requests = (entry.data for entry in entries or () if entry.type is EntryType.NORMAL)
        if entries is None or any(map(is_v2_request, requests)):
            self.snapshots.force_snapshot(self.applier.index)

    # Storage version

    def storage_version(self) -> str:
        """Return the storage version, or an empty string if it is unknown."""
        version = self._detect_storage_version()
        return "" if version is None else str(version)

    def _detect_storage_version(self) -> Version | None:
        return detect_storage_version(self.backend, self.applier.term)

    def migrate_storage_version(self) -> None:
        """Adapt the storage version to the cluster version. If this is not possible now, log the
        reason, and try again at the next interval."""
        cluster = self.cluster
        target, current = (
            get_target_storage_version(parse_version(cluster.version)),
            self._detect_storage_version(),
        )
        # Either there is no cluster version yet, or, in nearly all cases, there is nothing to do.
        if target is None or target == current:
            return
        try:
            versions = migrate_storage_schema(
                self.backend,
                current,
                target,
                self._get_entries_for_downgrade_check(current, target),
            )
        except StorageMigrationError as error:
            lg.error(
                "failed to update storage version", cluster_version=str(target), error=str(error)
            )
            return
        for version in versions:
            lg.info("updated storage version", new_storage_version=str(version))
        if cluster.downgrade_target:
            lg.info(
                "The server is ready to downgrade",
                target_version=cluster.downgrade_target,
                server_version=ETCD_VERSION,
            )

    def _get_entries_for_downgrade_check(
        self, current: Version | None, target: Version
    ) -> Iterable[Entry]:
        """Return the log entries that the release of the target version must be able to read. For a
        lower version, these are the entries since the last snapshot. A higher version can read all
        entries. Raises `StorageMigrationError`."""
        if current is None or current < target:
            return ()
        entries = self.snapshots.get_entries_since_snapshot()
        # A snapshot was requested when the cluster version changed. Once it is complete, the log is
        # short enough.
        if entries is None:
            raise StorageMigrationError("the log is still too long; waiting for a snapshot")
        return entries

    # Periodic tasks

    def check_versions(self) -> None:
        """Update the cluster version and the storage version, if they are out of date."""
        if self.raft.is_leader:
            self.cluster_version.update_if_needed()
        # On every member, because each has a separate database.
        self.migrate_storage_version()

    def check_downgrade(self) -> None:
        """End a downgrade that all members have completed."""
        if self.raft.is_leader and self.cluster.downgrade_target:
            self.spawn(self.downgrades.finish_if_complete())
