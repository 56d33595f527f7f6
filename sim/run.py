"""Runs one simulation: executes a scenario, heals the cluster, and checks the results."""

from __future__ import annotations

import gc
import itertools
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol
from zlib import crc32

from kvorum._common.log import get_log_core
from kvorum._member.mvcc.integrity_checks import check_store_integrity, iter_corrupt_revisions
from kvorum._member.server.snapshots.snapshotter import Snapshotter
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.watch_guarantees import Watch
from sim import final_checks, history_proto_conversion
from sim.admin_clients import LeaderTransferClient, MembershipChangeClient
from sim.cluster import SimCluster
from sim.cluster_setup import set_up_cluster
from sim.cpu_time_limit import CpuLimitExceeded, limit_cpu_time
from sim.dial_faults import DialFault
from sim.disk import PowerLossInterrupt
from sim.disk_corruption import CorruptionInjector, get_learner_flags, is_majority_beyond_repair
from sim.fault_injector import FaultInjector
from sim.grpc_calls import CallResult
from sim.kv_clients import (
    REQUEST_TIMEOUT_SECONDS,
    RETRY_INTERVAL_SECONDS,
    CompactionClient,
    KVWorkloadClient,
    OperationHistory,
    RpcClient,
)
from sim.lease_clients import LeaderLeaseClient, LeaseClient, check_no_early_lease_expiry
from sim.lock_clients import LockClient, check_mutual_exclusion, derive_lock_writes
from sim.member import SimMember
from sim.patching import install_fakes
from sim.process import SimProcess
from sim.scenario import Scenario, generate_scenario
from sim.scheduler import EventScheduler, enter_process_context, exit_process_context
from sim.watch_clients import WatchClient

RECOVERY_TIMEOUT_SECONDS: Final = 30.0
"""After the faults stop, the members have this long to start serving again and converge."""
MAX_APPLY_LAG_SECONDS: Final = 10.0
"""Every member must catch up with the others within this time, even if its disk is slow."""
MAX_CPU_SECONDS: Final = 300.0
"""CPU time limit per run. A typical run takes one to three seconds."""
POLL_INTERVAL_SECONDS: Final = 0.005
SILENT_LOG_LEVEL: Final = 6


@dataclass(slots=True)
class RunReport:
    """The result of running one seed."""

    seed: int
    violations: list[str] = field(default_factory=list)
    trace_lines: list[str] = field(default_factory=list)
    events: int = 0
    operations: int = 0
    unknown: int = 0
    revision: int = 0
    seconds: float = 0.0
    fingerprint: int = 0
    needed_operator: bool = False
    """Whether a damaged member refused to start, and the operator followed its advice."""

    @property
    def ok(self) -> bool:
        return not self.violations


def run_seed(
    seed: int,
    *,
    scenario: Scenario | None = None,
    on_trace: Callable[[str], None] | None = None,
    prepare: Callable[[Simulation], None] | None = None,
) -> RunReport:
    """Run the simulation for a seed. ``on_trace`` receives each trace line. ``prepare`` receives
    the `Simulation` object before the run starts."""
    started_at = time.process_time()
    scheduler = EventScheduler(seed)
    scenario = scenario or generate_scenario(seed)
    with _silence_logs(), _disable_gc():
        with install_fakes(scheduler, checks_index=bool(scenario.corruption)) as system:
            cluster = SimCluster(scheduler, system, scenario)
            if on_trace is not None:
                cluster.on_trace = on_trace
            simulation = Simulation(cluster)
            if prepare is not None:
                prepare(simulation)
            report = simulation.run()
            injector = simulation.corruption_injector
            report.needed_operator = injector is not None and injector.replacements > 0
        # Freeing a member runs its cleanup code, which must not close real files.
        with install_fakes(EventScheduler(seed)), _suppress_unraisable_errors():
            del scheduler, system, cluster, simulation, injector
            gc.collect()
    report.seconds = time.process_time() - started_at
    return report


class WorkloadActor(Protocol):
    """A client that generates load until it is stopped."""

    stopped: bool

    def start(self) -> None: ...


