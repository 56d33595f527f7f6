"""Thirty kinds of trouble. Each function causes one, and its docstring appears in the table."""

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

from kvorum.client import methods
from kvorum.client.errors import Error
from kvorum.commands.up import authority
from kvorum.commands.up.certificates import authority_of
from kvorum.commands.up.home import Home, write
from kvorum.common.pb import etcdserverpb as pb
from tests.e2e.doctor.clusters import HOME, Cluster, FlagsCluster, UpCluster
from tests.e2e.doctor.machines import FAILPOINTS, Machine
from tests.e2e.doctor.witness import Work
from tests.harness.seeds import new_random
from tests.harness.wait import wait_for
from tests.harness.wal_damage import LogFile

DOWN: Final = "not respond|not running|is down|stopped|majority"
CUT: Final = "reach|cut off|connect|not respond"


class Hand(NamedTuple):
    """Something that only a person can do, because no command could know how: for example, decide
    which file to delete."""

    what: str
    do: Callable[[], object]


class Harm(NamedTuple):
    """What has happened, for comparison with what ``doctor`` says."""

    culprits: Sequence[Machine]
    """The machines that a finding must name. No finding may blame another one."""
    says: str
    """A regular expression for the words of that finding."""
    writes: bool = True
    """Whether the cluster still takes writes."""
    hand: Hand | None = None
    isolated: Machine | None = None
    """A machine that can reach no other one, so that it knows only about its own member."""
    lost: Machine | None = None
    """A machine that will never run again."""
    condition: str = ""
    """What the operator knows to be true, in the words of advice that begins with "If"."""


class Stage:
    """A healthy cluster, and what to undo after the trouble."""

    def __init__(self, cluster: Cluster, after: ExitStack) -> None:
        self.cluster = cluster
        self.after = after
        self._settle()

    def _settle(self) -> None:
        """Wait until ``doctor`` agrees on all machines that the cluster is healthy."""

        def agrees() -> bool:
            asked = [one.start("kvorumctl doctor") for one in self.cluster.machines]
            return all("Survives one failure" in one.wait().output for one in asked)

        wait_for(agrees, "clean bill of health", timeout=30)
        self.leader, self.follower, self.other = self.cluster.roles()

    def configure(self, settings: dict[str, object], usual: dict[str, object]) -> None:
        """Use other settings until the trouble is over."""
        self.cluster.configure(settings)
        self.after.callback(self.cluster.configure, usual)
        self._settle()


class Trouble(NamedTuple):
    cause: Callable[[Stage], Harm]
    cluster: type[Cluster]
    under_load: bool

    @property
    def name(self) -> str:
        return self.cause.__name__


TROUBLES: Final[list[Trouble]] = []


def trouble(
    cluster: type[Cluster], *, under_load: bool = False
) -> Callable[[Callable[[Stage], Harm]], None]:
    return lambda cause: TROUBLES.append(Trouble(cause, cluster, under_load))


# Members that are down


@trouble(UpCluster)
def dead_follower(stage: Stage) -> Harm:
    """a follower is killed"""
    stage.cluster.kill(stage.follower)
    return Harm([stage.follower], DOWN)


@trouble(FlagsCluster, under_load=True)
def dead_leader(stage: Stage) -> Harm:
    """the leader is killed"""
    stage.cluster.kill(stage.leader)
    return Harm([stage.leader], DOWN)


@trouble(FlagsCluster)
def frozen_follower(stage: Stage) -> Harm:
    """a follower hangs"""
    stage.follower.signal(signal.SIGSTOP)
    return Harm([stage.follower], DOWN)


@trouble(UpCluster)
def frozen_leader(stage: Stage) -> Harm:
    """the leader hangs"""
    stage.leader.signal(signal.SIGSTOP)
    return Harm([stage.leader], DOWN)


@trouble(UpCluster)
def lost_majority(stage: Stage) -> Harm:
    """the leader and a follower are killed"""
    stage.cluster.kill(stage.leader, stage.follower)
    return Harm([stage.leader, stage.follower], DOWN, writes=False)


@trouble(FlagsCluster)
def power_failure(stage: Stage) -> Harm:
    """all members are killed"""
    stage.cluster.kill(*stage.cluster.machines)
    return Harm(list(stage.cluster.machines), DOWN, writes=False)


