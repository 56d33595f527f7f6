"""Checks the autopilot's actions against what has really happened in the simulation.

Its rules, its control loop and its part in the server are the real code. The backups are only a
model: an archive that reaches some revision, and that is sometimes unavailable.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from typing import TYPE_CHECKING, Any, Final

# The server imports this on demand, which would be too late for `sim.patching`.
import kvorum._member.server.autopilot.executor  # noqa: F401
from kvorum._member.server.server import Server
from kvorum._wire.pb import etcdserverpb as pb
from sim.scenario import MIN_HISTORY_SECONDS
from sim.sidecar import SidecarHooks

if TYPE_CHECKING:
    from sim.cluster import SimCluster
    from sim.member import SimMember

MAX_DEFRAGMENT_SECONDS: Final = 0.8
"""Defragmentations are drawn out, so that faults and elections happen during them."""
UPLOAD_INTERVAL_SECONDS: Final = 0.3
SLOW_LEADER_SYNC_SECONDS: Final = 0.06


class SimBackups:
    """The archive's last ``revision``, and the member that takes the backups."""

    def __init__(self, cluster: SimCluster) -> None:
        self.revision = 0
        self._cluster = cluster
        self._random = cluster.scheduler.derive_random("backups")
        self._taker: SimMember | None = None
        if cluster.scenario.faults.backup_outage:
            cluster.scheduler.call_later(UPLOAD_INTERVAL_SECONDS, self._upload)

    def get_archived_revision(self, member: SimMember) -> int | None:
        return self.revision if member is self._taker else None

    def _upload(self) -> None:
        cluster, random, delay = self._cluster, self._random, UPLOAD_INTERVAL_SECONDS
        serving = cluster.serving_members()
        if self._taker not in serving:
            self._taker = random.choice(serving) if serving else None
        if self._taker is not None and self._taker.server is not None:
            self.revision = max(self.revision, self._taker.server.state.store.rev)
        outage_probability = delay / cluster.scenario.faults.backup_outage
        if cluster.autopilot.has_faults and random.random() < outage_probability:
            delay = random.uniform(1, 4)
            self._taker = random.choice([self._taker, None])
            cluster.trace(f"backups stop at revision {self.revision} for {delay:.2f} s")
        cluster.scheduler.call_later(delay, self._upload)


class AutopilotChecker:
    """Reports compactions of history that is too new or not backed up, and overlapping actions."""

    def __init__(self, cluster: SimCluster) -> None:
        self.backups = SimBackups(cluster)
        self.has_faults = True
        """Whether backups and sidecars fail. The autopilot needs both to clear an alarm."""
        self._cluster = cluster
        self._random = cluster.scheduler.derive_random("autopilot")
        self._first_seen: list[tuple[int, float]] = [(0, 0.0)]
        """Revisions, with the simulated time at which the first member reached them."""
        self._defragmenting: set[Server] = set()

    def slow_down_leader(self) -> None:
        """Make the leader's disk slow for the rest of the run, as soon as there is a leader."""
        if leader := self._cluster.find_leader():
            self._cluster.trace(f"the disk of the leader {leader} becomes slow")
            leader.disk.extra_sync_seconds += SLOW_LEADER_SYNC_SECONDS
        elif self.has_faults:
            self._cluster.scheduler.call_later(0.1, self.slow_down_leader)

    def instrument(self, member: SimMember) -> None:
        """Observe a server that is about to start."""
        server: Any = member.server
        applier, proposer = server.consensus.applier, server.consensus.proposer
        apply, propose, defrag = applier.apply, proposer.propose, server.state.backend.defrag

        def apply_and_record(*arguments: Any) -> Any:
            result = apply(*arguments)
            self._record_revision(server)
            return result

        def check_and_propose(kind: str, request: Any, caller: Any, **options: bool) -> None:
            # Clients cannot set this option.
            if kind in ("compaction", "alarm") and options.get("leader_only"):
                self._check_action(member, kind)
                if kind == "compaction":
                    self._check_compaction(request.revision)
            propose(kind, request, caller, **options)

        async def check_and_defragment() -> None:
            self._check_action(member, "defragmentation")
            self._defragmenting.add(server)
            try:
                await asyncio.sleep(self._random.uniform(0, MAX_DEFRAGMENT_SECONDS))
                await defrag()
            finally:
                self._defragmenting.discard(server)

        self._record_revision(server)
        applier.apply, proposer.propose = apply_and_record, check_and_propose
        server.state.backend.defrag = check_and_defragment
        member.sidecar_hooks = SidecarHooks(
            lambda: self.backups.get_archived_revision(member), lambda: self.has_faults
        )

    def _record_revision(self, server: Server) -> None:
        if server.state.store.rev > self._first_seen[-1][0]:
            self._first_seen.append((server.state.store.rev, self._cluster.scheduler.now))

    def _check_action(self, member: SimMember, action: str) -> None:
        cluster = self._cluster
        cluster.trace(f"autopilot: {action} on {member}")
        for other in cluster.running_members():
            if other.server in self._defragmenting and not cluster.invariants.is_removed(other):
                cluster.invariants.report_violation(
                    f"the autopilot's {action} on {member} overlaps {other}'s defragmentation"
                )

    def _check_compaction(self, revision: int) -> None:
        cluster, report = self._cluster, self._cluster.invariants.report_violation
        _, written_at = self._first_seen[bisect_left(self._first_seen, (revision, 0.0))]
        age = cluster.scheduler.now - written_at
        if age * (1 + cluster.scenario.clock_drift) < MIN_HISTORY_SECONDS:
            report(f"the autopilot compacts at revision {revision}, which is {age:.3f} s old")
        if cluster.scenario.faults.backup_outage and revision > self.backups.revision:
            report(
                f"the autopilot compacts at revision {revision}, but the backups end at"
                f" {self.backups.revision}"
            )

    def has_recovered(self) -> bool:
        """Return whether no NOSPACE alarm is left that the autopilot should have cleared."""
        members = self._cluster.members
        servers = [member.server for member in members if member.server is not None]
        if any(member.is_etcd for member in members) or any(
            server.autopilot and server.autopilot.build_autopilot_report().defragment_failed
            for server in servers
        ):
            return True
        return not any(server.state.alarms.is_active(pb.NOSPACE) for server in servers)
