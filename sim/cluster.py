"""The simulated cluster, with operations to start, crash and remove its members."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from kvorum._common.types import MemberID
from kvorum._member.raft.types import ConfChange
from kvorum._member.server.consensus.proposer import NullCaller
from sim.autopilot import AutopilotChecker
from sim.client_network import ClientNetwork
from sim.fake_stdlib import FakeStdlibModules
from sim.invariants import InvariantChecker
from sim.member import SimMember
from sim.peer_network import PeerNetwork
from sim.process import SimProcess, SkewedClock
from sim.scenario import Scenario
from sim.scheduler import EventScheduler


class SimCluster:
    """Holds all members, the networks and the invariant checker.

    ``removed`` lists former members. ``unconfirmed`` lists members that may or may not have been
    added, because the outcome of their MemberAdd request is unknown.
    """

    def __init__(
        self, scheduler: EventScheduler, system: FakeStdlibModules, scenario: Scenario
    ) -> None:
        self.scheduler = scheduler
        self.scenario = scenario
        self.random: Random = scheduler.derive_random("cluster")
        self.network = PeerNetwork(scheduler, scheduler.derive_random("network"), scenario.network)
        self.client_network = ClientNetwork(scheduler, scheduler.derive_random("clientnet"))
        self.invariants = InvariantChecker(self)
        self.autopilot = AutopilotChecker(self)
        self.members: list[SimMember] = []
        self.removed: list[SimMember] = []
        self.unconfirmed: list[SimMember] = []
        self.trace_lines: list[str] = []
        self.on_trace: Callable[[str], None] = lambda line: None
        self._system = system
        self._last_member_number = 0
        self._restarts: dict[str, Any] = {}
        self.network.trace = self.trace
        self.network.on_send = self.invariants.on_message_sent
        scheduler.after_event = self.invariants.check_after_event

    def trace(self, message: str) -> None:
        line = f"{self.scheduler.now:10.6f}  {message}"
        self.trace_lines.append(line)
        self.on_trace(line)

    # Members

    def create_member(self) -> SimMember:
        """Create a member with an empty disk, without starting it."""
        self._last_member_number += 1
        random, scenario = self.random, self.scenario
        offset = random.uniform(-scenario.clock_offset, scenario.clock_offset)
        drift = random.uniform(-scenario.clock_drift, scenario.clock_drift)
        settings = scenario.member_settings()
        clock = SkewedClock(1000.0 + offset, drift)
        member = SimMember(
            self.scheduler, self._system, self.network, self._last_member_number, clock, settings
        )
        member.on_boot = self._on_member_boot
        member.on_failure = self._on_member_failure
        return member

    def _on_member_boot(self, member: SimMember) -> None:
        self.invariants.on_member_boot(member)
        if self.scenario.autopilot_quota:
            self.autopilot.instrument(member)

    def bootstrap(
        self, size: int, before_start: Callable[[SimMember], None] = lambda member: None
    ) -> None:
        """Start a new cluster."""
        initial_members = [self.create_member() for _ in range(size)]
        self.members += initial_members
        for member in initial_members[: self.scenario.slow_disks]:
            member.disk.extra_sync_seconds, member.disk.stalls = (
                self.scenario.sync_ms / 1000,
                self.scenario.disks_stall,
            )
        for member in initial_members:
            member.initial_cluster = initial_members
            before_start(member)
            member.start()

    def propose_conf_change(self, change: ConfChange) -> None:
        """If there is a leader, have it propose a membership change."""
        leader = self.find_leader()
        if leader is not None and leader.server is not None:
            propose = leader.server.consensus.raft.propose_conf_change
            self.scheduler.call_later(0.0, propose, change, NullCaller(), process=leader.process)

    def running_members(self) -> list[SimMember]:
        return [member for member in self.members if member.alive]

    def serving_members(self) -> list[SimMember]:
        return [member for member in self.members if member.is_serving]

    def find_leader(self) -> SimMember | None:
        """Return the leader. If several members claim to be the leader, return the one with the
        highest term."""
        leaders = [
            m
            for m in self.serving_members()
            if m.server is not None and m.server.consensus.raft.is_leader
        ]
        return max(leaders, key=lambda m: m.server.consensus.raft.term, default=None)  # type: ignore[union-attr]

    def find_member(self, member_id: MemberID) -> SimMember | None:
        return next((candidate for candidate in self.members if candidate.id == member_id), None)

    def member_peer_urls(self) -> set[str]:
        """Return the peer URLs of all members, according to the member with the highest applied
        index. We cannot rely on the leader here, because there might not be one until more members
        have started."""
        servers = [m.server for m in self.members if m.alive and m.server is not None]
        newest = max(servers, key=lambda server: server.consensus.applier.index, default=None)
        members = newest.state.cluster.members.values() if newest is not None else ()
        return {url for member in members for url in member.peer_urls}

    def initial_cluster_for(self, member: SimMember) -> list[SimMember]:
        """Return the initial cluster for a joining member. It consists of the current members and
        the new member."""
        urls = self.member_peer_urls()
        if not urls:
            return member.initial_cluster
        all_members = [*self.members, *self.unconfirmed, *self.removed]
        return [
            candidate for candidate in all_members if candidate.url in urls or candidate is member
        ]

    # Crashes and restarts

    def crash_and_restart(self, member: SimMember, *, power_cut: bool, downtime: float) -> None:
        """Kill a member's process and restart it after ``downtime`` seconds."""
        if not member.alive:
            return
        assert member.process is not None
        self.trace(f"{member} {'loses power' if power_cut else 'is killed'} for {downtime:.2f} s")
        process = member.process
        member.kill(power_cut=power_cut)
        if not power_cut and member.id is not None:
            self.network.close_connections(member.id)
        self.invariants.on_member_exit(member)
        self.client_network.disconnect_clients(process)
        self.scheduler.call_later(downtime, self.restart, member)

    def restart(self, member: SimMember) -> None:
        if member.alive or member not in self.members:
            return
        self.trace(f"{member} is started")
        if member.joins_existing:
            member.initial_cluster = self.initial_cluster_for(member)
        member.start()

    def _on_member_failure(self, member: SimMember, error: BaseException) -> None:
        """Handle a member's fatal error by terminating its process."""
        process = member.process
        if process is None or not process.alive:
            return
        self.trace(f"{member} exits: {error!r}")
        if not self.invariants.is_expected_failure(member, error):
            process.loop.report_failure("the member failed", error)
        self.scheduler.call_soon(self._kill_failed_member, member, process)

    def _kill_failed_member(self, member: SimMember, process: SimProcess) -> None:
        if member.alive and member.process is process:
            member.kill(power_cut=False)
            self.invariants.on_member_exit(member)
            self.client_network.disconnect_clients(process)
            if not self.invariants.is_removed(member):
                self.scheduler.call_later(1.0, self.restart, member)

    def decommission(self, member: SimMember) -> None:
        """Permanently shut down a member that was removed or never added."""
        self.trace(f"{member} is decommissioned")
        if member in self.members:
            self.members.remove(member)
            self.removed.append(member)
        if member.alive:
            assert member.process is not None
            process = member.process
            member.kill(power_cut=False)
            self.invariants.on_member_exit(member)
            self.client_network.disconnect_clients(process)
