"""Coordinates the components for membership, leadership, leases and versions.

The server reports events to `ClusterComponentCoordinator`, and runs its periodic tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvorum.common.log import get_logger
from kvorum.config import ServerConfig
from kvorum.member.membership import RaftCluster, Version, parse_version
from kvorum.member.raft.types import Entry, EntryType
from kvorum.member.server.apply.applier import Applier
from kvorum.member.server.apply.meta_bucket import MetaBucketBackend
from kvorum.member.server.apply.v2request import is_v2_request
from kvorum.member.server.cluster.cluster_version import (
    VERSION_CHECK_INTERVAL_SECONDS,
    ClusterVersionMonitor,
)
from kvorum.member.server.cluster.downgrade import DowngradeManager
from kvorum.member.server.cluster.leader_tracker import LeaderTracker
from kvorum.member.server.cluster.leader_transfer import LeaderTransfer
from kvorum.member.server.cluster.lease_forward import LeaseForwarder
from kvorum.member.server.cluster.membership_changes import MembershipManager
from kvorum.member.server.cluster.storage_version import (
    StorageMigrationError,
    detect_storage_version,
    get_target_storage_version,
    migrate_storage_schema,
)
from kvorum.member.server.consensus.applied_feed import AppliedBatch
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.maintenance.attribute_publisher import MemberAttributePublisher
from kvorum.member.server.maintenance.lease_expiry import ExpiredLeaseRevoker
from kvorum.member.server.snapshots.snapshotter import RaftSnapshotter
from kvorum.member.server.task_manager import TaskCoroutine
from kvorum.version import ETCD_VERSION

lg = get_logger()


@dataclass(eq=False, repr=False)
class ClusterComponentCoordinator:
    """Holds the cluster-level components. The server reports events through `on_leader_changed`,
    `on_applied` and `reload_state`."""

    config: ServerConfig
    cluster: RaftCluster
    raft: RaftNode
    applier: Applier
    expiry: ExpiredLeaseRevoker
    backend: MetaBucketBackend
    leadership: LeaderTracker
    leader_transfer: LeaderTransfer
    members: MembershipManager
    leases: LeaseForwarder
    cluster_version: ClusterVersionMonitor
    publisher: MemberAttributePublisher
    downgrades: DowngradeManager
    spawn: Callable[[TaskCoroutine], asyncio.Future[None]]
    """Runs a coroutine until it finishes or the server stops."""
    snapshots: RaftSnapshotter
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._version = parse_version(self.cluster.version)
        # Whether `expire_leases` is waiting for confirmation from a quorum.
        self._confirming = False
        if self.snapshots.get_entries_since_snapshot():
            # The member may have stopped just after the upgrade.
            self._snapshot_if_log_has_v2_requests()

    def get_periodic_tasks(self) -> list[tuple[float, Callable[[], None]]]:
        """Return the tasks that the server must run periodically, as (interval in seconds,
        function) pairs."""
        tasks: list[tuple[float, Callable[[], None]]] = [
            (VERSION_CHECK_INTERVAL_SECONDS, self._check_versions),
            # Twice per election timeout, which is in milliseconds.
            (self.config.election_timeout / 2000, self.leader_transfer.transfer_if_stalled),
        ]
        if self.config.downgrade_check_time:
            tasks.append((self.config.downgrade_check_time, self._check_downgrade))
        return tasks

    # Server events

    def on_leader_changed(self, *, is_leader: bool) -> None:
        """Handle a new leader, the loss of the leader, or a new term. ``is_leader`` says whether
        this member is the leader."""
        # Wakes all requests that wait for a leader, so that they are sent to the new one.
        self.leadership.on_leader_or_members_changed()
        self.leases.forwarder.on_leader_changed()
        if is_leader:
            # Immediately, instead of at the next interval, because a new cluster has no version
            # until its first leader sets one.
            self.cluster_version.update_if_needed()
        else:
            self.expiry.on_demoted()

    def on_applied(self, batch: AppliedBatch) -> None:
        if batch.member_changes:
            self.leadership.on_leader_or_members_changed()
        if batch.version_changed:
            self._on_cluster_version_changed()

    def reload_state(self) -> None:
        """Refresh everything that depends on the membership or the version, after a leader's
        snapshot has replaced the state."""
        self.leadership.on_leader_or_members_changed()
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

    def _check_versions(self) -> None:
        if self.raft.is_leader:
            self.cluster_version.update_if_needed()
        # On every member, because each has a separate database.
        self.migrate_storage_version()

    def _check_downgrade(self) -> None:
        if self.raft.is_leader and self.cluster.downgrade_target:
            self.spawn(self.downgrades.finish_if_complete())

    def expire_leases(self) -> None:
        """If this member leads, propose to revoke expired leases. A quorum must have confirmed
        the leadership recently, because another leader may have renewed the leases."""
        if not self.raft.is_leader:
            return
        if self.leadership.can_skip_quorum_check(self.clock()):
            self.expiry.revoke_expired(self.clock())
        elif not self._confirming:
            self._confirming = True
            self.spawn(self._confirm_leader_and_expire_leases())

    async def _confirm_leader_and_expire_leases(self) -> None:
        try:
            if await self.leadership.ensure_leadership():
                self.expiry.revoke_expired(self.clock())
        finally:
            self._confirming = False