@trouble(FlagsCluster)
def overloaded_followers(stage: Stage) -> Harm:
    """both followers run only a tenth of the time"""
    stage.configure({"election-timeout": 5000}, {"election-timeout": 1000})
    followers, over = [stage.follower, stage.other], threading.Event()

    def starve() -> None:
        while not over.is_set():
            for number, seconds in (signal.SIGSTOP, 1.8), (signal.SIGCONT, 0.2):
                for one in followers:
                    one.signal(number)
                over.wait(seconds)

    def relieve() -> None:
        over.set()
        thread.join()

    thread = threading.Thread(target=starve, daemon=True)
    thread.start()
    stage.after.callback(relieve)
    return Harm(followers, f"slow|overload|{DOWN}", hand=Hand("end the other load", relieve))


@trouble(UpCluster)
def lost_port(stage: Stage) -> Harm:
    """another program takes a member's port during a restart"""
    machine = stage.follower
    stage.cluster.kill(machine, how=signal.SIGTERM)
    squatter = machine.start("echo $$; exec python -um http.server --directory /run/empty 2380")
    wait_for(lambda: "Serving" in squatter.output, "other program")
    machine.start("kvorum up").wait()
    pid = squatter.output.split()[0]
    stop = Hand("stop the other program", lambda: machine.start(f"kill {pid}").wait())
    return Harm([machine], "2380.* in use", hand=stop)


# The network


def _firewall(*machines: Machine) -> Hand:
    return Hand("open the firewall", lambda: [one.unblock() for one in machines])


@trouble(UpCluster, under_load=True)
def cut_off_follower(stage: Stage) -> Harm:
    """a follower's machine can reach no other one"""
    machine, others = stage.follower, (stage.leader, stage.other)
    machine.block(*(f"ip saddr {one.address}" for one in others))
    return Harm([machine], CUT, hand=_firewall(machine), isolated=machine)


@trouble(FlagsCluster)
def cut_off_leader(stage: Stage) -> Harm:
    """a firewall blocks the leader's traffic with its peers, but not with clients"""
    stage.leader.block("tcp dport 2380", "tcp sport 2380")
    return Harm([stage.leader], CUT, hand=_firewall(stage.leader))


@trouble(FlagsCluster)
def closed_peer_ports(stage: Stage) -> Harm:
    """a firewall blocks the peer port on all machines"""
    machines = list(stage.cluster.machines)
    for one in machines:
        one.block("tcp dport 2380")
    return Harm(machines, CUT, writes=False, hand=_firewall(*machines))


@trouble(UpCluster)
def one_way_firewall(stage: Stage) -> Harm:
    """one follower cannot connect to the other, but the reverse works"""
    stage.other.block(f"ip saddr {stage.follower.address} tcp dport {{ 2379, 2380 }}")
    link = f"{stage.follower.name} cannot (reach|connect to) {stage.other.name}"
    return Harm([stage.follower, stage.other], link, hand=_firewall(stage.other))


@trouble(FlagsCluster, under_load=True)
def broken_pair(stage: Stage) -> Harm:
    """the leader and one follower cannot reach each other"""
    stage.follower.block(f"ip saddr {stage.leader.address}")
    return Harm([stage.leader, stage.follower], CUT, hand=_firewall(stage.follower))


@trouble(UpCluster)
def moved_address(stage: Stage) -> Harm:
    """a machine comes back from a reboot with another address"""
    machine = stage.follower
    stage.cluster.kill(machine)
    net, _, host = machine.address.rpartition(".")
    machine.set_address(f"{net}.{int(host) + 100}")
    return Harm([machine], f"address|{DOWN}|{CUT}")


@trouble(FlagsCluster)
def flood(stage: Stage) -> Harm:
    """a client reads a value of 1 MB as fast as it can"""
    # A flood stands out from a member's past, so this must not follow a restart too closely.
    db = stage.cluster.client(stage.follower)
    db.put("/app/config", "x" * 1_000_000)
    work = stage.after.enter_context(closing(Work(db, lambda db: db.get("/app/config"))))
    client = f"{stage.cluster.site.net}.254"
    return Harm([], f"{client} is flooding", hand=Hand("stop the client", work.close))


