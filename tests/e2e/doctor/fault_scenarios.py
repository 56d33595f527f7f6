"""Thirty fault scenarios. Each function injects one fault, and its docstring appears in the
report."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple
from unittest.mock import patch
from urllib.request import ProxyHandler, Request, build_opener

from harness.polling import wait_for
from harness.random_seeds import make_rng
from harness.wal_corruption import WalSegmentEditor
from kvorum._common.private_files import write_private_file
from kvorum._hosting.provisioning import ca
from kvorum._hosting.provisioning.member_certificate import load_ca
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import rpc_methods
from kvorum.client.errors import Error
from tests.e2e.doctor.availability_oracle import PeriodicClientThread
from tests.e2e.doctor.clusters import (
    MEMBER_DIR,
    EmulatedMachineCluster,
    EtcdFlagsCluster,
    KvorumUpCluster,
)
from tests.e2e.doctor.emulated_machines import FAILPOINT_PORT, EmulatedMachine

DOWN_PATTERN: Final = "not respond|not running|is down|stopped|majority"
PARTITION_PATTERN: Final = "reach|cut off|connect|not respond"


class ManualFix(NamedTuple):
    """A fix that ``doctor`` cannot print a command for, because it requires human judgment. An
    example is deciding which file to delete."""

    description: str
    apply: Callable[[], object]


class ExpectedFaultDiagnosis(NamedTuple):
    """Describes an injected fault, for comparison with the diagnosis from ``doctor``."""

    culprits: Sequence[EmulatedMachine]
    """The machines that a finding must name. No finding may blame any other machine."""
    finding_pattern: str
    """A regular expression that the expected finding must match."""
    writes_work: bool = True
    """Whether the cluster still accepts writes."""
    manual_fix: ManualFix | None = None
    isolated: EmulatedMachine | None = None
    """A machine that cannot reach the others, and so only knows about its own member."""
    lost: EmulatedMachine | None = None
    """A machine that will never run again."""
    condition: str = ""
    """A fact that the operator knows about the fault. Advice of the form "If ..., run ..." is
    followed only when its condition matches this fact."""


class ScenarioContext:
    """A healthy cluster, and the cleanup callbacks to run after the scenario."""

    def __init__(self, cluster: EmulatedMachineCluster, cleanup: ExitStack) -> None:
        self.cluster = cluster
        self.cleanup = cleanup
        self._wait_until_healthy()

    def _wait_until_healthy(self) -> None:
        """Wait until ``doctor`` reports a healthy cluster on every machine."""

        def is_healthy() -> bool:
            commands = [machine.start("kvorumctl doctor") for machine in self.cluster.machines]
            return all("Survives one failure" in command.wait().output for command in commands)

        wait_for(is_healthy, "clean bill of health", timeout=30)
        self.leader, self.follower, self.other = self.cluster.get_leader_and_followers()

    def override_settings(self, settings: dict[str, object], defaults: dict[str, object]) -> None:
        """Apply ``settings``, and restore ``defaults`` after the scenario."""
        self.cluster.restart_with_settings(settings)
        self.cleanup.callback(self.cluster.restart_with_settings, defaults)
        self._wait_until_healthy()


class FaultScenario(NamedTuple):
    inject: Callable[[ScenarioContext], ExpectedFaultDiagnosis]
    cluster_type: type[EmulatedMachineCluster]
    under_load: bool

    @property
    def name(self) -> str:
        return self.inject.__name__


SCENARIOS: Final[list[FaultScenario]] = []


def register_scenario(
    cluster_type: type[EmulatedMachineCluster], *, under_load: bool = False
) -> Callable[[Callable[[ScenarioContext], ExpectedFaultDiagnosis]], None]:
    return lambda inject: SCENARIOS.append(FaultScenario(inject, cluster_type, under_load))


# Members that are down


@register_scenario(KvorumUpCluster)
def kill_follower(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Kill a follower."""
    context.cluster.kill(context.follower)
    return ExpectedFaultDiagnosis([context.follower], DOWN_PATTERN)


