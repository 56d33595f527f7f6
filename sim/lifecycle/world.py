"""The machines, their volumes and processes, and the network between them."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, NoReturn

from greenlet import GreenletExit

from kvorum._hosting.attachment.ipc import JoinOptions
from kvorum._hosting.autocluster.bootstrap_protocol import PersistentNodeState
from kvorum._hosting.autocluster.identity import KnownCluster
from kvorum._member.membership import ClusterMember
from sim.lifecycle.scheduler import Scheduler

if TYPE_CHECKING:
    from kvorum._hosting.autocluster.local_node import LocalNode

SERVICE_NAME: Final = "app"
DEBIAN_LOOPBACK: Final = "127.0.1.1"
IPS: Final = tuple(f"10.0.0.{number}" for number in range(1, 9))
"""There are few, so that they often pass from one machine to another."""


class Scenario(NamedTuple):
    listing: Literal["names", "ips", "one name"]
    members: int
    standbys: int
    replace_after: float
    has_backups: bool
    has_debian_hosts: bool
    has_listed_hostnames: bool
    dns_lag: float
    crash_rate: float
    """The probability that a process is killed at each change of lasting state."""


class Log(NamedTuple):
    """What a member has replicated. ``writes`` has one bit for each write."""

    last_index: int = 0
    revision: int = 1
    writes: int = 0
    members: tuple[ClusterMember, ...] = ()
    removed: frozenset[int] = frozenset()

    @property
    def voters(self) -> set[int]:
        return {member.id for member in self.members if not member.is_learner}


@dataclass(eq=False)
class MemberData:
    cluster: int
    member: int
    log: Log
    has_served: bool = True
    has_wal: bool = True
    recovered_as: str = ""
    copied_seconds: int = 0
    """For how long a learner has been receiving its first snapshot."""


@dataclass(eq=False)
class Volume:
    state: PersistentNodeState | None = None
    known: KnownCluster = field(default_factory=KnownCluster)
    data: MemberData | None = None
    discarded: MemberData | None = None
    is_copy: bool = False
    is_rolled_back: bool = False


@dataclass(eq=False)
class Machine:
    name: str
    ip: str
    volume: Volume = field(default_factory=Volume)
    unmounted: Volume | None = None
    """The machine's own volume, while it runs with an empty directory instead."""
    side: int = 0
    """Machines on different sides of a partition cannot reach each other."""
    firewall: Literal["", "outgoing", "incoming"] = ""
    """Which connections between its member and the others fail."""
    options: JoinOptions | None = None
    """None while the application is not running."""
    process: Process | None = None
    reason: str = "stopped"
    """The application's ``db.reason``."""
    warning: str = ""


@dataclass(eq=False)
class Process:
    machine: Machine
    options: JoinOptions
    is_alive: bool = True
    node: LocalNode | None = None
    """Set once it listens, on ``listen_host``."""
    listen_host: str = ""
    config: dict[str, Any] = field(default_factory=dict)
    seen: dict[Process, int] = field(default_factory=dict)
    """The processes that have responded in its last exchange, and which cluster each served."""

    def trusts(self, other: Process) -> bool:
        own, theirs = self.options, other.options
        return (own.secret == theirs.secret) or (
            own.secret in theirs.secrets and theirs.secret in own.secrets
        )


class World:
    def __init__(self, seed: int, on_trace: Callable[[str], object] | None) -> None:
        self.rng = rng = random.Random(seed)
        self.scenario = Scenario(
            listing=rng.choice(["names", "names", "ips", "one name"]),
            members=rng.choice([1, 3, 3, 3]),
            standbys=rng.choice([0, 0, 0, 1, 2]),
            replace_after=rng.choice([10, 10, 30]),
            has_backups=rng.random() < 0.7,
            has_debian_hosts=rng.random() < 0.3,
            has_listed_hostnames=rng.random() < 0.6,
            dns_lag=rng.choice([0, 5, 20]),
            crash_rate=rng.choice([0, 0, 0.05, 0.2]),
        )
        self.scheduler = Scheduler[Process]()
        self.sleep = self.scheduler.sleep
        self.machines = [Machine(f"web{number}", IPS[number]) for number in range(5)]
        self.listed: list[Machine] = []
        """The machines that are meant to run."""
        self.records: dict[str, list[str]] = {}
        self.lookup_seconds = 0.0
        self.copy_seconds = 0
        """How long a new learner needs for its snapshot."""
        self.has_faults = True
        self._on_trace = on_trace

    @property
    def now(self) -> float:
        return self.scheduler.now

    @property
    def process(self) -> Process:
        """The process of the current thread."""
        assert self.scheduler.owner is not None
        return self.scheduler.owner

    def trace(self, text: str) -> None:
        if self._on_trace:
            owner = self.scheduler.owner
            self._on_trace(f"{self.now:7.2f} {owner.machine.name if owner else '----'} {text}")

    def exit(self, code: int = 1) -> NoReturn:
        self.trace(f"exits with code {code}")
        self.process.is_alive = False
        raise GreenletExit

    def maybe_crash(self) -> None:
        if self.has_faults and self.rng.random() < self.scenario.crash_rate:
            self.exit(-9)

    def get_true_records(self) -> dict[str, list[str]]:
        records = {machine.name: [machine.ip] for machine in self.machines}
        return records | {SERVICE_NAME: sorted(machine.ip for machine in self.listed)}

    def update_dns(self) -> None:
        """Let the name server catch up, with a different delay for each name."""

        def update(name: str) -> None:
            self.sleep(self.rng.uniform(0, self.scenario.dns_lag))
            self.records[name] = self.get_true_records()[name]

        for name in self.records:
            self.scheduler.spawn(None, update, name)

    def resolve(self, machine: Machine, host: str) -> list[str]:
        if host == machine.name and self.scenario.has_debian_hosts:
            return [DEBIAN_LOOPBACK]
        return [host] if host in IPS else self.records.get(host, [])

    def connect(self, source: Process, address: str) -> Process | None:
        """Return the process that accepts a connection to this address or URL."""
        origin, host = source.machine, address.removeprefix("https://").partition(":")[0]
        for ip in self.resolve(origin, host):
            for machine in self.machines:
                if machine.ip == ip or (ip == DEBIAN_LOOPBACK and machine is origin):
                    target = machine.process
                    is_open = target and target.is_alive and target.listen_host in (ip, "0.0.0.0")
                    return target if is_open and machine.side == origin.side else None
        return None

    def connect_verified(self, source: Process, address: str) -> Process | None:
        """Like `connect`, but the target's certificate must be for this host."""
        target = self.connect(source, address)
        if target is None or target.node is None or not source.trusts(target):
            return None
        host = address.removeprefix("https://").partition(":")[0]
        hosts = target.node.address.partition(":")[0], target.listen_host
        return target if host in hosts else None