# Clocks and certificates


@trouble(FlagsCluster)
def wrong_clock(stage: Stage) -> Harm:
    """a follower's clock is 40 s ahead"""
    stage.follower.set_clock(40)
    return Harm([stage.follower], "clock is wrong")


@trouble(UpCluster)
def clock_hours_behind(stage: Stage) -> Harm:
    """a machine reboots with its clock 5 h behind, so no certificate is valid yet"""
    stage.cluster.kill(stage.follower)
    stage.follower.set_clock(-5 * 3600)
    stage.cluster.start(stage.follower)
    return Harm([stage.follower], "clock is.* wrong", isolated=stage.follower)


@trouble(UpCluster)
def expired_certificate(stage: Stage) -> Harm:
    """a follower's certificate expired yesterday"""
    machine = stage.follower
    home = Home(str(machine.path(HOME)))
    end = datetime.now(UTC) - timedelta(days=1)
    with patch.object(authority, "_lifetime", lambda life: (end - life, end)):
        hosts = [machine.address, "127.0.0.1", "localhost"]
        write(home.certificate, authority.issue(authority_of(home), machine.name, hosts))
    return Harm([machine], "certificate.* expired")


# Space

_SMALL: Final = {"quota-backend-bytes": 24 << 20}
_USUAL: Final = {"quota-backend-bytes": 256 << 20}


@trouble(UpCluster)
def full_database(stage: Stage) -> Harm:
    """the history of a few keys fills the quota"""
    stage.configure(_SMALL, _USUAL)
    with stage.cluster.client() as db, suppress(Error):
        for number in range(1000):
            db.put(f"/app/carts/{number % 4}", "x" * 250_000)
    return Harm([], "database is full", writes=False)


@trouble(FlagsCluster)
def filling_database(stage: Stage) -> Harm:
    """the history of a few keys fills 85% of the quota"""
    stage.configure(_SMALL, _USUAL)
    with stage.cluster.client() as db:
        while max(one.size for one in db.cluster.status()) < 0.85 * (24 << 20):
            db.put("/app/cart", "x" * 250_000)
    return Harm([], "nearly full|will be full")


def _fill_disk(stage: Stage, machine: Machine) -> Harm:
    """Fill a disk with an unrelated file, and write until its member stops."""
    disk = os.statvfs(machine.path("/var/lib"))
    # The disk is made of memory, so it shrinks first.
    size = (disk.f_blocks - disk.f_bfree) * disk.f_frsize + (300 << 20)
    machine.run(f"mount -o remount,size={size} /var/lib && mkdir -p /var/lib/dumps")
    machine.run("fallocate -l 290M /var/lib/dumps/core.1234")
    machine.start("cat /dev/zero >>/var/lib/dumps/core.1234").wait()
    with stage.cluster.client(stage.other, timeout=2) as db:

        def stopped() -> bool:
            with suppress(Error):
                db.put("/app/upload", "x" * 100_000)
            return not machine.processes()

        wait_for(stopped, "member that stops")
    free = "rm /var/lib/dumps/core.1234 && mount -o remount,size=1g /var/lib"
    return Harm([machine], "disk.* full|space", hand=Hand("free space", lambda: machine.run(free)))


@trouble(UpCluster)
def full_disk(stage: Stage) -> Harm:
    """a follower's disk fills up"""
    return _fill_disk(stage, stage.follower)


@trouble(FlagsCluster, under_load=True)
def leaders_full_disk(stage: Stage) -> Harm:
    """the leader's disk fills up"""
    return _fill_disk(stage, stage.leader)


# Disks and data


def _http(machine: Machine, port: int, path: str, body: bytes, *, method: str = "POST") -> bytes:
    request = Request(f"http://{machine.address}:{port}/{path}", body, method=method)
    with build_opener(ProxyHandler({})).open(request, timeout=30) as response:
        return response.read()


@trouble(UpCluster, under_load=True)
def slow_disk(stage: Stage) -> Harm:
    """each sync on a follower takes 300 ms"""
    _http(stage.follower, FAILPOINTS, "walBeforeSync", b"sleep(300)", method="PUT")
    return Harm([stage.follower], "disk is slow")