@register_scenario(EtcdFlagsCluster, under_load=True)
def kill_leader(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Kill the leader."""
    context.cluster.kill(context.leader)
    return ExpectedFaultDiagnosis([context.leader], DOWN_PATTERN)


@register_scenario(EtcdFlagsCluster)
def freeze_follower(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Freeze a follower."""
    context.follower.signal_member(signal.SIGSTOP)
    return ExpectedFaultDiagnosis([context.follower], DOWN_PATTERN)


@register_scenario(KvorumUpCluster)
def freeze_leader(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Freeze the leader."""
    context.leader.signal_member(signal.SIGSTOP)
    return ExpectedFaultDiagnosis([context.leader], DOWN_PATTERN)


@register_scenario(KvorumUpCluster)
def kill_majority(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Kill the leader and a follower."""
    context.cluster.kill(context.leader, context.follower)
    return ExpectedFaultDiagnosis(
        [context.leader, context.follower], DOWN_PATTERN, writes_work=False
    )


@register_scenario(EtcdFlagsCluster)
def kill_all_members(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Kill all members."""
    context.cluster.kill(*context.cluster.machines)
    return ExpectedFaultDiagnosis(list(context.cluster.machines), DOWN_PATTERN, writes_work=False)


@register_scenario(EtcdFlagsCluster)
def overload_followers(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Throttle both followers so that they run only 10% of the time."""
    context.override_settings({"election-timeout": 5000}, {"election-timeout": 1000})
    followers, stopped = [context.follower, context.other], threading.Event()

    def throttle_followers() -> None:
        while not stopped.is_set():
            for signum, seconds in (signal.SIGSTOP, 1.8), (signal.SIGCONT, 0.2):
                for machine in followers:
                    machine.signal_member(signum)
                stopped.wait(seconds)

    def stop_throttling() -> None:
        stopped.set()
        thread.join()

    thread = threading.Thread(target=throttle_followers, daemon=True)
    thread.start()
    context.cleanup.callback(stop_throttling)
    return ExpectedFaultDiagnosis(
        followers,
        f"slow|overload|{DOWN_PATTERN}",
        manual_fix=ManualFix("stop the competing load", stop_throttling),
    )


@register_scenario(KvorumUpCluster)
def occupy_peer_port(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Make another process take a member's peer port while the member restarts."""
    machine = context.follower
    context.cluster.kill(machine, signum=signal.SIGTERM)
    other_server = machine.start("echo $$; exec python -um http.server --directory /run/empty 2380")
    wait_for(lambda: "Serving" in other_server.output, "process on the peer port")
    machine.start("kvorum up").wait()
    pid = other_server.output.split()[0]
    stop = ManualFix("stop the other process", lambda: machine.start(f"kill {pid}").wait())
    return ExpectedFaultDiagnosis([machine], "2380.* in use", manual_fix=stop)


# Network faults


def _make_firewall_fix(*machines: EmulatedMachine) -> ManualFix:
    return ManualFix(
        "open the firewall", lambda: [machine.clear_firewall() for machine in machines]
    )


@register_scenario(KvorumUpCluster, under_load=True)
def isolate_follower(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Cut off a follower's machine from the other machines."""
    machine, others = context.follower, (context.leader, context.other)
    machine.block_traffic(*(f"ip saddr {other.address}" for other in others))
    return ExpectedFaultDiagnosis(
        [machine], PARTITION_PATTERN, manual_fix=_make_firewall_fix(machine), isolated=machine
    )


@register_scenario(EtcdFlagsCluster)
def isolate_leader(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Block the leader's peer traffic, but not its client traffic."""
    context.leader.block_traffic("tcp dport 2380", "tcp sport 2380")
    return ExpectedFaultDiagnosis(
        [context.leader], PARTITION_PATTERN, manual_fix=_make_firewall_fix(context.leader)
    )


@register_scenario(EtcdFlagsCluster)
def block_peer_ports(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Block the peer port on all machines."""
    machines = list(context.cluster.machines)
    for machine in machines:
        machine.block_traffic("tcp dport 2380")
    return ExpectedFaultDiagnosis(
        machines, PARTITION_PATTERN, writes_work=False, manual_fix=_make_firewall_fix(*machines)
    )


@register_scenario(KvorumUpCluster)
def block_link_one_way(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Block connections between the followers in one direction only."""
    context.other.block_traffic(f"ip saddr {context.follower.address} tcp dport {{ 2379, 2380 }}")
    link = f"{context.follower.name} cannot (reach|connect to) {context.other.name}"
    return ExpectedFaultDiagnosis(
        [context.follower, context.other], link, manual_fix=_make_firewall_fix(context.other)
    )


@register_scenario(EtcdFlagsCluster, under_load=True)
def cut_leader_follower_link(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Block all traffic between the leader and one follower."""
    context.follower.block_traffic(f"ip saddr {context.leader.address}")
    return ExpectedFaultDiagnosis(
        [context.leader, context.follower],
        PARTITION_PATTERN,
        manual_fix=_make_firewall_fix(context.follower),
    )


@register_scenario(KvorumUpCluster)
def change_follower_address(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Reboot a follower's machine with a different address."""
    machine = context.follower
    context.cluster.kill(machine)
    net, _, host = machine.address.rpartition(".")
    machine.set_address(f"{net}.{int(host) + 100}")
    return ExpectedFaultDiagnosis([machine], f"address|{DOWN_PATTERN}|{PARTITION_PATTERN}")


@register_scenario(EtcdFlagsCluster)
def flood_with_reads(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Read a 1 MB value repeatedly, as fast as possible."""
    # Floods are detected by comparison with earlier traffic, so this scenario must not run right
    # after a restart.
    db = context.cluster.client(context.follower)
    db.put("/app/config", "x" * 1_000_000)
    worker = context.cleanup.enter_context(
        closing(PeriodicClientThread(db, lambda db: db.get("/app/config")))
    )
    client = f"{context.cluster.network.subnet}.254"
    return ExpectedFaultDiagnosis(
        [], f"{client} is flooding", manual_fix=ManualFix("stop the client", worker.close)
    )


# Clocks and certificates


@register_scenario(EtcdFlagsCluster)
def set_clock_ahead(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Set a follower's clock 40 s ahead."""
    context.follower.set_clock_offset(40)
    return ExpectedFaultDiagnosis([context.follower], "clock is wrong")


@register_scenario(KvorumUpCluster)
def set_clock_hours_behind(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Restart a follower with its clock 5 h behind, so that no certificate is valid yet."""
    context.cluster.kill(context.follower)
    context.follower.set_clock_offset(-5 * 3600)
    context.cluster.start(context.follower)
    return ExpectedFaultDiagnosis([context.follower], "clock is.* wrong", isolated=context.follower)


@register_scenario(KvorumUpCluster)
def expire_certificate(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Give a follower a certificate that expired yesterday."""
    machine = context.follower
    member_dir = MemberDir(str(machine.get_host_path(MEMBER_DIR)))
    expires_at = datetime.now(UTC) - timedelta(days=1)
    with patch.object(
        ca, "_compute_validity_period", lambda validity: (expires_at - validity, expires_at)
    ):
        hosts = [machine.address, "127.0.0.1", "localhost"]
        write_private_file(
            member_dir.cert_file,
            ca.issue_member_certificate(load_ca(member_dir), machine.name, hosts),
        )
    return ExpectedFaultDiagnosis([machine], "certificate.* expired")


# Quota and disk space

_SMALL_QUOTA: Final = {"quota-backend-bytes": 24 << 20}
_DEFAULT_QUOTA: Final = {"quota-backend-bytes": 256 << 20}


@register_scenario(KvorumUpCluster)
def fill_database(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Overwrite a few keys until their history uses up the quota."""
    context.override_settings(_SMALL_QUOTA, _DEFAULT_QUOTA)
    with context.cluster.client() as db, suppress(Error):
        for number in range(1000):
            db.put(f"/app/carts/{number % 4}", "x" * 250_000)
    return ExpectedFaultDiagnosis([], "database is full", writes_work=False)


@register_scenario(EtcdFlagsCluster)
def nearly_fill_database(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Overwrite a few keys until their history uses 85% of the quota."""
    context.override_settings(_SMALL_QUOTA, _DEFAULT_QUOTA)
    with context.cluster.client() as db:
        while max(status.size for status in db.cluster.status()) < 0.85 * (24 << 20):
            db.put("/app/cart", "x" * 250_000)
    return ExpectedFaultDiagnosis([], "nearly full|will be full")


def _fill_disk(context: ScenarioContext, machine: EmulatedMachine) -> ExpectedFaultDiagnosis:
    """Fill a machine's disk with an unrelated file, then write keys until the member on that
    machine stops."""
    disk = os.statvfs(machine.get_host_path("/var/lib"))
    # The disk is a tmpfs, so shrink it first to save memory.
    size = (disk.f_blocks - disk.f_bfree) * disk.f_frsize + (300 << 20)
    machine.run(f"mount -o remount,size={size} /var/lib && mkdir -p /var/lib/dumps")
    machine.run("fallocate -l 290M /var/lib/dumps/core.1234")
    machine.start("cat /dev/zero >>/var/lib/dumps/core.1234").wait()
    with context.cluster.client(context.other, timeout=2) as db:

        def write_and_check_exit() -> bool:
            with suppress(Error):
                db.put("/app/upload", "x" * 100_000)
            return not machine.list_member_pids()

        wait_for(write_and_check_exit, "member exit")
    free_command = "rm /var/lib/dumps/core.1234 && mount -o remount,size=1g /var/lib"
    return ExpectedFaultDiagnosis(
        [machine],
        "disk.* full|space",
        manual_fix=ManualFix("free space", lambda: machine.run(free_command)),
    )


@register_scenario(KvorumUpCluster)
def fill_follower_disk(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Fill a follower's disk."""
    return _fill_disk(context, context.follower)


@register_scenario(EtcdFlagsCluster, under_load=True)
def fill_leader_disk(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Fill the leader's disk."""
    return _fill_disk(context, context.leader)


# Disks and data


def _send_http_request(
    machine: EmulatedMachine, port: int, path: str, body: bytes, *, method: str = "POST"
) -> bytes:
    request = Request(f"http://{machine.address}:{port}/{path}", body, method=method)
    with build_opener(ProxyHandler({})).open(request, timeout=30) as response:
        return response.read()


@register_scenario(KvorumUpCluster, under_load=True)
def slow_down_disk(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Delay each WAL sync on a follower by 300 ms."""
    _send_http_request(
        context.follower, FAILPOINT_PORT, "walBeforeSync", b"sleep(300)", method="PUT"
    )
    return ExpectedFaultDiagnosis([context.follower], "disk is slow")


@register_scenario(KvorumUpCluster)
def raise_corrupt_alarm(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Raise the CORRUPT alarm for a follower."""
    cluster = context.cluster
    (member,) = (
        member
        for member in cluster.list_members()
        if cluster.find_machine_of_member(member) is context.follower
    )
    with cluster.client() as db:
        request = pb.AlarmRequest(action="ACTIVATE", memberID=member.id, alarm="CORRUPT")
        db.cluster._call(rpc_methods.ALARM, request)
    return ExpectedFaultDiagnosis([context.follower], "differs|CORRUPT", writes_work=False)


@register_scenario(KvorumUpCluster)
def delete_data_dir(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Delete a follower's data directory."""
    context.cluster.kill(context.follower)
    context.follower.run(f"rm -r {context.cluster.data_dir}")
    # The data loss can only be detected on the follower's own machine, so the advice comes from
    # `kvorum up` instead of `doctor`.
    advice = context.follower.start("kvorum up").wait().output
    assert "`kvorumctl member token`" in advice, advice

    def rejoin_cluster() -> None:
        token = context.leader.run("kvorumctl member token").split()[-1]
        joined = context.follower.start(f"kvorum up --join {token}")
        wait_for(lambda: joined.exit_code is not None or "is ready" in joined.output, "new member")

    return ExpectedFaultDiagnosis(
        [context.follower],
        DOWN_PATTERN,
        manual_fix=ManualFix("join again, as `kvorum up` says", rejoin_cluster),
    )


@register_scenario(KvorumUpCluster)
def destroy_leader_machine(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Destroy the leader's machine."""
    context.cluster.destroy_machine(context.leader)
    return ExpectedFaultDiagnosis(
        [context.leader],
        f"{DOWN_PATTERN}|{PARTITION_PATTERN}",
        lost=context.leader,
        condition="permanently lost",
    )


@register_scenario(EtcdFlagsCluster)
def corrupt_wal(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Flip a bit in a follower's WAL, and restart the follower while another member is down."""
    machine = context.follower
    with context.cluster.client(machine) as db:
        for number in range(20):
            db.put(f"/app/orders/{number}", "x" * 100)
    context.cluster.kill(machine, context.other)
    log = WalSegmentEditor(
        max(machine.get_host_path(context.cluster.data_dir).rglob("*.wal")), make_rng()
    )
    log.flip_bit(log.get_entry_frames()[-10].end - 16)
    context.cluster.start(machine)
    wait_for(
        lambda: machine.start("systemctl is-active kvorum").wait().exit_code != 0, "member's exit"
    )
    return ExpectedFaultDiagnosis(
        [machine, context.other], f"damaged|{DOWN_PATTERN}", writes_work=False
    )


@register_scenario(EtcdFlagsCluster)
def corrupt_backups(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Corrupt the archived backups, and run a backup test."""
    cluster = context.cluster
    assert isinstance(cluster, EtcdFlagsCluster)
    context.leader.run("kvorumctl backup now")
    for path in cluster.archive.glob("*/*/full/*"):
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
    context.leader.start("kvorumctl backup test").wait()
    return ExpectedFaultDiagnosis([], "backup cannot be restored")


@register_scenario(EtcdFlagsCluster)
def corrupt_stored_values(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Corrupt values in a follower's database file."""
    machine, value = context.follower, b"precious" * 20
    with context.cluster.client(machine) as db:
        db.put("/app/precious", value)
        db.get("/app/precious")
        db.cluster.compact(db.put("/app/later", ""))
    context.cluster.kill(machine, signum=signal.SIGTERM)
    (path,) = machine.get_host_path(context.cluster.data_dir).rglob("kvorum.mdb")
    path.write_bytes(path.read_bytes().replace(value, b"!" + value[1:]))
    context.cluster.start(machine)
    with context.cluster.client(machine) as db:
        assert db.get("/app/precious", default="").raw == value
    return ExpectedFaultDiagnosis([machine], "damage")


# Operator mistakes


@register_scenario(EtcdFlagsCluster)
def add_unstarted_learner(context: ScenarioContext) -> ExpectedFaultDiagnosis:
    """Add a learner, but never start it."""
    url = f"http://{context.cluster.network.subnet}.99:2380"
    with context.cluster.client() as db:

        def try_add_learner() -> bool:
            # The call fails with "unhealthy cluster" for the first 5 s after any member starts.
            with suppress(Error):
                return bool(db.cluster.add_member(url, learner=True))
            return False

        wait_for(try_add_learner, "new learner", interval=0.25)
    return ExpectedFaultDiagnosis([], "never (been )?started|learner", condition="by mistake")
