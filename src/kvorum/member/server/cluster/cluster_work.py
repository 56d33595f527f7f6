"""Holds the parts that serve other members, and does the work that involves several of them.

The server reports events to `ClusterWork`, and calls its periodic functions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvorum.common.config import ServerConfig
from kvorum.common.log import get_logger
from kvorum.member.membership import RaftCluster, Version, parse_version
from kvorum.member.raft.types import Entry, EntryType
from kvorum.member.server.apply.applier import Applier
from kvorum.member.server.apply.meta import MetaBackend
from kvorum.member.server.apply.v2request import is_v2_request
from kvorum.member.server.cluster.downgrade import Downgrades
from kvorum.member.server.cluster.handover import HandOver
from kvorum.member.server.cluster.leadership import Leadership
from kvorum.member.server.cluster.lease_forward import Leases
from kvorum.member.server.cluster.members import MemberChanges
from kvorum.member.server.cluster.storage_version import (
    CannotMigrate,
    migrate,
    storage_version,
    wanted_version,
)
from kvorum.member.server.cluster.versions import INTERVAL, ClusterVersion
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.snapshots.snapshotter import SnapshotTaker
from kvorum.member.server.tasks import Work
from kvorum.member.server.upkeep.expiry import LeaseExpiry
from kvorum.member.server.upkeep.publisher import Publisher
from kvorum.version import ETCD_VERSION

lg = get_logger()


@dataclass(eq=False, repr=False)
class ClusterWork:
    """The parts are attributes. The server reports events through `leader_changed`, `applied` and
    `restore`."""

    config: ServerConfig
    cluster: RaftCluster
    raft: RaftNode
    applier: Applier
    expiry: LeaseExpiry
    backend: MetaBackend
    leadership: Leadership
    hand_over: HandOver
    members: MemberChanges
    leases: Leases
    cluster_version: ClusterVersion
    publisher: Publisher
    downgrades: Downgrades
    spawn: Callable[[Work], asyncio.Future[None]]
    """Runs a coroutine until it finishes or the server stops."""
    snapshots: SnapshotTaker
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._version = parse_version(self.cluster.version)
        # Whether `expire_leases` is waiting for confirmation from a quorum.
        self._confirming = False
        if self.snapshots.unsnapshotted():
            self._snapshot_v2_requests()  # the member may have stopped just after the upgrade

    def chores(self) -> list[tuple[float, Callable[[], None]]]:
        """Return what the server must call periodically, as pairs of the interval in seconds and
        the function."""
        chores: list[tuple[float, Callable[[], None]]] = [
            (INTERVAL, self._check_versions),
            # Twice per election timeout, which is in milliseconds.
            (self.config.election_timeout / 2000, self.hand_over.check_log),
        ]
        if self.config.downgrade_check_time:
            chores.append((self.config.downgrade_check_time, self._check_downgrade))
        return chores

    # What the server reports

    def leader_changed(self, *, is_leader: bool) -> None:
        """Handle a new leader, the loss of the leader, or a new term. ``is_leader`` says whether
        this member is the leader."""
        # Wakes all requests that wait for a leader, so that they are sent to the new one.
        self.leadership.changed()
        self.leases.to_leader.leader_changed()
        if is_leader:
            # Immediately, instead of at the next interval, because a new cluster has no version
            # until its first leader sets one.
            self.cluster_version.check()
        else:
            self.expiry.demoted()

    def applied(self, batch: Applied) -> None:
        if batch.members:
            self.leadership.changed()
        if batch.version_changed:
            self._follow_version()

    def restore(self) -> None:
        """Update what depends on the members and the version, because a leader's snapshot has
        replaced the state."""
        self.leadership.changed()
        self._follow_version()

    def _follow_version(self) -> None:
        """Adapt the storage version to the new cluster version.

        If the version was lowered, an older release will have to read the log, but may not know
        every kind of entry. After a snapshot, it only has to read the entries that follow.
        """
        before, after = self._version, parse_version(self.cluster.version)
        self._version = after
        if before is not None and after is not None and after < before:
            lg.info(
                "Cluster version downgrade detected, forcing snapshot",
                prev_cluster_version=str(before),
                new_cluster_version=str(after),
            )
            self.snapshots.force(self.applier.index)
        elif before and after and Version(3, 4) <= before < Version(3, 6) <= after:
            # etcd 3.7 cannot read the entries for the v2 store, so it could not take over again.
            self.snapshots.force(self.applier.index)
            # Some releases of etcd 3.5 do not keep the members' attributes in their database.
            self.publisher.publish_again()
        else:
            self._snapshot_v2_requests()  # etcd 3.5 may have stopped before it set a version
        self.migrate_storage()

    def _snapshot_v2_requests(self) -> None:
        """Force a snapshot if the log may still have v2 requests, which etcd 3.7 cannot read, and
        no member writes them any more."""
        if self._version is None or self._version < Version(3, 6):
            return
        entries = self.snapshots.unsnapshotted()
        requests = (entry.data for entry in entries or () if entry.type is EntryType.NORMAL)
        if entries is None or any(map(is_v2_request, requests)):
            self.snapshots.force(self.applier.index)

    # The storage

    def storage_version(self) -> str:
        """Return the storage version, or an empty string if it is unknown."""
        version = self._storage_version()
        return "" if version is None else str(version)

    def _storage_version(self) -> Version | None:
        return storage_version(self.backend, self.applier.term)

    def migrate_storage(self) -> None:
        """Adapt the storage version to the cluster version. If this is not possible now, log the
        reason, and try again at the next interval."""
        cluster = self.cluster
        target, current = wanted_version(parse_version(cluster.version)), self._storage_version()
        # Either there is no cluster version yet, or, in nearly all cases, there is nothing to do.
        if target is None or target == current:
            return
        try:
            steps = migrate(self.backend, current, target, self._entries(current, target))
        except CannotMigrate as error:
            lg.error(
                "failed to update storage version", cluster_version=str(target), error=str(error)
            )
            return
        for step in steps:
            lg.info("updated storage version", new_storage_version=str(step))
        if cluster.downgrade_target:
            lg.info(
                "The server is ready to downgrade",
                target_version=cluster.downgrade_target,
                server_version=ETCD_VERSION,
            )

    def _entries(self, current: Version | None, target: Version) -> Iterable[Entry]:
        """Return the log entries that the release of the target version must be able to read. For a
        lower version, these are the entries since the last snapshot. A higher version can read all
        entries. Raises CannotMigrate."""
        if current is None or current < target:
            return ()
        entries = self.snapshots.unsnapshotted()
        # A snapshot was requested when the cluster version changed. Once it is complete, the log is
        # short enough.
        if entries is None:
            raise CannotMigrate("the log is still too long; waiting for a snapshot")
        return entries

    # Periodic work

    def _check_versions(self) -> None:
        if self.raft.is_leader:
            self.cluster_version.check()
        # On every member, because each has a separate database.
        self.migrate_storage()

    def _check_downgrade(self) -> None:
        if self.raft.is_leader and self.cluster.downgrade_target:
            self.spawn(self.downgrades.check())

    def expire_leases(self) -> None:
        """If this member leads, propose to revoke expired leases. If the process was suspended for
        a while, a quorum must first confirm that this member is still the leader. Otherwise,
        another leader may have renewed the leases in the meantime."""
        if not self.raft.is_leader:
            return
        if self.leadership.is_sure(self.clock()):
            self.expiry.check(self.clock())
        elif not self._confirming:
            self._confirming = True
            self.spawn(self._confirm_and_expire())

    async def _confirm_and_expire(self) -> None:
        try:
            if await self.leadership.is_confirmed():
                self.expiry.check(self.clock())
        finally:
            self._confirming = False