@trouble(UpCluster)
def corrupt(stage: Stage) -> Harm:
    """the CORRUPT alarm is raised for a follower"""
    cluster = stage.cluster
    (member,) = (one for one in cluster.members() if cluster.machine_of(one) is stage.follower)
    with cluster.client() as db:
        request = pb.AlarmRequest(action="ACTIVATE", memberID=member.id, alarm="CORRUPT")
        db.cluster._ask(methods.ALARM, request)
    return Harm([stage.follower], "differs|CORRUPT", writes=False)


@trouble(UpCluster)
def erased_data(stage: Stage) -> Harm:
    """somebody deletes a follower's data directory"""
    stage.cluster.kill(stage.follower)
    stage.follower.run(f"rm -r {stage.cluster.data}")
    # Only the machine itself can know, so the advice comes from `kvorum up`.
    advice = stage.follower.start("kvorum up").wait().output
    assert "`kvorumctl member token`" in advice, advice

    def join() -> None:
        token = stage.leader.run("kvorumctl member token").split()[-1]
        joined = stage.follower.start(f"kvorum up --join {token}")
        wait_for(lambda: joined.code is not None or "is ready" in joined.output, "new member")

    return Harm([stage.follower], DOWN, hand=Hand("join again, as `kvorum up` says", join))


@trouble(UpCluster)
def lost_machine(stage: Stage) -> Harm:
    """the leader's machine is destroyed"""
    stage.cluster.scrap(stage.leader)
    return Harm([stage.leader], f"{DOWN}|{CUT}", lost=stage.leader, condition="permanently lost")


@trouble(FlagsCluster)
def damaged_log(stage: Stage) -> Harm:
    """a bit flips in one member's log, which stops it while another member is down"""
    machine = stage.follower
    with stage.cluster.client(machine) as db:
        for number in range(20):
            db.put(f"/app/orders/{number}", "x" * 100)
    stage.cluster.kill(machine, stage.other)
    log = LogFile(max(machine.path(stage.cluster.data).rglob("*.wal")), new_random())
    log.flip(log.entries()[-10].end - 16)
    stage.cluster.start(machine)
    wait_for(lambda: machine.start("systemctl is-active kvorum").wait().code != 0, "member's exit")
    return Harm([machine, stage.other], f"damaged|{DOWN}", writes=False)


@trouble(FlagsCluster)
def damaged_backup(stage: Stage) -> Harm:
    """the backups in the archive are damaged, and a test finds that"""
    cluster = stage.cluster
    assert isinstance(cluster, FlagsCluster)
    stage.leader.run("kvorumctl backup now")
    for path in cluster.archive.glob("*/*/full/*"):
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
    stage.leader.start("kvorumctl backup test").wait()
    return Harm([], "backup cannot be restored")


@trouble(FlagsCluster)
def damaged_values(stage: Stage) -> Harm:
    """a follower's disk has changed values in its database"""
    machine, value = stage.follower, b"precious" * 20
    with stage.cluster.client(machine) as db:
        db.put("/app/precious", value)
        db.get("/app/precious")
        db.cluster.compact(db.put("/app/later", ""))
    stage.cluster.kill(machine, how=signal.SIGTERM)
    (path,) = machine.path(stage.cluster.data).rglob("kvorum.mdb")
    path.write_bytes(path.read_bytes().replace(value, b"!" + value[1:]))
    stage.cluster.start(machine)
    with stage.cluster.client(machine) as db:
        assert db.get("/app/precious", default="").raw == value
    return Harm([machine], "damage")


# People and their programs


@trouble(FlagsCluster)
def learner_left_over(stage: Stage) -> Harm:
    """a learner was added, but never started"""
    url = f"http://{stage.cluster.site.net}.99:2380"
    with stage.cluster.client() as db:

        def added() -> bool:
            with suppress(Error):  # "unhealthy cluster", for 5 s after a member has started
                return bool(db.cluster.add_member(url, learner=True))
            return False

        wait_for(added, "new learner", every=0.25)
    return Harm([], "never (been )?started|learner", condition="by mistake")