class Simulation:
    """A cluster together with its clients and fault injectors."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.scheduler = cluster.scheduler
        self.scenario = cluster.scenario
        self.history = OperationHistory()
        self._invariant_violations = cluster.invariants.violations
        values = map(b"v%d".__mod__, itertools.count(1))
        scenario = self.scenario
        self.clients = [
            KVWorkloadClient(self._make_rpc_client(f"c{n}"), scenario, lambda: next(values))
            for n in range(scenario.clients)
        ]
        self.watchers = [self._make_watch_client(n) for n in range(scenario.watchers)]
        self.lease_clients = [
            LeaseClient(self._make_rpc_client(f"l{n}"), n) for n in range(scenario.lease_clients)
        ]
        if scenario.faults.rejecting_firewall:
            for n in range(scenario.lease_clients, scenario.lease_clients + 2):
                self.lease_clients.append(LeaderLeaseClient(self._make_rpc_client(f"l{n}"), n))
        self.lock_clients = [
            LockClient(self._make_rpc_client(f"lock{n}"), n) for n in range(scenario.lock_clients)
        ]
        self.compactor = CompactionClient(
            self._make_rpc_client("compactor"), scenario.compaction_interval
        )
        self.leader_mover = LeaderTransferClient(
            self._make_rpc_client("mover"), scenario.faults.leader_transfer
        )
        self.membership_client = MembershipChangeClient(
            self._make_rpc_client("operator"), scenario.faults.membership
        )
        self.fault_injector = FaultInjector(cluster, scenario)
        self.corruption_injector = (
            CorruptionInjector(cluster, scenario.corruption, scenario.faults.corruption)
            if scenario.corruption
            else None
        )

    def _make_rpc_client(self, name: str) -> RpcClient:
        return RpcClient(self.cluster, self.history, name, self.scheduler.derive_random(name))

    def _make_watch_client(self, number: int) -> WatchClient:
        rpc = self._make_rpc_client(f"w{number}")
        if number == 0:
            return WatchClient(rpc, b"\0", b"\0", prev=False)
        key, end = rpc.random.choice([(b"k00", b""), (b"k", b"l"), (b"lease", b"leasf")])
        return WatchClient(rpc, key, end, prev=rpc.random.random() < 0.5)

    @property
    def violations(self) -> list[str]:
        return self.cluster.invariants.violations + self.scheduler.failures

    def _has_violations(self) -> bool:
        """Return whether the run has failed. This must be fast, as it runs after every event."""
        return bool(self.scheduler.failures or self._invariant_violations)

    def run(self) -> RunReport:
        """Run all phases and return the report."""
        try:
            with limit_cpu_time(MAX_CPU_SECONDS):
                for step in (
                    self._run_workload_with_faults,
                    self._heal_and_await_recovery,
                    self._run_final_checks,
                ):
                    if not self.violations:
                        step()
        except (Exception, CpuLimitExceeded, PowerLossInterrupt):
            self._report_first_violation(f"the simulation itself failed:\n{traceback.format_exc()}")
        history = self.history
        return RunReport(
            self.scenario.seed,
            list(self.violations),
            self.cluster.trace_lines,
            self.scheduler.event_count,
            len(history.operations),
            history.unknown,
            history.revision,
            fingerprint=crc32(
                "\n".join(self.cluster.trace_lines).encode(), self.scheduler.event_count
            ),
        )

    def _run_workload_with_faults(self) -> None:
        """Start the cluster, then run the clients and inject faults."""
        scenario, scheduler = self.scenario, self.scheduler
        set_up_cluster(self.cluster)
        scheduler.run_until(
            15.0, lambda: bool(self.cluster.serving_members()) or self._has_violations()
        )
        actors: list[WorkloadActor] = [
            *self.clients,
            *self.watchers,
            *self.lease_clients,
            *self.lock_clients,
        ]
        for actor in actors:
            actor.start()
        if scenario.compaction_interval:
            self.compactor.start()
        if scenario.faults.leader_transfer:
            self.leader_mover.start()
        if scenario.faults.membership and scenario.members > 1:
            self.membership_client.start()
        self.fault_injector.start()
        if scenario.has_slow_leader:
            self.cluster.autopilot.slow_down_leader()
        if self.corruption_injector is not None and not self.violations:
            self.corruption_injector.start()
        if scenario.corruption is not None and scenario.corruption.origin == "purged":
            self._purge_logs()
        scheduler.run_until(scheduler.now + scenario.duration, self._has_violations)

    def _purge_logs(self) -> None:
        """Periodically purge all WAL segments except the newest. This happens far more often than
        it would in production."""
        for member in self.cluster.serving_members():
            assert member.server is not None
            self.scheduler.call_later(
                0.0,
                _purge_old_snapshots_and_wals,
                member.server.maintenance.snapshots,
                process=member.process,
            )
        # Stop purging when fault injection stops. Each purge syncs the disk, so a member with a
        # slow disk would otherwise never catch up.
        if not self.fault_injector.stopped:
            self.scheduler.call_later(0.5, self._purge_logs)

    # Recovery and final checks

    def _has_unrecoverable_data_loss(self) -> bool:
        """Return whether no member can supply data that was lost. In that case, the cluster must
        refuse to serve clients, so only the history up to this point can be checked."""
        members = self.cluster.members
        if len(members) > 1:
            return is_majority_beyond_repair(members)
        return bool(members[0].repair_error) or self._has_lost_records(members[0])

    def _has_lost_records(self, member: SimMember) -> bool:
        return (
            member.is_serving
            and member.server is not None
            and bool(member.server.state.record_repairer.corrupt_revisions)
        )

    def _heal_and_await_recovery(self) -> None:
        """Stop all faults, restart crashed members, and wait for the cluster to converge."""
        self.fault_injector.stopped = self.membership_client.stopped = self.leader_mover.stopped = (
            True
        )
        self.compactor.stopped = True
        if self.corruption_injector is not None:
            self.corruption_injector.stopped = True
        cluster = self.cluster
        cluster.trace("healing")
        cluster.autopilot.has_faults = False
        cluster.network.heal()
        cluster.network.conditions.loss_rate = cluster.network.conditions.duplicate_rate = 0.0
        cluster.client_network.unreachable.clear()
        for member in cluster.members:
            member.disk.slowness = 1.0
            member.disk.fail_after(None)
            if member.alive and member.process is not None:
                member.process.resume()
            cluster.restart(member)
        self._wait_until(
            lambda: (
                self._has_unrecoverable_data_loss() or (self._is_healed() and self._is_repaired())
            )
        )
        if self._has_unrecoverable_data_loss():
            self._finish_requests()
            return
        if not self._is_healed() or not self._is_repaired():
            self._report_first_violation(
                f"no recovery {RECOVERY_TIMEOUT_SECONDS} s after the faults stopped:"
                f" {self._describe_cluster_state()}"
            )
        self._check_apply_lag()
        # This comes first, because a member must be able to dial the leader before it defragments.
        self._check_autopilot_clears_alarms()
        self._block_follower_dialing()
        all_succeeded = self._start_write_probes()
        self._wait_until(all_succeeded)
        if not all_succeeded():
            self._report_first_violation(
                f"a member accepted no write within {RECOVERY_TIMEOUT_SECONDS} s:"
                f" {self._describe_cluster_state()}"
            )
        actors: list[WorkloadActor] = [*self.clients, *self.lease_clients, *self.lock_clients]
        for actor in actors:
            actor.stopped = True
        for watcher in self.watchers:
            watcher.start_progress_polling()
        self._wait_until(self._is_quiescent)
        if not self._is_quiescent():
            self._report_first_violation(
                f"not quiescent {RECOVERY_TIMEOUT_SECONDS} s after the last request:"
                f" {self._describe_cluster_state()}"
            )

    def _check_autopilot_clears_alarms(self) -> None:
        has_recovered = self.cluster.autopilot.has_recovered
        if not has_recovered():
            self._wait_until(has_recovered)
        if not has_recovered():
            self._report_first_violation(
                f"the NOSPACE alarm is still active after {RECOVERY_TIMEOUT_SECONDS} s:"
                f" {self._describe_cluster_state()}"
            )

    def _finish_requests(self) -> None:
        """Wait for in-flight requests to finish. They may already have taken effect, but they are
        not in the history yet."""
        actors: list[WorkloadActor] = [*self.clients, *self.lease_clients, *self.lock_clients]
        for actor in actors:
            actor.stopped = True
        self.scheduler.run_until(self.scheduler.now + 1.0)  # lease clients do not count theirs
        self._wait_until(lambda: not any(client.in_flight for client in self.clients))

    def _check_apply_lag(self) -> None:
        """Check that no member falls far behind while the clients are still running."""
        newest = max(self._get_applied_indexes())
        self._wait_until(lambda: min(self._get_applied_indexes()) >= newest, MAX_APPLY_LAG_SECONDS)
        if min(self._get_applied_indexes()) < newest:
            self._report_first_violation(
                f"a member is more than {MAX_APPLY_LAG_SECONDS} s behind:"
                f" {self._describe_cluster_state()}"
            )

    def _get_applied_indexes(self) -> list[int]:
        self._decommission_removed_members()
        servers = [member.server for member in self.cluster.members]
        return [0 if server is None else server.consensus.applier.index for server in servers]

    def _block_follower_dialing(self) -> None:
        """Permanently prevent one follower from opening connections to its peers. The follower must
        still be able to serve clients."""
        cluster, leader = self.cluster, self.cluster.find_leader()
        followers = [
            m.id for m in cluster.serving_members() if m is not leader and m.id is not None
        ]
        if not self.scenario.faults.dial_fault or not followers:
            return
        follower = followers[0]
        others = [m.id for m in cluster.members if m.id not in (follower, None)]
        cluster.trace(f"{cluster.find_member(follower)} can no longer dial its peers")
        cluster.network.firewall.set_fault(
            [(follower, other) for other in others if other], DialFault.REFUSED
        )

    def _start_write_probes(self) -> Callable[[], bool]:
        """Send a no-op write to each member, and retry it if it fails. Return a function that
        reports whether all the writes have succeeded."""
        clients, waiting = self.cluster.client_network, set(self.cluster.serving_members())
        message = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.NOSPACE)

        def send_probe(member: SimMember) -> None:
            if member not in self.cluster.members:
                waiting.discard(member)
            elif member.process is None or not member.is_serving:
                self.scheduler.call_later(RETRY_INTERVAL_SECONDS, send_probe, member)
            else:
                method, data = (
                    member.methods[history_proto_conversion.ALARM],
                    message.SerializeToString(),
                )
                clients.call_unary(
                    member.process,
                    method,
                    data,
                    partial(on_done, member),
                    timeout=REQUEST_TIMEOUT_SECONDS,
                )

        def on_done(member: SimMember, outcome: CallResult) -> None:
            if outcome.code:
                self.scheduler.call_later(RETRY_INTERVAL_SECONDS, send_probe, member)
            else:
                waiting.discard(member)

        for member in sorted(waiting, key=lambda member: member.number):
            send_probe(member)

        def all_succeeded() -> bool:
            # Do not wait for members that have been removed in the meantime.
            self._decommission_removed_members()
            return not waiting

        return all_succeeded

    def _wait_until(
        self, condition: Callable[[], bool], timeout: float = RECOVERY_TIMEOUT_SECONDS
    ) -> None:
        """Run the simulation until ``condition`` is true or the timeout expires. The condition has
        to inspect every member, so it is checked periodically rather than after every event."""
        scheduler, last_polled_at = self.scheduler, 0.0

        def should_stop() -> bool:
            nonlocal last_polled_at
            if scheduler.now < last_polled_at + POLL_INTERVAL_SECONDS:
                return self._has_violations()
            last_polled_at = scheduler.now
            return condition() or self._has_violations()

        scheduler.run_until(scheduler.now + timeout, should_stop)

    def _is_healed(self) -> bool:
        """Return whether the cluster has a leader and the set of serving members matches the member
        list."""
        cluster = self.cluster
        self._decommission_removed_members()
        self._start_unconfirmed_members()
        leader = cluster.find_leader()
        if leader is None or leader.server is None:
            return False
        members = leader.server.state.cluster.members
        return len(cluster.serving_members()) == len(members) == len(cluster.members)

    def _is_repaired(self) -> bool:
        """Return whether all corruption has been repaired, including any that only a scrub would
        detect."""
        for member in self.cluster.members:
            if member.may_be_corrupt:
                assert member.server is not None
                backend = member.server.state.backend
                if member.server.failure.done() or any(iter_corrupt_revisions(backend)):
                    return False
        return True

    def _decommission_removed_members(self) -> None:
        for member in list(self.cluster.members):
            if member.id is not None and self.cluster.invariants.is_removed(member):
                self.cluster.decommission(member)

    def _start_unconfirmed_members(self) -> None:
        """Start any member that was added to the cluster even though the MemberAdd call returned an
        error. The cluster may not be able to elect a leader without it."""
        urls = self.cluster.member_peer_urls()
        for member in [member for member in self.cluster.unconfirmed if member.url in urls]:
            self.cluster.unconfirmed.remove(member)
            self.cluster.members.append(member)
            member.joins_existing = True
            self.cluster.restart(member)

    def _is_quiescent(self) -> bool:
        """Return whether every member has applied and flushed all entries, and every watch has
        caught up."""
        self._decommission_removed_members()  # a removal may complete after the cluster has healed
        servers = [m.server for m in self.cluster.members if m.server is not None]
        # A recently added member may still be starting.
        is_starting = len(servers) < len(self.cluster.members)
        if is_starting or any(client.in_flight for client in self.clients):
            return False
        first = servers[0]
        for server in servers:
            if (
                server.consensus.applier.index != first.consensus.applier.index
                or server.state.lessor._leases
            ):
                return False
            if server.state.backend.pending_ops or server.maintenance.compactions.is_running:
                return False
        return all(
            self._has_watch_caught_up(watcher.current_watch, first.state.store.rev)
            for watcher in self.watchers
        )

    def _has_watch_caught_up(self, watch: Watch, revision: int) -> bool:
        return bool(watch.responses) and (
            watch.get_last_revision() >= revision or watch.start > revision
        )

    def _describe_cluster_state(self) -> str:
        parts = []
        for member in self.cluster.members:
            server = member.server
            if server is None:
                parts.append(f"{member} has not started")
                continue
            raft = server.consensus.raft._node.raft
            parts.append(
                f"{member} {raft.state.label} term {raft.term}"
                f" applied {server.consensus.applier.index}"
                f" commit {raft.log.committed} last {raft.log.last_index()}"
                f" serves {member.is_serving} leases {len(server.state.lessor._leases)}"
                f" pending {server.state.backend.pending_ops}"
                f" compacting {server.maintenance.compactions.is_running}"
            )
        parts += [
            f"watch {w.current_watch.name} of {w.current_watch.start} has"
            f" {w.current_watch.get_last_revision()}"
            for w in self.watchers
        ]
        busy = sum(client.in_flight > 0 for client in self.clients)
        return "; ".join(parts) + f"; {busy} clients waiting"

    def _report_first_violation(self, text: str) -> None:
        if not self.violations:
            self.cluster.invariants.report_violation(text)

    def _check_store_integrity(self, member: SimMember) -> None:
        """Check that a member's key index matches the records in its database."""
        assert member.process is not None
        assert member.server is not None
        enter_process_context(member.process, self.scheduler)
        try:
            for _ in check_store_integrity(member.server.state.store):
                pass
        finally:
            exit_process_context(self.scheduler)

    def _run_final_checks(self) -> None:
        """Run the checks that need the history of the entire run."""
        cluster, history = self.cluster, self.cluster.invariants.history
        members = cluster.members
        watches = [watch for watcher in self.watchers for watch in watcher.watches]
        leases = [lease for client in self.lease_clients for lease in client.leases]
        events = final_checks.reconstruct_events(history.records)
        self.history.operations += derive_lock_writes(events, history.applied_at)
        holds = [hold for client in self.lock_clients for hold in client.holds]
        for violation in check_mutual_exclusion(holds, history.revoked):
            cluster.invariants.report_violation(violation)
        if self._has_unrecoverable_data_loss():
            for violation in final_checks.check_linearizability(
                self.history.operations, watches, events
            ):
                cluster.invariants.report_violation(violation)
            return
        for member in members:
            self._check_store_integrity(member)
        if (
            self.corruption_injector is not None
            and (roles := get_learner_flags(members[0])) != self.corruption_injector.roles
        ):
            cluster.invariants.report_violation(
                f"the roles were {self.corruption_injector.roles}, and are now {roles}"
            )
        violations = [
            *final_checks.check_acked_writes_survive(members, self.history.acked_revision),
            *final_checks.check_member_states_equal(members),
            *check_no_early_lease_expiry(leases, history.revoked, self.scenario.clock_drift),
            *final_checks.check_watch_guarantees(watches, events, members),
            *final_checks.check_linearizability(self.history.operations, watches, events),
        ]
        for violation in violations:
            cluster.invariants.report_violation(violation)


@contextmanager
def _disable_gc() -> Iterator[None]:
    """Disable the cyclic garbage collector. It would account for a sixth of the running time while
    freeing only a few megabytes."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def _silence_logs() -> Iterator[None]:
    """Discard the members' log output."""
    log = get_log_core()
    level, log.level = log.level, SILENT_LOG_LEVEL
    try:
        yield
    finally:
        log.level = level


@contextmanager
def _suppress_unraisable_errors() -> Iterator[None]:
    """Suppress the errors and warnings caused by garbage-collecting unfinished coroutines."""
    hook: Any = sys.unraisablehook
    sys.unraisablehook = lambda _: None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)
            yield
    finally:
        sys.unraisablehook = hook


__all__ = ["RunReport", "SimProcess", "Simulation", "run_seed"]


def _purge_old_snapshots_and_wals(snapshots: Snapshotter) -> None:
    snapshots.purge_old_files(1, 1, on_more=lambda: _purge_old_snapshots_and_wals(snapshots))
